import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// The agents who have started a task. They also pay for its model calls, and for the work that its agent starts for it.
struct Starters: Hashable, JSONRecord {
    /// The starters of a task whose agent has started other work for it. They cannot cancel that work, so they pay for it
    /// only while the agent has their task, and for `graceMs` afterwards.
    struct Delegation: Hashable, JSONRecord {
        var payers = Payers()
        /// The time of its creation tells the task from a later one with the same id.
        var task: Name = "", createdMs: UInt64 = 0
        var agent: Name = "", atMs: UInt64 = 0

        static let fields: [JSONField<Self>] = [
            .required("payers", \.payers, .record), .required("task", \.task, .anyName),
            .required("created", \.createdMs, .count), .required("agent", \.agent, .anyName),
            .required("at", \.atMs, .count),
        ]

        /// Whether they pay for a call of `worker`. `state` is nil if their task has been deleted.
        func covers(_ worker: Name, _ state: TaskState?, atMs nowMs: UInt64) -> Bool {
            guard let state, state.created.milliseconds == createdMs,
                let attempt = state.record.attempts.last(where: { $0.agent == agent })
            else { return nowMs < atMs + graceMs }
            if state.record.isSuspended, !state.status.isFinal, state.record.attempts.last?.agent == agent {
                return true
            }
            // An agent gains nothing by giving work to itself.
            guard worker != agent else { return Starters.pay(for: attempt, in: state.record, atMs: nowMs) }
            return attempt.endedMs.map { nowMs < $0 + graceMs } ?? true
        }
    }

    /// The limit for new work with `for_task`. Calls can add only as many as they can be nested.
    static let maximum = 64
    /// How long they pay after an attempt has ended without a result. A starter could otherwise avoid the cost with a
    /// cancellation or a short lease, and without a limit a former worker could spend their budgets forever.
    private static let graceMs: UInt64 = 600_000

    /// The oldest first. No name appears twice in these and `direct`.
    var delegations: [Delegation] = []
    var direct = Payers()

    static let fields: [JSONField<Self>] = [
        .field("delegations", \.delegations, .record).omitting(json: "[]"), .required("direct", \.direct, .record),
    ]

    /// The task with which a chain of delegations began, and its last starter; nil for work that was started directly.
    var origin: (task: Name, createdMs: UInt64, starter: Name?)? {
        delegations.first.map { ($0.task, $0.createdMs, $0.payers.names.last) }
    }

    init() {}
    init(_ direct: Payers) { self.direct = direct }

    static func + (starters: Starters, added: Payers) -> Starters {
        var sum = Starters(starters.direct + added)
        for var delegation in starters.delegations {
            delegation.payers = Payers(delegation.payers.names.filter { !added.names.contains($0) })
            if !delegation.payers.names.isEmpty { sum.delegations.append(delegation) }
        }
        return sum
    }

    /// These starters of a task, as those of work that its agent starts now and that may outlive it.
    func delegated(by agent: Name, of task: Name, created: HybridTimestamp, atMs nowMs: UInt64) -> Starters {
        let last = Delegation(payers: direct, task: task, createdMs: created.milliseconds, agent: agent, atMs: nowMs)
        var next = Starters()
        next.delegations = delegations + [last]
        return next
    }

    /// The starters of new work: those of the task in `for_task`, and then the caller.
    ///
    /// - Parameter inherited: Nil if the caller has not claimed that task.
    static func joining(_ inherited: Starters?, of task: Name, _ caller: Payers) throws(NodeError) -> Starters {
        guard let all = inherited.map({ $0 + caller }) else {
            throw NodeError(
                .forbidden,
                "for_task: the caller has not claimed the task \(task.shown); name one of its tasks, or leave it out",
                field: "for_task")
        }
        guard all.delegations.reduce(all.direct.names.count, { $0 + $1.payers.names.count }) <= maximum else {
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

extension TaskRecord {
    /// Those of the task's starters who pay for work that an agent starts now; nil if it has never claimed the task.
    func inherited(
        _ starters: Starters, of task: Name, created: HybridTimestamp, by agent: Name?, atMs nowMs: UInt64
    ) -> Starters? {
        guard let attempt = attempts.last(where: { $0.agent == agent }) else { return nil }
        guard Starters.pay(for: attempt, in: self, atMs: nowMs) else { return Starters() }
        return starters.delegated(by: attempt.agent, of: task, created: created, atMs: nowMs)
    }
}

extension JSONField {
    static func forTask(_ path: Path<Name?>) -> Self {
        ifSet("for_task", path, .anyName, "A task that the caller has claimed. Its starters also pay for this work.")
    }
}
