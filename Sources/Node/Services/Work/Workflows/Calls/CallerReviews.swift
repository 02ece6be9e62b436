import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Follows the tasks that have made calls: wakes their children, and deletes those that are no longer needed.
struct CallerReviews: ~Copyable, Sendable {
    /// Its keys are the ids of tasks that have made calls.
    var callerChecks = ReconcileQueue(DocumentKind(rawValue: "caller"))

    /// By `WorkID.treeKey` and task.
    private var callerReviews: [Name: [Name: CallerReview]] = [:]

    /// The state of a caller at its last review. The next one reads only the commits that follow.
    struct CallerReview: Sendable {
        let head: JournalCommit.ID, stage: CallerStage
        /// The `obsoleteChildren` that had yet to be deleted.
        var obsolete: [Name] = []
    }

    /// Wakes the children that a change of their caller affects, and finds the obsolete ones.
    mutating func review<Host: Sendable & ~Copyable>(
        caller task: Name, _ waits: inout Waits, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError)
        -> Reconciler<Host>.Finding<[Name]>
    {
        let caller = try executions.callingTaskUnlessMoved(task, tx)
        let key = WorkID(holding: task).treeKey
        let last = forgetReview(of: task)
        if let caller, let head = caller.line.head, caller.stage == .running || caller.stage == .cleaningUp {
            callerReviews[key, default: [:]][task] = CallerReviews.CallerReview(head: head, stage: caller.stage)
        }
        if let caller, let last, last.stage == caller.stage, let at = caller.line.index(of: last.head) {
            let calls = caller.line.commits[(at + 1)...].flatMap(\.entries).filter { $0.kind == .call }
            let children = calls.compactMap { caller.line.operations[$0.name]?.entry.child }
            // Any other status can release an event for the other waits, or has removed its operation.
            let isLocal = calls.allSatisfy { $0.status == .open || $0.status == .completed }
            let rivals = calls.flatMap(\.consumed).flatMap { waits.heldEvents.holders(of: $0, for: task).keys }
            wake(
                Set(children + rivals).union(isLocal ? [] : executions.index.callsInUse[key]?[task] ?? []), of: caller,
                &waits, &executions, tx)
            return planDeletion(among: last.obsolete, of: task, caller, executions, tx)
        }
        if caller?.forcedBy != nil { executions.recheckRunningChildren(of: key) }
        let open = caller?.line.openWaits.compactMap(\.entry.child) ?? []
        wake(Set(open).union(executions.index.callsInUse[key]?[task] ?? []), of: caller, &waits, &executions, tx)
        return planDeletion(among: (executions.index.calls[key] ?? [:]).keys, of: task, caller, executions, tx)
    }

    private func wake(
        _ children: Set<Name>, of caller: CallingTask?, _ waits: inout Waits, _ executions: inout Executions,
        _ tx: borrowing Transaction
    ) {
        tx.meter.charge(steps: 10 * children.count)
        for child in children.sorted() {
            guard let entry = executions.index.all[child], let call = entry.parent?.call else { continue }
            if waits.listeners.contains(child) || waits.heldEvents.hasAny(child) {
                waits.archivedWaits.forget(child)
            } else if let caller, caller.needs(child, call) != entry.isOrphan,
                executions.index.isUnneeded[child] != !entry.isOrphan,
                !entry.status.isFinal || caller.awaits(child, call) == entry.isAwaited
            {
                continue
            }
            executions.index.isUnneeded[child] = nil
            waits.recheckWaits(of: child, &executions)
        }
    }

    /// An obsolete child is deleted by its coordinator, once its tree has ended. The caller stays live until then,
    /// because the child may end later or get another coordinator.
    private mutating func planDeletion<Host: Sendable & ~Copyable>(
        among children: some Collection<Name>, of task: Name, _ caller: CallingTask?,
        _ executions: borrowing Executions, _ tx: borrowing Transaction
    ) -> Reconciler<Host>.Finding<[Name]> {
        let obsolete = obsoleteChildren(among: children, of: task, caller, executions, tx)
        guard !obsolete.isEmpty else { return .settled(.onChange) }
        callerReviews[WorkID(holding: task).treeKey]?[task]?.obsolete = obsolete
        var due: [Name] = []
        for child in obsolete where tx.coordinates(DocumentKind.execution.name(child)) {
            if executions.memberInUse(of: .execution(child), tx) == nil { due.append(child) }
        }
        return due.isEmpty
            ? .settled(NextCheck(atMs: tx.nowMs + Executions.finishedRetryMs, isLive: true)) : .undecided(due)
    }

    /// The children that no journal refers to: those of a deleted posted task, and those before a restart. An endless
    /// function would otherwise fill the memory for finished executions.
    private func obsoleteChildren(
        among children: some Collection<Name>, of task: Name, _ caller: CallingTask?,
        _ executions: borrowing Executions, _ tx: borrowing Transaction
    ) -> [Name] {
        let (isPosted, restarts) = (!task.isStep, caller?.line.restarts ?? 0)
        guard isPosted || restarts > 0, !children.isEmpty else { return [] }
        let isDeleted = !tx.documents.exists(WorkID(holding: task).document)
        tx.meter.charge(steps: children.count)
        return children.filter { child in
            guard let link = executions.index.all[child]?.parent, let call = link.call else { return false }
            let isOfDeletedTask = isPosted && (caller.map { $0.basis != link.basis } ?? isDeleted)
            return (isOfDeletedTask || call.restarts < restarts && !call.isDetached) && link.task == task
        }.sorted()
    }

    func delete(obsolete: [Name], _ executions: inout Executions, _ tx: inout Transaction) throws(NodeError)
        -> NextCheck
    {
        let members = obsolete.flatMap { call in executions.index.family(of: call).sorted().map { (id: $0, call: call) }
        }
        let spenders = members.filter {
            executions.index.all[$0.id]?.usage != nil && tx.documents.exists(DocumentKind.execution.name($0.id))
        }
        _ = try DeleteCommand.delete(trees: obsolete.map { .execution($0) }, &executions, &tx)
        try passOnUsage(
            ofDeleted: spenders.filter { !tx.documents.exists(DocumentKind.execution.name($0.id)) }, executions, &tx)
        // The next review finds those that remain.
        return NextCheck(atMs: tx.nowMs + 1_000, isLive: true)
    }

    /// Adds the model calls of members of calls' trees to the calling step, so that a restart keeps the total.
    private func passOnUsage(
        ofDeleted members: [(id: Name, call: Name)], _ executions: borrowing Executions, _ tx: inout Transaction
    ) throws(NodeError) {
        var inherited: InheritedUsage?
        for (member, call) in members {
            guard let entry = executions.index.all[member], let usage = entry.usage,
                let link = executions.index.all[call]?.parent,
                let id = link.execution
            else { continue }
            let prefix = ExecutionField.taskPrefix(link.part, link.basis)
            inherited = InheritedUsage(at: TaskAddress(.execution, id, prefix: prefix))
            try inherited?.add(usage, of: member, created: entry.created, &tx)
        }
        try inherited?.compact(&tx)
    }

    private mutating func forgetReview(of task: Name) -> CallerReviews.CallerReview? {
        let key = WorkID(holding: task).treeKey
        defer { if callerReviews[key]?.isEmpty == true { callerReviews[key] = nil } }
        return callerReviews[key]?.removeValue(forKey: task)
    }

    /// Queues the steps of an execution that have made calls.
    mutating func reviewCallers(in execution: Name, _ executions: borrowing Executions) {
        let tasks = Set((executions.index.callsInUse[execution] ?? [:]).keys).union(
            (callerReviews[execution] ?? [:]).keys)
        for task in tasks.sorted() { callerChecks.recheck(task) }
    }

    /// Queues the caller of a child that is no longer in use, if it has obsolete children.
    mutating func reviewCaller(of child: ExecutionIndex.Entry, before: ExecutionIndex.Entry?) {
        guard before?.isInUse == true, !child.isInUse, let link = child.parent, link.call != nil else { return }
        if callerChecks.isLive(link.task) { callerChecks.recheck(link.task) }
    }

    /// Queues a posted task that has changed, if it has made calls.
    mutating func reviewCaller(posted task: Name, _ executions: borrowing Executions) {
        let key = WorkID(holding: task).treeKey
        if executions.index.calls[key] != nil || callerReviews[key] != nil { callerChecks.recheck(task) }
    }

    /// Whether an execution is a finished call whose caller may have yet to copy its outcome.
    mutating func isAwaitedCall(_ execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction)
        -> Bool
    {
        guard execution.end != nil, let link = execution.parent, link.call != nil else { return false }
        do throws(NodeError) { return try executions.isAwaitedByParent(execution.id, link, tx) } catch {
            // The caller's review waits for its details, and wakes this child if the answer was wrong.
            callerChecks.recheck(link.task)
            return true
        }
    }

    mutating func recheck(_ task: Name) { callerChecks.recheck(task) }

    mutating func forgetAll() { callerReviews = [:] }
}
