import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension TaskDecider {
    mutating func retry(forced: ForcedRetry? = nil, into effects: inout [Effect]) throws(NodeError) {
        try checkMajority()
        let retry = TaskRetry(
            round: state.inheritedRound ?? state.record.round + 1, spentAttempts: state.attempts, node: cluster.me,
            yieldsToCancellation: state.inheritedRound == nil,
            forced: forced ?? state.inheritedForce ?? state.record.forcedRetry)
        reopen("it was retried", into: &effects) { ($0.retry, $0.losses) = (retry, 0) }
    }

    /// The retry that a new decision carries. A step that is first handed out after a retry begins in that round.
    var currentRetry: TaskRetry? {
        guard state.claims.isEmpty, let round = state.inheritedRound, round > 0 else { return state.record.retry }
        return TaskRetry(round: round, node: cluster.me)
    }
}
