import CRDT
import Engine
import JSON
import ServiceKit
import Tasks

/// Deletes finished executions before their retention ends. It needs only the index, so lost details do not prevent it.
extension Workflows {
    /// Like a list, a deletion waits until the index has all earlier writes. It would miss descendants otherwise.
    private static let deletes = RequestTraits(.write, isList: true, frees: true)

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
            throw .conflict("execution \(id.shown) is a part of \(parent); delete that one")
        }
        if let member = isReopened(id, tx) ? id : memberInUse(ofTree: id, tx) {
            throw .conflict(
                "execution \(member.shown) has not ended, or an agent still works on it; cancel it, or retry later")
        }
        return try deleteForCaller([id], &tx)
    }

    private mutating func delete(matching selection: Selection, _ tx: inout Transaction) throws(NodeError)
        -> DeletedWork
    {
        let roots = index.all.newest(DeletedWork.maximumCount + 1, before: nil) { id, entry in
            !entry.isInUse && entry.endMs < selection.beforeMs && selection.query.matches(id, entry, tx)
                && Self.existingParent(of: entry, tx) == nil && Self.mayDelete(entry, tx)
                && memberInUse(ofTree: id, tx) == nil
        }
        return try deleteForCaller(roots, &tx)
    }

    private mutating func deleteForCaller(_ roots: [Name], _ tx: inout Transaction) throws(NodeError) -> DeletedWork {
        var audited: [String] = []
        defer { if !audited.isEmpty { tx.audit("execution.deleted", ["ids": .texts(audited)] as JSONValue) } }
        return try delete(trees: roots, &tx) { service, id, tx in
            let document = DocumentKind.execution.name(id)
            let (erasure, owner) = (service.erasure(of: id, tx), Owner(tx.documents.owner(of: document)))
            if tx.needsAudit(toDelete: document) { audited.append(id.text) }
            try tx.deleteFinished(document)
            try erasure?.save(for: owner, &tx)
        }
    }

    /// The record that deletes an execution's events. The agents of its calls send messages under its id too.
    func erasure(of id: Name, _ tx: borrowing Transaction) -> WorkErasure? {
        guard let entry = index.all[id] else { return nil }
        let members = index.family(of: id)
        tx.meter.charge(steps: members.count)
        let workers = members.flatMap { index.all[$0]?.outcomes.map(\.key) ?? [] }
        return WorkErasure(of: DocumentKind.execution.name(id), agents: Set(workers + [entry.author]), tx)
    }

    /// Deletes children before their parents, so that a repeated request finds the rest of a large tree.
    mutating func delete(
        trees roots: [Name], _ tx: inout Transaction,
        deleteOne: (borrowing Self, Name, inout Transaction) throws -> Void = {
            try $2.deleteFinished(DocumentKind.execution.name($1))
        }
    ) throws(NodeError) -> DeletedWork {
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        var count = 0
        for root in roots {
            let members = index.family(of: root).map { (depth: index.all[$0]?.depth ?? 0, id: $0) }
            for (_, id) in members.sorted(by: >) {
                let isFull = count == DeletedWork.maximumCount || count > 0 && tx.meter.isOver(slice)
                guard !isFull, !isReopened(id, tx) else { return DeletedWork(count: count, hasMore: true) }
                do { try deleteOne(self, id, &tx) } catch { throw NodeError(error) }
                count += 1
            }
        }
        return DeletedWork(count: count, hasMore: false)
    }

    /// Whether a late write, which the index does not show yet, may have made a finished execution run again.
    private mutating func isReopened(_ id: Name, _ tx: borrowing Transaction) -> Bool {
        do throws(NodeError) { return try findUnlessMoved(id, tx).map { $0.end == nil } ?? false } catch {
            return error == .blobIsSlow
        }
    }

    func memberInUse(ofTree root: Name, _ tx: borrowing Transaction) -> Name? {
        index.family(of: root).filter { index.all[$0]?.isInUse == true || Self.hasPermit($0, tx) }.min()
    }

    /// The execution or posted task that has started an execution, for a message; nil if it was deleted.
    private static func existingParent(of entry: ExecutionIndex.Entry, _ tx: borrowing Transaction) -> String? {
        guard let link = entry.parent else { return nil }
        let (kind, id) = link.execution.map { (DocumentKind.execution, $0) } ?? (DocumentKind.task, link.task)
        return tx.documents.exists(kind.name(id)) ? "\(kind.rawValue) \(id.shown)" : nil
    }

    private static func mayDelete(_ entry: ExecutionIndex.Entry, _ tx: borrowing Transaction) -> Bool {
        let isStarter = entry.owner == tx.caller.owner && entry.author == Name(tx.caller.rights.subject)
        return tx.may(.start, .task, entry.workflow) && (isStarter || tx.may(.manage, .task, entry.workflow))
    }
}
