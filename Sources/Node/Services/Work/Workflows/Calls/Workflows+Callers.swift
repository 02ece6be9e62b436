import CRDT
import Engine
import JSON
import ServiceKit

/// The reconciler of the tasks that have made calls. It passes their changes on to their children.
extension Workflows {
    /// The state of a caller at its last review. The next one reads only the commits that follow.
    struct CallerReview: Sendable {
        let head: JournalCommit.ID, stage: CallerStage
        /// The `obsoleteChildren` that had yet to be deleted.
        var obsolete: [Name] = []
    }

    static let callerReconciler = Reconciler<Self>(
        queue: { $1(&$0.callers) }, index: { try $0.review(caller: $1, $2) },
        decide: { try $0.delete(obsolete: $1, &$3) })

    /// Nil for a task that was deleted or cannot be read.
    mutating func callingTask(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> CallingTask? {
        guard let (id, part) = task.executionAndPart else {
            do throws(NodeError) { return try posted(task, tx).map { CallingTask(posted: $0) } } catch {
                switch error.category {
                case .absent, .other: return nil
                case .notReady: throw error
                }
            }
        }
        return try find(id, for: .node, tx).map { CallingTask(part: part, of: $0) }
    }

    /// Like `callingTask`, but nil for one whose details have moved, which has ended.
    mutating func callingTaskUnlessMoved(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> CallingTask? {
        WorkID(holding: task).isMoved(tx) ? nil : try callingTask(task, tx)
    }

    /// Whether a caller no longer needs a child. A remembered answer may be stale, so it never changes `isOrphan`.
    mutating func isUnneeded(
        _ child: Name, _ call: CallLink, of task: Name, isOrphan: Bool, _ tx: borrowing Transaction
    ) throws(NodeError) -> Bool {
        if index.isUnneeded[child] == isOrphan { return isOrphan }
        let isUnneeded: Bool
        if !call.isDetached,
            !tx.documents.exists(WorkID(holding: task).document) || WorkID(holding: task).isMoved(tx)
        {
            isUnneeded = true
        } else {
            do throws(NodeError) {
                isUnneeded = try callingTask(task, tx).map { !$0.needs(child, call) } ?? isOrphan
            } catch {
                guard error == .blobIsSlow else { return isOrphan }
                throw error
            }
        }
        index.isUnneeded[child] = isUnneeded
        return isUnneeded
    }

    /// Wakes the children that a change of their caller affects, and finds the obsolete ones.
    private mutating func review(caller task: Name, _ tx: borrowing Transaction) throws(NodeError)
        -> Reconciler<Self>.Finding<[Name]>
    {
        let caller = try callingTaskUnlessMoved(task, tx)
        let key = WorkID(holding: task).treeKey
        let last = forgetReview(of: task)
        if let caller, let head = caller.line.head, caller.stage == .running || caller.stage == .cleaningUp {
            callerReviews[key, default: [:]][task] = CallerReview(head: head, stage: caller.stage)
        }
        if let caller, let last, last.stage == caller.stage, let at = caller.line.index(of: last.head) {
            let calls = caller.line.commits[(at + 1)...].flatMap(\.entries).filter { $0.kind == .call }
            let children = calls.compactMap { caller.line.operations[$0.name]?.entry.child }
            // Any other status can release an event for the other waits, or has removed its operation.
            let isLocal = calls.allSatisfy { $0.status == .open || $0.status == .completed }
            let rivals = calls.flatMap(\.consumed).flatMap { heldEvents.holders(of: $0, for: task).keys }
            wake(Set(children + rivals).union(isLocal ? [] : index.callsInUse[key]?[task] ?? []), of: caller, tx)
            return planDeletion(among: last.obsolete, of: task, caller, tx)
        }
        if caller?.forcedBy != nil { recheckRunningChildren(of: key) }
        let open = caller?.line.openWaits.compactMap(\.entry.child) ?? []
        wake(Set(open).union(index.callsInUse[key]?[task] ?? []), of: caller, tx)
        return planDeletion(among: (index.calls[key] ?? [:]).keys, of: task, caller, tx)
    }

    private mutating func wake(_ children: Set<Name>, of caller: CallingTask?, _ tx: borrowing Transaction) {
        tx.meter.charge(steps: 10 * children.count)
        for child in children.sorted() {
            guard let entry = index.all[child], let call = entry.parent?.call else { continue }
            if listeners.contains(child) || heldEvents.hasAny(child) {
                archivedWaits.forget(child)
            } else if let caller, caller.needs(child, call) != entry.isOrphan,
                index.isUnneeded[child] != !entry.isOrphan,
                !entry.status.isFinal || caller.awaits(child, call) == entry.isAwaited
            {
                continue
            }
            index.isUnneeded[child] = nil
            recheckWaits(of: child)
        }
    }

    /// An obsolete child is deleted by its coordinator, once its tree has ended. The caller stays live until then,
    /// because the child may end later or get another coordinator.
    private mutating func planDeletion(
        among children: some Collection<Name>, of task: Name, _ caller: CallingTask?, _ tx: borrowing Transaction
    ) -> Reconciler<Self>.Finding<[Name]> {
        let obsolete = obsoleteChildren(among: children, of: task, caller, tx)
        guard !obsolete.isEmpty else { return .settled(.onChange) }
        callerReviews[WorkID(holding: task).treeKey]?[task]?.obsolete = obsolete
        var due: [Name] = []
        for child in obsolete where tx.coordinates(DocumentKind.execution.name(child)) {
            if memberInUse(of: .execution(child), tx) == nil { due.append(child) }
        }
        return due.isEmpty ? .settled(NextCheck(atMs: tx.nowMs + Self.finishedRetryMs, isLive: true)) : .undecided(due)
    }

    /// The children that no journal refers to: those of a deleted posted task, and those before a restart. An endless
    /// function would otherwise fill the memory for finished executions.
    private func obsoleteChildren(
        among children: some Collection<Name>, of task: Name, _ caller: CallingTask?, _ tx: borrowing Transaction
    ) -> [Name] {
        let (isPosted, restarts) = (!task.isStep, caller?.line.restarts ?? 0)
        guard isPosted || restarts > 0, !children.isEmpty else { return [] }
        let isDeleted = !tx.documents.exists(WorkID(holding: task).document)
        tx.meter.charge(steps: children.count)
        return children.filter { child in
            guard let link = index.all[child]?.parent, let call = link.call else { return false }
            let isOfDeletedTask = isPosted && (caller.map { $0.basis != link.basis } ?? isDeleted)
            return (isOfDeletedTask || call.restarts < restarts && !call.isDetached) && link.task == task
        }.sorted()
    }

    private mutating func delete(obsolete: [Name], _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let members = obsolete.flatMap { call in index.family(of: call).sorted().map { (id: $0, call: call) } }
        let spenders = members.filter {
            index.all[$0.id]?.usage != nil && tx.documents.exists(DocumentKind.execution.name($0.id))
        }
        _ = try delete(trees: obsolete.map { .execution($0) }, &tx)
        try passOnUsage(ofDeleted: spenders.filter { !tx.documents.exists(DocumentKind.execution.name($0.id)) }, &tx)
        // The next review finds those that remain.
        return NextCheck(atMs: tx.nowMs + 1_000, isLive: true)
    }

    /// Adds the model calls of members of calls' trees to the calling step, so that a restart keeps the total.
    private func passOnUsage(ofDeleted members: [(id: Name, call: Name)], _ tx: inout Transaction) throws(NodeError) {
        var inherited: InheritedUsage?
        for (member, call) in members {
            guard let entry = index.all[member], let usage = entry.usage, let link = index.all[call]?.parent,
                let id = link.execution
            else { continue }
            let prefix = ExecutionField.taskPrefix(link.part, link.basis)
            inherited = InheritedUsage(at: TaskAddress(.execution, id, prefix: prefix))
            try inherited?.add(usage, of: member, created: entry.created, &tx)
        }
        try inherited?.compact(&tx)
    }

    private mutating func forgetReview(of task: Name) -> CallerReview? {
        let key = WorkID(holding: task).treeKey
        defer { if callerReviews[key]?.isEmpty == true { callerReviews[key] = nil } }
        return callerReviews[key]?.removeValue(forKey: task)
    }

    /// Queues the steps of an execution that have made calls.
    mutating func reviewCallers(in execution: Name) {
        let tasks = Set((index.callsInUse[execution] ?? [:]).keys).union((callerReviews[execution] ?? [:]).keys)
        for task in tasks.sorted() { callers.recheck(task) }
    }

    /// Queues the caller of a child that is no longer in use, if it has obsolete children.
    mutating func reviewCaller(of child: ExecutionIndex.Entry, before: ExecutionIndex.Entry?) {
        guard before?.isInUse == true, !child.isInUse, let link = child.parent, link.call != nil else { return }
        if callers.isLive(link.task) { callers.recheck(link.task) }
    }

    /// Queues a posted task that has changed, if it has made calls.
    mutating func reviewCaller(posted task: Name) {
        let key = WorkID(holding: task).treeKey
        if index.calls[key] != nil || callerReviews[key] != nil { callers.recheck(task) }
    }
}
