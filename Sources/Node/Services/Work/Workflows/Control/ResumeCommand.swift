import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Continues paused executions.
enum ResumeCommand {
    /// The maximum number of executions that a request resumes.
    private static let maximumResumed = 1_000

    /// The work of resuming one step, in steps of the `Meter`.
    private static let stepsPerResumption = 200

    struct Resume: JSONRecord {
        var id: Name = ""
        var accepts = false

        static let fields: [JSONField<Self>] = [.execution(\.id), .accept(\.accepts)]
    }

    struct ResumeAll: JSONRecord {
        var workflow: Name = ""
        var accepts = false
        var cursor: HybridTimestamp?

        static let fields: [JSONField<Self>] = [
            .required("name", \.workflow, .anyName, "The workflow's name."), .accept(\.accepts),
            .field("cursor", \.cursor, .optional(.record), "The `cursor` of the previous response."),
        ]
    }

    struct Resumed: JSONView {
        var count = 0
        /// Without it, a client would meet the executions that pause again, and never finish.
        var cursor: HybridTimestamp?
        /// That of the last write.
        var stamp: HybridTimestamp?

        static let fields: [JSONField<Self>] = [
            .computed("resumed", \.count, .count),
            .computed("cursor", \.cursor, .optional(.record), "Null unless more may follow."),
        ]
    }

    static func resume(_ request: Resume, _ executions: inout Executions, _ tx: inout Transaction) throws(NodeError)
        -> Response<
            ExecutionView
        >
    {
        let known = try executions.execution(request.id, for: tx.caller, tx)
        try Self.checkMayResume(known, accepts: request.accepts, tx)
        let family = executions.index.all.newest(
            Self.maximumResumed, among: executions.index.family(of: known.id), before: nil
        ) {
            id, entry in
            id != known.id && entry.isResumable
        }
        // A cancelled execution takes no such request, but its undo or cleanup may have paused on a bug.
        let response =
            known.cancellation == nil || !known.isResumable && family.isEmpty
            ? try CancelCommand.wish(known.id, .running, &executions, &tx) : nil
        let own = try Self.endBugPauses(of: known, accepts: request.accepts, &tx)
        let stamp = try resume(family, accepts: false, &executions, &tx) { _, _ in true }.stamp ?? own
        if let response, stamp == nil { return response }
        return .ok(try ExecutionViews.view(of: known.id, for: tx.caller, &executions, tx), stamp: stamp)
    }

    static func resume(all request: ResumeAll, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError) -> Response<Resumed>
    {
        try tx.check(.use, .task, request.workflow)
        let found = executions.index.all.newest(Self.maximumResumed, before: request.cursor) { _, entry in
            entry.isResumable && entry.workflow == request.workflow && entry.isReadable(by: tx.caller)
        }
        // Reports a misspelt name. Executions can outlive their workflow, or bring their own definition.
        if found.isEmpty,
            executions.index.all.newest(1, before: nil, where: { $1.workflow == request.workflow }).isEmpty
        {
            _ = try executions.definitions.workflow(request.workflow, tx)
        }
        let resumed = try resume(found, accepts: request.accepts, &executions, &tx) { execution, tx in
            (try? Self.checkMayResume(execution, accepts: request.accepts, tx)) != nil
        }
        return .ok(resumed, stamp: resumed.stamp)
    }

    /// Resumes as many executions as one request has time for.
    private static func resume(
        _ ids: [Name], accepts: Bool, _ executions: inout Executions, _ tx: inout Transaction,
        where isAllowed: (Execution, borrowing Transaction) -> Bool
    ) throws(NodeError) -> Resumed {
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        var resumed = Resumed()
        for id in ids {
            if resumed.cursor != nil, tx.meter.isOver(slice) { return resumed }
            resumed.cursor = executions.index.all[id]?.created
            guard let execution = try executions.findUnlessMoved(id, tx), isAllowed(execution, tx) else { continue }
            let restored = try RestoredExecutions.endRestoredPause(of: execution, &tx)
            guard let stamp = try Self.endBugPauses(of: execution, accepts: accepts, &tx) ?? restored else { continue }
            (resumed.count, resumed.stamp) = (resumed.count + 1, stamp)
        }
        if ids.count < Self.maximumResumed { resumed.cursor = nil }
        return resumed
    }

    /// Returns the stamp of the write, if there is one.
    private static func endBugPauses(of execution: Execution, accepts: Bool, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp?
    {
        let requests = execution.resumableParts.compactMap { part in
            let prefix = ExecutionField.taskPrefix(part.name, execution.basis(part))
            let address = TaskAddress(.execution, execution.id, prefix: prefix)
            return execution.task(part.name)?.requestToResume(at: address, accepts: accepts)
        }
        let changes = Array(requests.prefix(maximumResumed))
        guard !changes.isEmpty else { return nil }
        tx.meter.charge(steps: stepsPerResumption * changes.count)
        let stamp = try tx.put(DocumentKind.execution.name(execution.id), changes)
        if accepts {
            let data: JSONValue = ["execution_id": .name(execution.id), "workflow": .name(execution.terms.workflow)]
            tx.audit("mismatch.accepted", data)
        }
        return stamp
    }

    /// A starter may not accept, because that could apply a recorded approval to other arguments.
    private static func checkMayResume(_ execution: Execution, accepts: Bool, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        try Executions.checkMayControl(execution, tx)
        let terms = execution.terms
        guard accepts, !terms.isManaged(by: tx.caller) else { return }
        throw .forbidden(
            "only the definer of workflow \(terms.workflow.shown) may accept a mismatch; ask an operator for the grant "
                + "`manage task \(terms.workflow.shown)`")
    }

    static func announcePause(
        of part: Execution.Part, by event: TaskEvent, _ execution: Execution, _ executions: inout Executions,
        _ tx: inout Transaction
    ) {
        executions.counters.paused += 1
        Executions.publish(
            "paused", execution.id, execution.incarnation, execution.terms, execution.workflow,
            [
                ("step", .string(part.name)), ("agent_id", .name(event.agent ?? "")),
                ("reason", .optional(event.reason)),
            ], &tx)
    }
}

extension JSONField {
    static func accept(_ path: Path<Bool>) -> Self {
        field("accept", path, .bool, "Keeps the recorded outcomes even if the code no longer matches them.")
    }
}
