import Engine
import JSON
import Kit
import Spending

/// The agents who have started a task. They also pay for its model calls, and for the work that its agent starts for it.
package enum Starters {
    /// The limit for new work with `for_task`. Calls can add only as many as they can be nested.
    static let maximum = 64
    /// How long they pay after an attempt has ended without a result. A starter could otherwise avoid the cost with a
    /// cancellation or a short lease, and without a limit a former worker could spend their budgets forever.
    private static let graceMs: UInt64 = 600_000

    /// The starters of new work: those of the task in `for_task`, and then the caller.
    ///
    /// - Parameter inherited: Nil if the caller has not claimed that task.
    package static func joining(_ inherited: Payers?, of task: Name, _ caller: Payers) throws(NodeError) -> Payers {
        guard let all = inherited.map({ $0 + caller }) else {
            throw NodeError(
                .forbidden,
                "for_task: the caller has not claimed the task \(task.shown); name one of its tasks, or leave it out",
                field: "for_task")
        }
        guard all.names.count <= maximum else {
            throw .invalid(
                field: "for_task", "work can have at most \(maximum) starters; delegate through fewer agents")
        }
        return all
    }

    /// Whether they pay for the spending of an attempt at this time.
    static func pay(for attempt: TaskAttempt, in record: TaskRecord, atMs nowMs: UInt64) -> Bool {
        guard let endedMs = attempt.endedMs else { return true }
        return nowMs < endedMs + graceMs
            && !record.results.contains { $0.token == attempt.token && $0.agent == attempt.agent }
    }
}

extension TaskState {
    package var starters: Payers { offer?.starters ?? record.starters ?? Payers([poster]) }
}

extension TaskRecord {
    /// Those of the task's starters who pay for work that an agent starts now; nil if it has never claimed the task.
    package func inherited(_ starters: Payers, by agent: Name?, atMs nowMs: UInt64) -> Payers? {
        attempts.last { $0.agent == agent }.map { Starters.pay(for: $0, in: self, atMs: nowMs) ? starters : Payers() }
    }
}

extension Response {
    /// Waits until this node has the claim that `for_task` refers to, if a peer has granted it. Nil if the wait is over.
    package static func waitForClaim(_ tx: inout Transaction) throws(NodeError) -> Self? { try ReadBarrier.wait(&tx) }
}

extension JSONField {
    package static func forTask(_ path: Path<Name?>) -> Self {
        ifSet("for_task", path, .anyName, "A task that the caller has claimed. Its starters also pay for this work.")
    }
}
