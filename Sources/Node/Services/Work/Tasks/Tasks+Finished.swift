import CRDT
import Engine
import JSON
import ServiceKit

/// Posted tasks that have ended: their move to the disk, their retention and their deletion.
extension Tasks {
    /// A task that is known only by its summary.
    struct Summarized {
        let id: Name, summary: TaskSummary
        /// Whether it has late writes that cannot be processed, because no reachable node has its details.
        let isBlocked: Bool
    }

    /// The pause before this node looks for missing details again.
    private static let searchAgainMs: UInt64 = 60_000

    // MARK: - Moving

    /// Whether a posted task has ended and needs no further decision.
    func isSettled(_ decider: TaskDecider, _ tx: borrowing Transaction) throws(NodeError) -> Bool {
        guard decider.isAtRest else { return false }
        return try !Self.isHeld(decider.state.id, tx)
    }

    /// Whether a task that has ended still holds a reward or a permit, so that it can neither move nor be deleted.
    private static func isHeld(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> Bool {
        try Market.holdsReward(task, tx) || WorkID.task(task).hasPermit(tx)
    }

    /// The summary that replaces a task's details; nil if they must stay in memory.
    mutating func summaryToMove(_ task: Name, _ tx: inout Transaction) throws(NodeError) -> JSONValue? {
        guard let state = try registry.find(task, tx) else { return nil }
        let decider = TaskRegistry.decider(of: state, decides: false, &tx)
        return try isSettled(decider, tx) ? TaskSummary(state).json : nil
    }

    /// Indexes a task whose details have moved. Returns nil if it has to be reconciled in full, because its details are
    /// in memory, or have just been read for the sake of late writes.
    mutating func loadSummary(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> Summarized? {
        // A cached task needs no summary, and the search for one would take longer with each commit of its journal.
        guard !task.isStep, !registry.board.posted.contains(task, tx), case let name = DocumentKind.task.name(task),
            let moved = try MovedDetails(of: name, tx), let created = tx.documents.created(name)
        else { return nil }
        let summary = try moved.summary(TaskSummary.jsonType)
        if !moved.isAmended || registry.board.index.all[task] == nil {
            registry.board.index.note(task, TaskIndex.Entry(summary, created: created))
        }
        guard moved.isAmended || tx.cluster.awaitsExamination(of: name) else {
            return Summarized(id: task, summary: summary, isBlocked: false)
        }
        do throws(NodeError) { _ = try moved.fields(tx) } catch {
            guard error != .blobIsSlow else {
                tx.cluster.beginExamination(of: name)
                throw error
            }
            tx.cluster.endExamination(of: name, wasRead: false)
            return Summarized(id: task, summary: summary, isBlocked: true)
        }
        return nil
    }

    // MARK: - Retention

    mutating func decide(summarized task: Summarized, _ timerMs: UInt64?, _ tx: inout Transaction) -> NextCheck {
        let dueMs = task.summary.endedMs.map { expire(task.id, endedMs: $0, timerMs, &tx) }
        guard task.isBlocked else { return NextCheck(atMs: dueMs, isLive: false) }
        return NextCheck(atMs: min(dueMs ?? .max, tx.nowMs + Self.searchAgainMs), isLive: true)
    }

    /// Deletes a task whose retention is over, and returns the time of the next check. Every node keeps that timer,
    /// because any of them may be the coordinator by then.
    mutating func expire(_ task: Name, endedMs: UInt64, _ timerMs: UInt64?, _ tx: inout Transaction) -> UInt64 {
        let (name, keptMs) = (DocumentKind.task.name(task), tx.settings.keepFinishedMs)
        let dueMs = endedMs + keptMs
        guard timerMs != nil else { return dueMs }
        if let untilMs = registry.documents.keptUntilMs(task, dueMs: dueMs, keptMs: keptMs, tx) { return untilMs }
        guard tx.coordinator(of: name) == tx.cluster.me else { return dueMs }
        // Its children are deleted with it, and a detached one may have ended much later.
        guard registry.workflows.executions.index.calls[WorkID.task(task).treeKey] == nil else {
            return tx.nowMs + Self.searchAgainMs
        }
        do throws(NodeError) {
            if try !Self.isHeld(task, tx) { try tx.cluster.forgetFinished(name) }
        } catch {
            tx.report(error, while: "deleting task \(task.shown)")
        }
        return dueMs
    }

    // MARK: - Deleting

    mutating func delete(_ deletion: Deletion, _ tx: inout Transaction) throws(NodeError) -> Response<DeletedWork> {
        if let task = deletion.task {
            let isWanted = deletion.matches(try checkIsDeletable(task, tx))
            return .ok(
                try DeleteCommand.deleteForCaller(isWanted ? [.task(task)] : [], &registry.workflows.executions, &tx))
        }
        let found = registry.board.index.all.newest(DeletedWork.maximumCount + 1, before: nil) { task, entry in
            deletion.matches(entry.summary) && Self.mayDelete(task, entry.summary, tx.caller)
                && registry.workflows.executions.memberInUse(of: .task(task), tx) == nil
                && (try? !Market.holdsReward(task, tx)) == true
        }
        return .ok(try DeleteCommand.deleteForCaller(found.map { .task($0) }, &registry.workflows.executions, &tx))
    }

    /// Reads no blob, so that a task with lost details can be deleted too.
    private mutating func summary(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskSummary? {
        guard let moved = try MovedDetails(of: DocumentKind.task.name(task), tx) else {
            return try registry.find(task, tx).map { TaskSummary($0) }
        }
        if moved.isAmended, let entry = registry.board.index.all[task] { return entry.summary }
        return try moved.summary(TaskSummary.jsonType)
    }

    private static func mayDelete(_ task: Name, _ summary: TaskSummary, _ caller: Caller) -> Bool {
        guard caller.may(.start, .task, task), caller.may(.use, .task, task) else { return false }
        return caller.isOperator || caller.participant == summary.createdBy || caller.may(.manage, .task, task)
    }

    private mutating func checkIsDeletable(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskSummary {
        guard !task.isStep else { throw .badQuery("id", "names a step; delete its execution instead") }
        try registry.check([.start, .use], task, tx)
        guard let summary = try summary(of: task, tx) else { throw TaskRegistry.unknown(task) }
        guard Self.mayDelete(task, summary, tx.caller) else {
            throw .forbidden(
                "only \(summary.createdBy.shown), its poster, may delete task \(task.shown); or ask an operator for the "
                    + "grant `manage task \(task.shown)`")
        }
        guard summary.status.isFinal else {
            throw .conflict(
                "task \(task.shown) is \(summary.status.rawValue); first cancel it with DELETE /api/tasks/{id}")
        }
        try DeleteCommand.checkIsUnused(.task(task), &registry.workflows.executions, tx)
        guard try !Market.holdsReward(task, tx) else {
            throw .conflict(
                "task \(task.shown) cannot be deleted yet: its reward is not settled; retry when all members are reachable"
            )
        }
        return summary
    }
}

extension TaskDecider {
    /// Whether a posted task has ended, and has nothing to revoke, to report or to clean up.
    var isAtRest: Bool {
        state.endedMs != nil && !awaitsRevocation && state.unreportedLines.isEmpty && state.missedCancellation == nil
    }
}
