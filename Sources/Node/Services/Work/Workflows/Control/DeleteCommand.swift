import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Deletes trees of work, whose roots may be posted tasks too.
enum DeleteCommand {
    struct Selection: JSONRecord {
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

    static func delete(execution id: Name, _ executions: inout Executions, _ tx: inout Transaction) throws(NodeError)
        -> DeletedWork
    {
        // A late write may have reopened the execution, which only its details show. Lost ones do not prevent a deletion.
        do throws(NodeError) { _ = try executions.findUnlessMoved(id, tx) } catch {
            if error == .blobIsSlow { throw error }
        }
        guard let entry = executions.index.all[id] else { throw Executions.unknown(execution: id) }
        try tx.check(.start, .task, entry.workflow)
        guard Self.mayDelete(entry, tx) else {
            throw .forbidden(
                "execution \(id.shown) belongs to \(entry.author.shown); ask an operator for the grant "
                    + "`manage task \(entry.workflow.shown)`")
        }
        if let parent = Self.existingParent(of: entry, tx) {
            throw .conflict("execution \(id.shown) is a part of \(parent.shown); delete that one")
        }
        try checkIsUnused(.execution(id), &executions, tx)
        return try deleteForCaller([.execution(id)], &executions, &tx)
    }

    static func delete(matching selection: Selection, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError)
        -> DeletedWork
    {
        let roots = executions.index.all.newest(DeletedWork.maximumCount + 1, before: nil) { id, entry in
            !entry.isInUse && entry.endMs < selection.beforeMs && selection.query.matches(id, entry, tx)
                && Self.existingParent(of: entry, tx) == nil && Self.mayDelete(entry, tx)
                && executions.memberInUse(of: .execution(id), tx) == nil
        }
        return try deleteForCaller(roots.map { .execution($0) }, &executions, &tx)
    }

    /// The execution or posted task that has started an execution; nil if it was deleted.
    private static func existingParent(of entry: ExecutionIndex.Entry, _ tx: borrowing Transaction) -> WorkID? {
        entry.parent.flatMap { tx.documents.exists($0.work.document) ? $0.work : nil }
    }

    private static func mayDelete(_ entry: ExecutionIndex.Entry, _ tx: borrowing Transaction) -> Bool {
        let isStarter = entry.owner == tx.caller.owner && entry.author == Name(tx.caller.rights.subject)
        return tx.may(.start, .task, entry.workflow) && (isStarter || tx.may(.manage, .task, entry.workflow))
    }

    static func checkIsUnused(_ root: WorkID, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        guard let member = isReopened(root, &executions, tx) ? root : executions.memberInUse(of: root, tx) else {
            return
        }
        let relation = member == root ? "it" : "its descendant, \(member.shown),"
        throw .conflict(
            "\(root.shown) cannot be deleted yet: \(relation) has not ended, or an agent still works on it; cancel that, "
                + "or retry later")
    }

    /// Deletes trees with their events, for a client. All roots are of one kind.
    static func deleteForCaller(_ roots: [WorkID], _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError) -> DeletedWork
    {
        var audited: [WorkID] = []
        defer {
            if let kind = audited.first?.kind {
                tx.audit("\(kind.rawValue).deleted", ["ids": .texts(audited.map(\.key.text))] as JSONValue)
            }
        }
        return try delete(trees: roots, &executions, &tx) { executions, work, tx in
            let (erasures, owner) = (erasures(of: work, executions, tx), Owner(tx.documents.owner(of: work.document)))
            if tx.needsAudit(toDelete: work.document) { audited.append(work) }
            try tx.deleteFinished(work.document)
            for erasure in erasures { try erasure.save(for: owner, &tx) }
        }
    }

    /// Deletes children before their parents, so that a repeated request finds the rest of a large tree. A posted task is
    /// deleted at once, and its calls follow as `obsoleteChildren`.
    static func delete(
        trees roots: [WorkID], _ executions: inout Executions, _ tx: inout Transaction,
        deleteOne: (borrowing Executions, WorkID, inout Transaction) throws -> Void = {
            try $2.deleteFinished($1.document)
        }
    ) throws(NodeError) -> DeletedWork {
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        var count = 0
        for root in roots {
            for member in root.kind == .task ? [root] : members(of: root, executions) {
                let isFull = count == DeletedWork.maximumCount || count > 0 && tx.meter.isOver(slice)
                guard !isFull, !isReopened(member, &executions, tx) else {
                    return DeletedWork(count: count, hasMore: true)
                }
                do { try deleteOne(executions, member, &tx) } catch { throw NodeError(error) }
                count += 1
            }
        }
        return DeletedWork(count: count, hasMore: false)
    }

    /// The deepest first.
    private static func members(of root: WorkID, _ executions: borrowing Executions) -> [WorkID] {
        let members = executions.index.family(of: root.treeKey).compactMap { id in
            executions.index.all[id].map { ($0.depth, id) }
        }
        return members.sorted(by: >).map { _, id in .execution(id) }
    }

    /// The records that delete the events of a document. The agents of its calls send messages under its id too.
    private static func erasures(of work: WorkID, _ executions: borrowing Executions, _ tx: borrowing Transaction)
        -> [WorkErasure]
    {
        let members = members(of: work, executions)
        tx.meter.charge(steps: members.count)
        let workers = members.flatMap { executions.index.all[$0.key]?.outcomes.map(\.key) ?? [] }
        guard work.kind == .task else {
            guard let author = executions.index.all[work.key]?.author else { return [] }
            return WorkErasure(of: work.document, agents: Set(workers + [author]), tx).map { [$0] } ?? []
        }
        let own = tx.reading(TaskBoard.self) {
            $0.index.all[work.key].map { [$0.summary.createdBy, $0.summary.agent] }
        }
        let ofCalls = members.flatMap { erasures(of: $0, executions, tx) }
        let agents = Set((own ?? []) + ofCalls.flatMap { $0.agents ?? [] })
        return ofCalls + (WorkErasure(of: work.document, agents: agents, tx).map { [$0] } ?? [])
    }

    /// Whether a late write, which the index does not show yet, may have made a finished execution run again.
    private static func isReopened(_ work: WorkID, _ executions: inout Executions, _ tx: borrowing Transaction) -> Bool
    {
        guard work.kind == .execution else { return false }
        do throws(NodeError) {
            return try executions.findUnlessMoved(work.key, tx).map { $0.end == nil } ?? false
        } catch {
            return error == .blobIsSlow
        }
    }
}
