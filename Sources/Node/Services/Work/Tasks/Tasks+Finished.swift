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
        return try Self.reasonToKeep(decider.state.id, tx) == nil
    }

    /// Why a task that has ended can neither move nor be deleted yet; nil if it can.
    private static func reasonToKeep(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> String? {
        if try holdsReward(task, tx) { return "its reward is not settled; retry when all members are reachable" }
        guard Permits.exist(for: DocumentKind.task.name(task), tx) else { return nil }
        return "it holds a concurrency key or an agent's slot; retry when its agent has stopped"
    }

    /// The summary that replaces a task's details; nil if they must stay in memory.
    mutating func summaryToMove(_ task: Name, _ tx: inout Transaction) throws(NodeError) -> JSONValue? {
        guard let state = try find(task, tx) else { return nil }
        let decider = Self.decider(of: state, decides: false, &tx)
        return try isSettled(decider, tx) ? TaskSummary(state).json : nil
    }

    /// Indexes a task whose details have moved. Returns nil if it has to be reconciled in full, because its details are
    /// in memory, or have just been read for the sake of late writes.
    mutating func loadSummary(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> Summarized? {
        // A cached task needs no summary, and the search for one would take longer with each commit of its journal.
        guard !task.isOfferedTask, !cache.contains(task, tx), case let name = DocumentKind.task.name(task),
            let moved = try MovedDetails(of: name, tx), let created = tx.documents.created(name)
        else { return nil }
        let summary = try moved.summary(TaskSummary.jsonType)
        if !moved.isAmended || index.all[task] == nil { index.note(task, TaskIndex.Entry(summary, created: created)) }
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

    mutating func decide(_ task: Summarized, _ timerMs: UInt64?, _ tx: inout Transaction) -> NextCheck {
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
        if let untilMs = documents.keptUntilMs(task, dueMs: dueMs, keptMs: keptMs, tx) { return untilMs }
        guard Self.decidingNode(of: name, tx) == tx.cluster.me else { return dueMs }
        // Its children are deleted with it, and a detached one may have ended much later.
        guard source?.hasChildren(task) != true else { return tx.nowMs + Self.searchAgainMs }
        do throws(NodeError) {
            if try Self.reasonToKeep(task, tx) == nil { try tx.cluster.forgetFinished(name) }
        } catch {
            tx.report(error, while: "deleting task \(task.shown)")
        }
        return dueMs
    }

    // MARK: - Deleting

    mutating func delete(_ deletion: Deletion, _ tx: inout Transaction) throws(NodeError) -> Response<DeletedWork> {
        if let task = deletion.task { try checkIsDeletable(task, tx) }
        let (caller, source) = (tx.caller, source)
        func isWanted(_ task: Name, _ summary: TaskSummary, _ tx: borrowing Transaction) -> Bool {
            deletion.matches(summary) && Self.mayDelete(task, summary, caller)
                && source?.descendantInUse(of: task, tx) == nil
                && (try? (Self.reasonToKeep(task, tx) == nil)) ?? false
        }
        let found =
            deletion.task.map { [$0] }
            ?? index.all.newest(DeletedWork.maximumCount + 1, before: nil) { isWanted($0, $1.summary, tx) }
        let slice = tx.meter.slice()
        var (count, audited) = (0, [String]())
        defer { if !audited.isEmpty { tx.audit("task.deleted", ["ids": .texts(audited)] as JSONValue) } }
        for (at, task) in found.enumerated() {
            guard at < DeletedWork.maximumCount, at == 0 || !tx.meter.isOver(slice) else {
                return .ok(DeletedWork(count: count, hasMore: true))
            }
            // The index can be behind the documents.
            guard let summary = try summary(of: task, tx), isWanted(task, summary, tx) else { continue }
            if tx.needsAudit(toDelete: DocumentKind.task.name(task)) { audited.append(task.text) }
            try delete(task, summary, &tx)
            index.note(task, nil)
            count += 1
        }
        return .ok(DeletedWork(count: count, hasMore: false))
    }

    /// Deletes a task with its events and those of its descendants. The source deletes the descendants themselves.
    private func delete(_ task: Name, _ summary: TaskSummary, _ tx: inout Transaction) throws(NodeError) {
        let document = DocumentKind.task.name(task)
        let owner = Owner(tx.documents.owner(of: document))
        var erasures = source?.erasures(below: task, tx) ?? []
        let agents = Set([summary.createdBy, summary.agent] + erasures.flatMap { $0.agents ?? [] })
        if let own = WorkErasure(of: document, agents: agents, tx) { erasures.append(own) }
        try tx.deleteFinished(document)
        for erasure in erasures { try erasure.save(for: owner, &tx) }
    }

    /// Reads no blob, so that a task with lost details can be deleted too.
    mutating func summary(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskSummary? {
        guard !task.isOfferedTask, let moved = try MovedDetails(of: DocumentKind.task.name(task), tx) else {
            return try find(task, tx).map { TaskSummary($0) }
        }
        if moved.isAmended, let entry = index.all[task] { return entry.summary }
        return try moved.summary(TaskSummary.jsonType)
    }

    private static func mayDelete(_ task: Name, _ summary: TaskSummary, _ caller: Caller) -> Bool {
        guard caller.may(.start, .task, task), caller.may(.read, .task, task) else { return false }
        return caller.isOperator || caller.participant == summary.createdBy || caller.may(.manage, .task, task)
    }

    private mutating func checkIsDeletable(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) {
        guard !task.isOfferedTask else { throw .badQuery("id", "names a step; delete its execution instead") }
        try check([.start, .read], task, tx)
        guard let summary = try summary(of: task, tx) else { throw Self.unknown(task) }
        guard Self.mayDelete(task, summary, tx.caller) else {
            throw .forbidden(
                "only \(summary.createdBy.shown), its poster, may delete task \(task.shown); or ask an operator for the "
                    + "grant `manage task \(task.shown)`")
        }
        guard summary.status.isFinal else {
            throw .conflict(
                "task \(task.shown) is \(summary.status.rawValue); first cancel it with DELETE /api/tasks/{id}")
        }
        if let child = source?.descendantInUse(of: task, tx) {
            throw .conflict(
                "task \(task.shown) has started execution \(child), which has not ended; cancel that, or retry later")
        }
        if let reason = try Self.reasonToKeep(task, tx) {
            throw .conflict("task \(task.shown) cannot be deleted yet: \(reason)")
        }
    }
}

extension TaskDecider {
    /// Whether a posted task has ended, and has nothing to revoke, to report or to clean up.
    var isAtRest: Bool {
        state.endedMs != nil && !awaitsRevocation && state.unreportedLines.isEmpty && state.missedCancellation == nil
    }
}
