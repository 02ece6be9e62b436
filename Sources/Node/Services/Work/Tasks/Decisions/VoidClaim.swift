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

extension Tasks {
    /// Throws 409 if a report fits a `VoidClaim`, after storing a result that may have to be undone.
    func checkIsNotVoid(
        _ statement: Statement, about task: Name, by agent: Name, _ token: FencingToken, _ tx: inout Transaction
    ) throws(NodeError) {
        guard task.isStep, let claim = try workflows.voidClaim(of: task, agent, token, tx) else { return }
        if case .complete(let completion) = statement {
            let output = TaskOutput(
                value: completion.result ?? .null, parts: completion.parts, metadata: completion.metadata)
            let isRepeated = claim.undoable.contains { place in place.record.results.contains { $0.output == output } }
            if !isRepeated, let place = claim.undoable.first(where: { $0.record.results.isEmpty }),
                let attempt = place.record.attempt(of: agent, token)
            {
                let cluster = ClusterView(&tx, decides: false, isStrict: false)
                var result = TaskResult(of: attempt, output, at: cluster.nowMs)
                result.isLate = true
                let field = cluster.decisionField(place.address.prefix + TaskField.results.prefix, of: cluster.me)
                let changes: [DocumentMap.Change] = [.set(field: field, value: result.encoded())]
                try workflows.reserve(changes, for: task, tx)
                _ = try tx.put(place.address.document, changes)
            }
        }
        throw .conflict(
            "\(agent.shown) was given token \(token.rawValue) of task \(task.shown) for work that a merge has made "
                + "void, so this report does not count; stop working on it, and claim another task")
    }
}
