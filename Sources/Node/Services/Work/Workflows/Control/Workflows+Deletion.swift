import CRDT
import Engine
import JSON
import ServiceKit

/// Deletes finished executions before their retention ends. It needs only the index, so lost details do not prevent it.
extension Workflows {
    /// Like a list, a deletion waits until the index has all earlier writes. It would miss descendants otherwise.
    static let deletes = RequestTraits(.write, isList: true, frees: true)

    static let deletionRoutes: [Route<Self>] = [
        Route(
            .delete, "/api/executions/{id}", "Delete a finished execution and its descendants",
            about: """
                Their log lines, events, output and messages are deleted shortly afterwards. The id can then be started \
                again. Only its starter or a caller with `manage task` may delete it.
                """,
            tag: tag, needs: [.start()], traits: deletes,
            statuses: [
                404: "There is no such execution.", 409: "It has a parent, or it or a descendant has not ended.",
            ], audit: .byHandler(["execution.deleted"])
        ) { (service: inout Self, request: ByID, tx) in .ok(try service.delete(execution: request.id, &tx)) },
        Route(
            .delete, "/api/executions", "Delete the finished executions that match, and their descendants",
            about: "It skips those that the caller may not delete, and those with a descendant that has not ended.",
            tag: tag, needs: [.start()], traits: deletes, audit: .byHandler(["execution.deleted"])
        ) { (service: inout Self, selection: Selection, tx) in .ok(try service.delete(matching: selection, &tx)) },
    ]

    private struct Selection: JSONRecord {
        var query = ExecutionQuery()
        /// It is required, so that a request without parameters does not delete everything.
        var beforeMs: UInt64 = 0

        static let fields: [JSONField<Self>] = [
            .required("end_at", \.beforeMs, .time, "Only executions that ended before this time."),
            .ifSet("workflow", \.query.workflow, .anyName, "Only executions of this workflow."),
            .ifSet("status", \.query.status, .choice, "Only executions with this status."),
            .ifSet("label", \.query.label, .record, "Only executions with this label: `KEY` or `KEY=VALUE`."),
        ]
    }

    private mutating func delete(execution id: Name, _ tx: inout Transaction) throws(NodeError) -> DeletedWork {
        // A late write may have reopened the execution, which only its details show. Lost ones do not prevent a deletion.
        do throws(NodeError) { _ = try findUnlessMoved(id, tx) } catch { if error == .blobIsSlow { throw error } }
        guard let entry = index.all[id] else { throw Self.unknown(execution: id) }
        try tx.check(.start, .task, entry.workflow)
        guard Self.mayDelete(entry, tx) else {
            throw .forbidden(
                "execution \(id.shown) belongs to \(entry.author.shown); ask an operator for the grant "
                    + "`manage task \(entry.workflow.shown)`")
        }
        if let parent = Self.existingParent(of: entry, tx) {
            throw .conflict("execution \(id.shown) is a part of \(parent.shown); delete that one")
        }
        try checkIsUnused(.execution(id), tx)
        return try deleteForCaller([.execution(id)], &tx)
    }

    private mutating func delete(matching selection: Selection, _ tx: inout Transaction) throws(NodeError)
        -> DeletedWork
    {
        let roots = index.all.newest(DeletedWork.maximumCount + 1, before: nil) { id, entry in
            !entry.isInUse && entry.endMs < selection.beforeMs && selection.query.matches(id, entry, tx)
                && Self.existingParent(of: entry, tx) == nil && Self.mayDelete(entry, tx)
                && memberInUse(of: .execution(id), tx) == nil
        }
        return try deleteForCaller(roots.map { .execution($0) }, &tx)
    }

    /// The execution or posted task that has started an execution; nil if it was deleted.
    private static func existingParent(of entry: ExecutionIndex.Entry, _ tx: borrowing Transaction) -> WorkID? {
        entry.parent.flatMap { tx.documents.exists($0.work.document) ? $0.work : nil }
    }

    private static func mayDelete(_ entry: ExecutionIndex.Entry, _ tx: borrowing Transaction) -> Bool {
        let isStarter = entry.owner == tx.caller.owner && entry.author == Name(tx.caller.rights.subject)
        return tx.may(.start, .task, entry.workflow) && (isStarter || tx.may(.manage, .task, entry.workflow))
    }
}

/// Deletes trees of work, whose roots may be posted tasks too.
extension Workflows {
    /// A member of a tree that has not ended or holds a permit. It does not look at the status of a posted task.
    func memberInUse(of root: WorkID, _ tx: borrowing Transaction) -> WorkID? {
        let members = index.family(of: root.treeKey).sorted().map { $0 == root.treeKey ? root : .execution($0) }
        return members.first { index.all[$0.treeKey]?.isInUse == true || $0.hasPermit(tx) }
    }

    mutating func checkIsUnused(_ root: WorkID, _ tx: borrowing Transaction) throws(NodeError) {
        guard let member = isReopened(root, tx) ? root : memberInUse(of: root, tx) else { return }
        let relation = member == root ? "it" : "its descendant, \(member.shown),"
        throw .conflict(
            "\(root.shown) cannot be deleted yet: \(relation) has not ended, or an agent still works on it; cancel that, "
                + "or retry later")
    }

    /// Deletes trees with their events, for a client. All roots are of one kind.
    mutating func deleteForCaller(_ roots: [WorkID], _ tx: inout Transaction) throws(NodeError) -> DeletedWork {
        var audited: [WorkID] = []
        defer {
            if let kind = audited.first?.kind {
                tx.audit("\(kind.rawValue).deleted", ["ids": .texts(audited.map(\.key.text))] as JSONValue)
            }
        }
        return try delete(trees: roots, &tx) { service, work, tx in
            let (erasures, owner) = (service.erasures(of: work, tx), Owner(tx.documents.owner(of: work.document)))
            if tx.needsAudit(toDelete: work.document) { audited.append(work) }
            try tx.deleteFinished(work.document)
            for erasure in erasures { try erasure.save(for: owner, &tx) }
        }
    }

    /// Deletes children before their parents, so that a repeated request finds the rest of a large tree. A posted task is
    /// deleted at once, and its calls follow as `obsoleteChildren`.
    mutating func delete(
        trees roots: [WorkID], _ tx: inout Transaction,
        deleteOne: (borrowing Self, WorkID, inout Transaction) throws -> Void = { try $2.deleteFinished($1.document) }
    ) throws(NodeError) -> DeletedWork {
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        var count = 0
        for root in roots {
            for member in root.kind == .task ? [root] : executions(in: root) {
                let isFull = count == DeletedWork.maximumCount || count > 0 && tx.meter.isOver(slice)
                guard !isFull, !isReopened(member, tx) else { return DeletedWork(count: count, hasMore: true) }
                do { try deleteOne(self, member, &tx) } catch { throw NodeError(error) }
                count += 1
            }
        }
        return DeletedWork(count: count, hasMore: false)
    }

    /// The deepest first.
    private func executions(in root: WorkID) -> [WorkID] {
        let members = index.family(of: root.treeKey).compactMap { id in index.all[id].map { ($0.depth, id) } }
        return members.sorted(by: >).map { _, id in .execution(id) }
    }

    /// The records that delete the events of a document. The agents of its calls send messages under its id too.
    private func erasures(of work: WorkID, _ tx: borrowing Transaction) -> [WorkErasure] {
        let members = executions(in: work)
        tx.meter.charge(steps: members.count)
        let workers = members.flatMap { index.all[$0.key]?.outcomes.map(\.key) ?? [] }
        guard work.kind == .task else {
            guard let author = index.all[work.key]?.author else { return [] }
            return WorkErasure(of: work.document, agents: Set(workers + [author]), tx).map { [$0] } ?? []
        }
        let own = tx.reading(TaskBoard.self) {
            $0.index.all[work.key].map { [$0.summary.createdBy, $0.summary.agent] }
        }
        let ofCalls = members.flatMap { erasures(of: $0, tx) }
        let agents = Set((own ?? []) + ofCalls.flatMap { $0.agents ?? [] })
        return ofCalls + (WorkErasure(of: work.document, agents: agents, tx).map { [$0] } ?? [])
    }

    /// Whether a late write, which the index does not show yet, may have made a finished execution run again.
    private mutating func isReopened(_ work: WorkID, _ tx: borrowing Transaction) -> Bool {
        guard work.kind == .execution else { return false }
        do throws(NodeError) { return try findUnlessMoved(work.key, tx).map { $0.end == nil } ?? false } catch {
            return error == .blobIsSlow
        }
    }
}
