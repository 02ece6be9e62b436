import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit
import Tasks

/// Lets the agent of a step start child executions and wait for them.
///
/// The agent names each call, and the child's id follows from that name. So an agent that runs the same code again
/// finds its earlier calls and their outcomes, and starts nothing twice.
extension Workflows {
    static let callRoutes: [Route<Self>] = [
        Route(
            .post, "/api/tasks/{id}/calls", "Start child executions for a step, and wait for the first to end",
            about: "Only the agent that holds the step can make calls. A call with a known name is not started again.",
            tag: Tasks.tag, needs: [.work()], traits: writesThenWaits,
            statuses: [
                200: "The calls in `until` that have ended; none if `wait_ms` has passed.", 404: "The step is unknown.",
                409: "The agent does not hold the step, its execution is paused, or a name is unknown or in use.",
                507: "Too many executions are running.",
            ]
        ) { (service: inout Self, request: CallRequest, tx) in try service.call(request, &tx) }
        .with { $0.body?.isRequired = true },
        Route(
            .get, "/api/tasks/{id}/calls", "List the calls of a step",
            about: "A call's outcome is listed only after the agent has received it.", tag: Tasks.tag,
            needs: [],
            statuses: [404: "The step is unknown."]
        ) { (service: inout Self, query: CallQuery, tx) in try service.calls(query, tx) },
    ]

    /// The size limit for a response with several outcomes. A single outcome may be larger.
    private static let maximumOutcomeBytes = 128 << 10

    static func callEnded(of execution: Name) -> WaitKey { .condition("call ended", execution) }

    /// Whether a part's agent has suspended it, and none of the calls that it waits for has ended.
    func isSuspended(_ part: String, of execution: Execution, _ tx: borrowing Transaction) -> Bool {
        guard let names = execution.task(part)?.decision?.awaitedCalls, !names.isEmpty else { return false }
        return !names.contains { hasEnded(execution.callKey($0, of: part), execution, tx) }
    }

    /// An unknown or deleted call counts as ended, so that nothing waits for it for ever.
    private func hasEnded(_ key: String, _ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        tx.meter.charge(steps: 20)
        guard let child = execution.child(forCall: key) else { return true }
        return execution.calls.outcomes[key] != nil
            || index.all[child]?.status.isFinal ?? !tx.documents.exists(DocumentKind.execution.name(child))
    }

    mutating func eventFinder(for execution: Execution, _ tx: borrowing Transaction) throws(NodeError) -> EventFinder {
        let caller = execution.terms.call == nil ? nil : try findUnlessMoved(execution.shownID, tx)
        return EventFinder(for: execution, calledBy: caller)
    }

    /// The execution and the part of a step that an agent does.
    private mutating func step(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> (
        Execution, Execution.Part
    ) {
        guard let (id, name) = task.executionAndPart else {
            throw .notFound("task \(task.shown) is not a step of a workflow, and only steps have calls")
        }
        let execution = try execution(id, for: .node, tx)
        if !tx.may(.work, .task, execution.terms.workflow) { try tx.check(.read, .task, execution.terms.workflow) }
        guard let part = execution.part(name), execution.work(part).isTask else {
            throw .notFound("execution \(id.shown) has no agent step \(name.shown)")
        }
        return (execution, part)
    }

    /// Like `step`, and refuses a caller that does not hold the step.
    private mutating func heldStep(_ request: CallRequest, _ tx: borrowing Transaction) throws(NodeError) -> (
        Execution, Execution.Part
    ) {
        let (execution, part) = try step(request.task, tx)
        try tx.check(.work, .task, execution.terms.workflow)
        let agent = try tx.agent(or: request.agent)
        guard execution.openParts[part.name] != nil,
            execution.task(part.name)?.isHeld(by: agent, request.token) == true,
            execution.voidBases(of: part.name, agent, request.token).isEmpty
        else {
            throw .conflict(
                "\(agent.shown) does not hold task \(request.task.shown) under this token; if it was "
                    + "claimed at another node, send the Hypha-Clock of that response")
        }
        return (execution, part)
    }

    /// Responds once a call has ended. The response to a write waits for its ack level, so the agent acts only on outcomes that
    /// enough nodes have.
    private mutating func call(_ request: CallRequest, _ tx: inout Transaction) throws(NodeError) -> Response<
        EndedCalls
    > {
        let (execution, part) = try heldStep(request, tx)
        let key = Self.callEnded(of: execution.id)
        if execution.workflow.steps[part.step].settings.isStrict, try !hasQuorum(for: request, execution, &tx) {
            func timeout() throws -> Response<EndedCalls> {
                throw NodeError.unavailable("no majority has responded in time; retry")
            }
            return .wait(
                for: key, ms: request.waitMs + Int(tx.settings.ackTimeoutMs),
                retryAt: tx.now.advanced(milliseconds: 10), else: try timeout()
            ) {
                (service: inout Self, tx) in try service.call(request, &tx)
            }
        }
        try start(request, for: part, execution, &tx)
        let ended = try recordOutcomes(request, &tx)
        guard ended.isEmpty, !request.until.isEmpty, request.waitMs > 0 else { return .ok(EndedCalls(calls: ended)) }
        var rest = request
        rest.calls = []
        return .wait(for: key, ms: request.waitMs, isLongPoll: true, else: .ok(EndedCalls(calls: []))) {
            [rest]
            (service: inout Self, tx) in try service.call(rest, &tx)
        }
    }

    /// Whether a strict step may proceed. Its calls follow only from outcomes that a majority has stored, so no later attempt
    /// can receive other outcomes and make other calls.
    ///
    /// - Throws: 503 on a side without a majority.
    private func hasQuorum(for request: CallRequest, _ execution: Execution, _ tx: inout Transaction) throws(NodeError)
        -> Bool
    {
        try tx.cluster.majority.check("task \(request.task.shown)")
        guard tx.cluster.leasedMajority().isHere else { return false }
        guard !request.calls.isEmpty, let last = execution.calls.lastOutcome else { return true }
        return tx.cluster.isStoredByMajority(last.field, of: .execution, execution.id)
    }

    /// Validates all calls before it starts the first one.
    private mutating func start(
        _ request: CallRequest, for part: Execution.Part, _ execution: Execution, _ tx: inout Transaction
    ) throws(NodeError) {
        var new: [(key: String, call: Call, terms: ExecutionTerms)] = []
        for (at, given) in request.calls.enumerated() {
            let workflow: Workflow
            do throws(NodeError) { workflow = try Workflow(given.definition) } catch {
                throw error.located(at: "calls[\(at)]")
            }
            let (key, version) = (execution.callKey(given.name, of: part.name), workflow.version)
            var call = Call(
                description: given.description, metadata: given.metadata,
                digest: Basis(digesting: .array([.string(version), given.input])))
            if let known = execution.calls.started[key] ?? new.first(where: { $0.key == key })?.call {
                guard known.digest != call.digest else { continue }
                throw .conflict(
                    "the call \(given.name.shown) already exists with different steps or input; choose another name")
            }
            while tx.documents.exists(
                DocumentKind.execution.name(execution.child(forCall: key, generation: call.generation)))
            { call.generation += 1 }
            let parent = execution.terms

            let terms = ExecutionTerms(
                workflow: parent.workflow, version: version, input: given.input, by: parent.by, author: parent.author,
                definers: parent.definers(adding: Author(tx.caller, tx)), definition: given.definition.json,
                labels: parent.labels, trace: execution.trace(of: part), parent: "\(execution.id)/\(part.name)",
                depth: parent.depth + 1, call: given.name, generation: call.generation,
                basis: execution.basis(part),
                descendants: parent.descendants)
            new.append((key, call, terms))
        }
        let names = Set(new.map(\.key))
        if let unknown = request.until.first(where: {
            let key = execution.callKey($0, of: part.name)
            return execution.calls.started[key] == nil && !names.contains(key)
        }) {
            throw .conflict(
                "until: unknown call \(unknown.shown); "
                    + "if it was started at another node, send the Hypha-Clock of that response")
        }
        guard !new.isEmpty else { return }
        try checkMayStart(new.count, callsOf: execution, tx)
        _ = try tx.atomically { tx in
            for (key, call, terms) in new {
                let (field, value) = (Call.prefix + key, call.encoded())
                try tx.meter.require(steps: 1_000, for: "starting these calls (start fewer in one request)")
                try execution.checkCapacity(for: value)
                try begin(execution.child(forCall: key, generation: call.generation), terms, &tx)
                try tx.put(DocumentKind.execution.name(execution.id), [.set(field: field, value: value)])
            }
            return new.count
        }
    }

    private func checkMayStart(_ count: Int, callsOf execution: Execution, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        try tx.cluster.checkWritable()
        guard !execution.isCancelled else { throw .conflict("execution \(execution.id.shown) was cancelled") }
        guard !execution.isPausedOnRequest else {
            throw .conflict(
                "execution \(execution.id.shown) is paused; suspend the step, and it is offered again afterwards")
        }
        guard execution.calls.started.count + count <= Offer.maximumCalls else {
            throw NodeError(
                .tooLarge, "the limit of \(Offer.maximumCalls) calls in one execution is reached; split the workflow")
        }
        guard execution.terms.depth < Self.maximumDepth else {
            throw NodeError(
                .tooLarge,
                "the limit of \(Self.maximumDepth) levels of nested executions is reached; "
                    + "use fewer levels (a called workflow takes two)")
        }
        try checkCapacity(forCalls: count, of: execution.terms.author.owner, tx)
    }

    /// Copies the outcomes of the awaited calls that have ended into their parent, and returns those calls.
    private mutating func recordOutcomes(_ request: CallRequest, _ tx: inout Transaction) throws(NodeError)
        -> [CallView]
    {
        let (execution, part) = try heldStep(request, tx)
        var (ended, changes, bytes) = ([CallView](), [DocumentMap.Change](), 0)
        let prefix = tx.cluster.majority.isHere ? CallOutcome.prefix : CallOutcome.minorityPrefix
        let slice = tx.meter.slice()
        for name in request.until where ended.isEmpty || !tx.meter.isOver(slice) {
            let key = execution.callKey(name, of: part.name)
            guard hasEnded(key, execution, tx), let call = execution.calls.started[key] else { continue }
            let child = execution.child(forCall: key, generation: call.generation)
            let known = execution.calls.outcomes[key]
            guard let outcome = known == nil ? try outcome(ofCall: child, key: key, in: execution, tx) : known else {
                continue
            }
            let value = outcome.encoded()
            bytes += key.utf8.count + value.count
            guard ended.isEmpty || bytes <= Self.maximumOutcomeBytes else { break }
            ended.append(CallView(name: name, child: child, call: call, outcome: outcome))
            guard known == nil else { continue }
            try reserve(value, prefix + key, of: execution, tx)
            changes.append(.set(field: prefix + key, value: value))
        }
        guard !changes.isEmpty else { return ended }

        try tx.cluster.checkWritable()
        try tx.put(DocumentKind.execution.name(execution.id), changes)
        return ended
    }

    /// Nil if the child is running. The index may be behind a merge that has reopened it.
    private mutating func outcome(ofCall id: Name, key: String, in parent: Execution, _ tx: borrowing Transaction)
        throws(NodeError) -> CallOutcome?
    {
        guard tx.documents.exists(DocumentKind.execution.name(id)) else {
            return CallOutcome(error: "its execution \(id) was deleted before its outcome was read", atMs: tx.nowMs)
        }
        let child = try execution(id, for: .node, tx)
        // A child's id is not a cryptographic hash, so it may collide.
        guard child.parent?.id == parent.id, child.parent?.callKey == key, child.terms.author == parent.terms.author
        else {
            return CallOutcome(error: "the id \(id) of its child is in use by another execution", atMs: tx.nowMs)
        }
        // An orphan whose parent needs it again is about to continue.
        guard let end = child.end, !child.isOrphan || end.status == .completed else { return nil }
        var outcome = CallOutcome(status: end.status, output: child.output, error: child.error, atMs: end.atMs)
        if child.waitCount > 0 { outcome.events = child.consumedEvents.sorted { $0.text < $1.text } }
        guard outcome.encoded().count > Self.maximumValueBytes else { return outcome }
        return CallOutcome(
            error: "its output has more than \(Self.maximumValueBytes) bytes; pass it as a blob instead", atMs: end.atMs
        )
    }

    private mutating func calls(_ query: CallQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<
        [CallView]
    > {
        let (execution, part) = try step(query.task, tx)
        if execution.task(part.name)?.wasGiven(to: tx.caller.agent) != true {
            try tx.check(.read, .task, execution.terms.workflow)
        }
        let prefix = execution.callKey("", of: part.name)
        tx.meter.charge(steps: 10 * execution.calls.started.count)
        let names = execution.calls.started.keys.compactMap { $0.dropping(prefix: prefix).map { Name($0) } }
        return try query.page.response(sorting: names, tx.meter) { name in
            let key = prefix + name.text
            return execution.calls.started[key].map {
                CallView(
                    name: name.text, child: execution.child(forCall: key, generation: $0.generation), call: $0,
                    outcome: execution.calls.outcomes[key])
            }
        }
    }
}

private struct NewCall: JSONRecord {
    var name = ""
    var definition = WorkflowDefinition()
    var input = JSONValue.null
    var metadata: JSONValue?

    var description: String? { definition.description.map { String(decoding: $0.utf8.prefix(256), as: UTF8.self) } }

    static let fields: [JSONField<Self>] = [
        .required("name", \.name, .callName, "Identifies the call among those of the step."), .inline(\.definition),
        .field("input", \.input, .json, "The input of the child execution."),
        .ifSet("metadata", \.metadata, .object, "The agent's own fields."),
    ]
}

private struct CallRequest: JSONRecord {
    var task: Name = ""
    var agent: Name?
    var token = FencingToken.lowest
    var calls: [NewCall] = []
    var until: [String] = []
    var waitMs = 0

    static let fields: [JSONField<Self>] = [
        .required("id", \.task, .anyName, "The task's id."), .agent(\.agent),
        .required("token", \.token, .record, "The token that came with the task."),
        .field("calls", \.calls, .list(of: .record, count: 0...100), "The calls to start."),
        .field(
            "until", \.until, .distinct(.callName, count: 0...Offer.maximumCalls), "The names of the calls to wait for."
        ),
        .waitMs(\.waitMs),
    ]
}

private struct CallQuery: JSONRecord {
    var task: Name = ""
    var page = Page<Name>()

    static let fields: [JSONField<Self>] = [.required("id", \.task, .anyName, "The task's id."), .inline(\.page)]
}

private struct CallView: JSONView {
    let name: String, child: Name, call: Call, outcome: CallOutcome?

    static let schemaName: String? = "Call"
    static let fields: [JSONField<Self>] = [
        .computed("name", \.name, .text), .computed("execution_id", \.child, .anyName, "The child execution."),
        .computed("description", \.call.description, .optional(.text)),
        .computed("metadata", \.call.metadata, .optional(.object)),
        .computed("status", { $0.outcome?.status ?? .running }, .choice),
        .computed("output", { $0.outcome?.output ?? .null }, .json),
        .computed("error", \.outcome?.error, .optional(.text)),
        .computed("completed_at", \.outcome?.atMs, .optional(.time)),
    ]
}

private struct EndedCalls: JSONView {
    let calls: [CallView]

    static let fields: [JSONField<Self>] = [.computed("calls", \.calls, .list(of: .record))]
}
