import CRDT
import Engine
import JSON
import ServiceKit

/// A claim on work that a merge has made void.
///
/// The sides of a partition may hand out different work under one task id. A report names only the agent and the token,
/// and a response to a dispatched task only its correlation id. Both sides may have used the same ones, so:
///
/// - A report that fits a void attempt never counts, even if it also fits an attempt at the current work.
/// - Such a current attempt is *ambiguous*. The coordinator ends it without counting it, and the next attempt has a
///   token and a correlation id that no known void attempt has.
/// - The refused result is stored as a late one if the execution may have to undo it.
struct VoidClaim: Sendable {
    /// The records that may keep the claim's result for an undo, in the order in which they are used. There are several
    /// if several attempts fit, because each of them may report a result.
    var undoable: [(address: TaskAddress, record: TaskRecord)] = []

    init() {}
}

extension Offer {
    /// Whether a report about an attempt could also be about void work.
    func isAmbiguous(_ attempt: TaskAttempt) -> Bool {
        voidAttempts.contains { other in
            let sharesSender = other.agent == attempt.agent || other.gateway != nil && other.gateway == attempt.gateway
            if sharesSender, other.token <= attempt.lastToken, attempt.token <= other.lastToken {
                return true
            }
            return isDispatched && other.number == attempt.number && !other.namesBasis && !attempt.namesBasis
        }
    }

    /// The token for a new attempt: the given one, unless the agent has had it for void work.
    func unambiguous(_ token: FencingToken, for agent: Name) -> FencingToken {
        guard let last = lastVoidToken, voidAttempts.contains(where: { $0.covers(agent, token) }) else { return token }
        return max(token, last).firstOfNextTerm
    }
}
