import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// Ends pauses: that of a client, that of a restore, and those on a bug (`BugPause`).
extension Workflows {
    /// The maximum number of executions that a request resumes.
    private static let maximumResumed = 1_000
    /// The work of resuming one step, in steps of the `Meter`.
    private static let stepsPerResumption = 200
    /// Like a list, these requests wait until the index has all earlier writes.
    private static let resumes = RequestTraits(.write, isList: true, frees: true)

    static let resumeRoutes: [Route<Self>] = [
        Route(
            .post, "/api/executions/{id}/resume", "Resume a paused execution",
            about:
                "Descendants that a bug or a restore has paused are resumed too, but `accept` does not apply to them.",
            tag: tag,
            needs: [.start()], traits: resumes, statuses: [404: unknown, 409: "The execution has ended."],
            audit: .byHandler(["mismatch.accepted"])
        ) { (service: inout Self, request: Resume, tx) in try service.resume(request, &tx) },
        Route(
            .post, "/api/workflows/{name}/resume",
            "Resume the executions of a workflow that a bug or a restore has paused",
            about: "It skips those that the caller may not resume. Repeat it with `cursor` until that is null.",
            tag: tag,
            needs: [.start("{name}")], traits: resumes, statuses: [404: unknown],
            audit: .byHandler(["mismatch.accepted"])
        ) { (service: inout Self, request: ResumeAll, tx) in try service.resume(all: request, &tx) },
    ]

    private struct Resume: JSONRecord {
        var id: Name = ""
        var accepts = false

        static let fields: [JSONField<Self>] = [.execution(\.id), .accept(\.accepts)]
    }

    private struct ResumeAll: JSONRecord {
        var workflow: Name = ""
        var accepts = false
        var cursor: HybridTimestamp?

        static let fields: [JSONField<Self>] = [
            .required("name", \.workflow, .anyName, "The workflow's name."), .accept(\.accepts),
            .field("cursor", \.cursor, .optional(.record), "The `cursor` of the previous response."),
        ]
    }

    private struct Resumed: JSONView {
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

    private mutating func resume(_ request: Resume, _ tx: inout Transaction) throws(NodeError) -> Response<
        ExecutionView
    > {
        let known = try execution(request.id, for: tx.caller, tx)
        try Self.checkMayResume(known, accepts: request.accepts, tx)
        let family = index.all.newest(Self.maximumResumed, among: index.family(of: known.id), before: nil) {
            id, entry in
            id != known.id && entry.isResumable
        }
        // A cancelled execution takes no such request, but its undo or cleanup may have paused on a bug.
        let response =
            known.cancellation == nil || !known.isResumable && family.isEmpty
            ? try wish(known.id, .running, &tx) : nil
        let own = try Self.endBugPauses(of: known, accepts: request.accepts, &tx)
        let stamp = try resume(family, accepts: false, &tx) { _, _ in true }.stamp ?? own
        if let response, stamp == nil { return response }
        return .ok(try view(of: known.id, for: tx.caller, tx), stamp: stamp)
    }

    private mutating func resume(all request: ResumeAll, _ tx: inout Transaction) throws(NodeError) -> Response<Resumed>
    {
        try tx.check(.use, .task, request.workflow)
        let found = index.all.newest(Self.maximumResumed, before: request.cursor) { _, entry in
            entry.isResumable && entry.workflow == request.workflow && entry.isReadable(by: tx.caller)
        }
        // Reports a misspelt name. Executions can outlive their workflow, or bring their own definition.
        if found.isEmpty, index.all.newest(1, before: nil, where: { $1.workflow == request.workflow }).isEmpty {
            _ = try workflow(request.workflow, tx)
        }
        let resumed = try resume(found, accepts: request.accepts, &tx) { execution, tx in
            (try? Self.checkMayResume(execution, accepts: request.accepts, tx)) != nil
        }
        return .ok(resumed, stamp: resumed.stamp)
    }

    /// Resumes as many executions as one request has time for.
    private mutating func resume(
        _ ids: [Name], accepts: Bool, _ tx: inout Transaction,
        where isAllowed: (Execution, borrowing Transaction) -> Bool
    ) throws(NodeError) -> Resumed {
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        var resumed = Resumed()
        for id in ids {
            if resumed.cursor != nil, tx.meter.isOver(slice) { return resumed }
            resumed.cursor = index.all[id]?.created
            guard let execution = try findUnlessMoved(id, tx), isAllowed(execution, tx) else { continue }
            let restored = try Self.endRestoredPause(of: execution, &tx)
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
        try checkMayControl(execution, tx)
        let terms = execution.terms
        guard accepts, !terms.isManaged(by: tx.caller) else { return }
        throw .forbidden(
            "only the definer of workflow \(terms.workflow.shown) may accept a mismatch; ask an operator for the grant "
                + "`manage task \(terms.workflow.shown)`")
    }

    mutating func announcePause(
        of part: Execution.Part, by event: TaskEvent, _ execution: Execution, _ tx: inout Transaction
    ) {
        counters.paused += 1
        Self.publish(
            "paused", execution.id, execution.incarnation, execution.terms, execution.workflow,
            [
                ("step", .string(part.name)), ("agent_id", .name(event.agent ?? "")),
                ("reason", .optional(event.reason)),
            ], &tx)
    }
}

extension JSONField {
    fileprivate static func accept(_ path: Path<Bool>) -> Self {
        field("accept", path, .bool, "Keeps the recorded outcomes even if the code no longer matches them.")
    }
}
