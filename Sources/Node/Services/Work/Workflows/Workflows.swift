import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Workflows and their executions (docs/guides/workflows.md).
///
/// An execution is a document, and its state is a function of the fields (`Execution`). Its coordinator starts
/// children, times waits and ends it (`ExecutionDecider`). The steps that agents do are offered to `Tasks`
/// (`Offer`). After its end, its fields move to a blob, and only an `ExecutionSummary` stays in memory.
package struct Workflows: Service, ~Copyable {
    package static let reconcilers = [
        reconciler(ofOwned: .workflow, queue: { $1(&$0.definitions) }) { (service, name, _, tx) in
            try service.collect(name, &tx)
        },
        reconciler(ofOwned: .schedule, queue: { $1(&$0.schedules) }) { try $0.checkSchedule($1, $2, &$3) },
        Reconciler<Self>(queue: { $1(&$0.histories) }, decide: { try $0.checkHistory($1, &$3) }),
        executionReconciler, callerReconciler,
    ]

    private static let executionReconciler = Reconciler<Self>(
        queue: { $1(&$0.documents) }, feedsLists: true, index: { try $0.load($1, $2) },
        decide: { try $0.decide($1, $2, &$3) })

    package static let declarations = Declarations(
        reportedFields: [.execution: .only([ExecutionField.termsPrefix]), .workflow: .only(["current", "current/"])],
        reports: [
            Report(executionTopic, on: .task, .nextSegment), Report(logTopic, on: .task, .nextSegment),
            Report(Spending.topic, on: .task),
        ], limits: limits, workKinds: [.execution], movingKinds: [.execution], managementKinds: [.restore])

    package static let executionTopic = "hypha.executions."
    package static let logTopic = LogLine.topic
    /// The workflow name for executions that have none.
    package static let unnamed = LogLine.unnamed

    /// Beyond this number of versions of a workflow, the unused ones are deleted.
    private static let maximumVersions = 100
    /// The most versions of a workflow that some member may not have received yet. These cannot be deleted.
    private static let maximumUnsettledVersions = 1_000
    /// The work of reading an execution that is not cached, in steps of the `Meter`, besides parsing its fields.
    private static let stepsPerRead = 600
    static let maximumDepth = 16
    static let maximumDescendants = 25_000

    /// Each owner has a copy of this field (`Ownership`).
    static let current = Stored(.workflow, "current", .text)
    /// When it was last deleted, in milliseconds since the Unix epoch.
    static let deleted = Stored(.workflow, "deleted", JSONType<UInt64>.integer(0...1 << 48))
    /// The definitions, by `VERSION/ID`. Every write that sets `current` stores its definition under a new id, so a
    /// node that concurrently deletes the same version deletes only an older copy.
    static let versions = Table(.workflow, "v", .json)

    var documents = ReconcileQueue(.execution, timerOrder: .betweenRounds)
    var schedules = ReconcileQueue(.schedule)
    var histories = ReconcileQueue(.scheduleHistory)
    /// For each schedule, a hash of the changes in its history when that was last read.
    var scheduleChanges: [Name: Basis] = [:]
    private var definitions = ReconcileQueue(.workflow)
    /// Its keys are the ids of tasks that have made calls.
    var callers = ReconcileQueue(DocumentKind(rawValue: "caller"))
    /// By `WorkID.treeKey` and task.
    var callerReviews: [Name: [Name: CallerReview]] = [:]
    var heldEvents = HeldEvents()
    private var board = ServiceReference<TaskBoard>()
    var index = ExecutionIndex()
    var mover = DetailMover(.execution)
    /// The moved executions whose details have to be checked, because the ending of a child has changed.
    var underReview: Set<Name> = []
    /// When to look for moved executions whose retention ends soon.
    var nextSweep: Instant?

    var authors = Authors()
    var successors = TokenSuccessors()
    /// The tokens of the owners of workflows and schedules, by document.
    var ownerTokens: [String: [Name]] = [:]
    private var parsed = ParsedWorkflows()
    /// The executions that could not be read without their definition, each with the name of its workflow. A damaged
    /// disk may have lost that version. Defining it again restores it, so a change of the workflow counts as a change
    /// of these executions.
    private var missingDefinitions: [Name: Name] = [:]
    var cache = ExecutionCache()
    /// The execution that was last updated in the cache, for `checkInvariants`.
    private(set) var lastUpdate: (id: Name, at: Instant)?
    /// For the large executions that this node coordinates.
    var agendas: [Name: Agenda] = [:]
    /// The executions that have changed during a partition, until their conflicts are reported.
    var unreported: Set<Name> = []
    /// When to report the overruled endings of executions, in milliseconds since the Unix epoch.
    var dueReports: [Name: UInt64] = [:]
    var changedSteps = ChangedSteps()
    var listeners = Listeners()
    /// The executions with an open step that sends a request event.
    var requesters: Set<Name> = []
    var expiredWaits = ExpiredWaits()
    var awaited = AwaitedEvents()
    var archivedWaits = ArchivedWaits()
    var counters = (started: 0, ended: 0, failed: 0, refused: 0, paused: 0)

    package init() {}

    package static func configure(_ services: ServiceDirectory) {
        let workflows = services[Self.self]
        workflows.service.board = ServiceReference(services)
        services[Access.self].service.tokensInUse.append { workflows.service.tokensInUse }
    }

    /// Nil until all documents have been read.
    private var tokensInUse: Set<Name>? {
        guard documents.isIdle, definitions.isIdle, schedules.isIdle else { return nil }
        return Set(index.byToken.keys).union(ownerTokens.values.joined())
    }

    /// A posted task, which may have called executions; nil for an unknown one. Throws like `MovedDetails.fields`.
    func posted(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState? {
        try board.entry.unobserved.posted.state(of: task, tx)
    }

    // MARK: - Definitions

    /// A version of a workflow, by default the current one.
    mutating func workflow(
        _ name: Name, version: String? = nil, _ tx: borrowing Transaction
    ) throws(NodeError) -> (version: String, Workflow) {
        guard let version = version == nil ? try Self.currentVersion(of: name, tx) : version else {
            throw .notFound(
                "there is no workflow \(name.shown); create it with POST /api/workflows; if it was created at another "
                    + "node, send the Hypha-Clock of that response")
        }
        if let known = parsed["\(name)/\(version)"] { return (version, known) }
        let copy = tx.documents.fields(of: DocumentKind.workflow.name(name), prefix: Self.versions.prefix + version)
            .max { $0.stamp < $1.stamp }
        guard let copy, let value = try Self.versions[Name(copy.name.dropping(bytes: 2))].value(of: name, tx) else {
            throw .notFound("version \(version.shown) of workflow \(name.shown) is not stored at this node")
        }
        return (version, try parsed.parse(value, as: "\(name)/\(version)", of: name, tx.meter))
    }

    static func currentVersion(of name: Name, _ tx: borrowing Transaction) throws(NodeError) -> String? {
        try Ownership(of: .workflow, name, tx)?[current].value(of: name, tx)
    }

    /// Whether the grants for a name apply to the steps of a workflow, even a deleted one.
    static func exists(_ name: Name, _ tx: borrowing Transaction) -> Bool {
        name == unnamed || tx.documents.exists(DocumentKind.workflow.name(name))
    }

    /// The caller who defined the current version of a workflow.
    static func definer(of name: Name, _ tx: borrowing Transaction) throws(NodeError) -> Author {
        try Ownership(of: .workflow, name, tx)?.author ?? Author()
    }

    /// The definition with which an execution began.
    mutating func workflow(of terms: ExecutionTerms, _ tx: borrowing Transaction) throws(NodeError) -> Workflow {
        guard let definition = terms.definition else {
            return try workflow(terms.workflow, version: terms.version, tx).1
        }
        return try parsed.parse(definition, as: terms.version, tx.meter)
    }

    mutating func definition(of name: Name, _ tx: borrowing Transaction) throws(NodeError) -> NamedDefinition {
        var named = NamedDefinition()
        (named.name, named.definition) = (name, try workflow(name, tx).1.definition)
        return named
    }

    /// A page of the workflows that the caller may read.
    package mutating func definitions<Item>(
        _ page: Page<Name>, _ tx: borrowing Transaction, as item: (NamedDefinition) -> Item
    ) throws(NodeError) -> Response<[Item]> {
        try page.response(sorting: tx.keys(of: .workflow), tx.meter) { name in
            guard tx.may(.use, .task, name), try Self.currentVersion(of: name, tx) != nil else { return nil }
            do throws(NodeError) { return item(try definition(of: name, tx)) } catch {
                tx.report(error, while: "listing workflow \(name.shown)")
                return nil
            }
        }
    }

    package mutating func define(
        _ name: Name, _ definition: WorkflowDefinition, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Defined> {
        try Self.check(name: name)
        try tx.check(.define, .task, name)
        let workflow = try Workflow(definition)
        let previous = try Ownership(of: .workflow, name, tx)
        // Workers repeat their definition whenever they connect. That must not make them its owner, who answers approvals.
        if let previous, !previous.allows(tx.caller, for: name), isStored(workflow, as: name, tx),
            (try? authors.caller(previous.author, tx)) != nil
        {
            return .ok(
                Defined(name: name, version: workflow.version, message: "Workflow unchanged"), stamp: previous.definedAt
            )
        }
        try previous?.checkMayChange("workflow \(name.shown)", for: name, tx)
        if previous == nil { try NameReservation.checkMayTake(name, tx) }
        try Mandate(callers: [tx.caller]).check(workflow, tx)
        let (document, version) = (DocumentKind.workflow.name(name), workflow.version)
        let known = tx.documents.fields(of: document, prefix: Self.versions.prefix)
        let current = try? Self.currentVersion(of: name, tx)
        let copies = known.filter { Self.version(storedIn: $0) == version }.sorted { $0.stamp < $1.stamp }
        let isNew = current == nil || copies.isEmpty
        let settledMs = tx.cluster.stability.settledMs
        let unsettled = known.count { $0.stamp.milliseconds >= settledMs }
        guard !copies.isEmpty || unsettled < Self.maximumUnsettledVersions else {
            throw NodeError(
                .limitReached,
                "\(unsettled) versions of workflow \(name.shown) may not have reached all members yet; retry later, "
                    + "or remove members that will not return")
        }
        let isCurrent = current == version
        // Versions are not cryptographic hashes, so a request must not replace the definition of a known one.
        let definition = workflow.definition.json
        if let stored = try? self.workflow(name, version: version, tx).1, !stored.definition.json.means(definition) {
            throw .conflict("another definition of \(name.shown) has the version \(version); change the description")
        }
        let owner = Ownership(replacing: previous, for: name, tx)
        var changes = try Ownership.transfer(.workflow, name, to: owner, fields: [Self.current.name], tx)
        changes.append(owner[Self.current].set(version))
        // Create a deleted workflow again even if its document still exists, because another node may be collecting it.
        if current == nil { changes.append(.create) }
        changes.append(Self.versions[Name("\(version)/\(tx.newID().text)")].set(definition))
        let excess = max(0, known.count - copies.count + 1 - Self.maximumVersions)
        let unused = unusedVersions(among: known, settledMs: settledMs).filter { Self.version(storedIn: $0) != version }
        for field in copies + Array(unused.prefix(min(excess, Self.maximumUnsettledVersions))) {
            changes.append(.unset(field: field.name))
        }
        let stamp = try tx.put(document, changes)
        if !isCurrent || previous?.author != owner.author {
            let data: JSONValue = [
                "name": .name(name), "version": .string(version), "previous_version": .optional(current),
            ]
            tx.audit("workflow.set", data)
        }
        return .with(
            Reply(status: isNew ? 201 : 200, stamp: stamp),
            Defined(
                name: name, version: version,
                message: "Workflow \(isNew ? "created" : isCurrent ? "unchanged" : "reverted")"))
    }

    static func version(storedIn field: DocumentMap.Field) -> String {
        String(field.name.dropping(bytes: 2).prefix { $0 != "/" })
    }

    /// The stored versions that no execution at any member uses or can start to use, oldest first.
    ///
    /// Executions start with the current version of their node. Once a later definition is causally stable, no member
    /// has the earlier one as its current version, and this node has all executions that started with it.
    private func unusedVersions(among known: [DocumentMap.Field], settledMs: UInt64) -> [DocumentMap.Field] {
        // The index is incomplete until the executions have been read.
        guard documents.isIdle, let settled = known.map(\.stamp).filter({ $0.milliseconds < settledMs }).max() else {
            return []
        }
        let used = index.versions
        let unused = known.filter { $0.stamp < settled && !used.contains(Self.version(storedIn: $0)) }
        return unused.sorted { $0.stamp < $1.stamp }
    }

    /// Deletes a workflow's name. Its versions stay for the executions that use them, also those that this node has not
    /// read yet.
    mutating func delete(_ name: Name, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        _ = try workflow(name, tx)
        let owner = try Ownership(of: .workflow, name, tx)
        try owner?.checkMayChange("workflow \(name.shown)", for: name, tx)
        var changes = try Ownership.transfer(.workflow, name, to: nil, fields: [Self.current.name], tx)
        if let owner { changes.append(NameReservation.formerOwner.set(owner.author)) }
        let stamp = try tx.put(DocumentKind.workflow.name(name), changes + [Self.deleted.set(tx.nowMs)])
        tx.audit("workflow.deleted", ["name": .name(name)] as JSONValue)
        return stamp
    }

    /// Removes the versions of a deleted workflow, once all members know of the deletion and no execution uses them.
    private mutating func collect(_ name: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        guard try Self.currentVersion(of: name, tx) == nil, let deletedMs = try Self.deleted.value(of: name, tx) else {
            return .onChange
        }
        let (document, pauseMs) = (DocumentKind.workflow.name(name), UInt64(3_600_000))
        if let untilMs = definitions.keptUntilMs(name, dueMs: deletedMs + pauseMs, keptMs: pauseMs, tx) {
            return NextCheck(atMs: untilMs, isLive: false)
        }
        let used = index.versions
        let versions = tx.documents.fields(of: document, prefix: Self.versions.prefix)
        let isUsed = versions.contains { used.contains(Self.version(storedIn: $0)) }
        // After a restart, the index is incomplete until the executions have been read.
        if !isUsed, documents.isIdle, tx.coordinates(document) {
            if try NameReservation.callers(of: name, tx).isEmpty {
                _ = try? tx.cluster.forgetFinished(document)
            } else if !versions.isEmpty {
                _ = try? tx.put(document, versions.prefix(Self.maximumVersions).map { .unset(field: $0.name) })
            }
        }
        return NextCheck(atMs: tx.nowMs + pauseMs, isLive: false)
    }

    /// Names are segments of topics.
    static func check(name: Name) throws(NodeError) {
        guard (1...128).contains(name.text.utf8.count),
            name.text.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && !".*>/".utf8.contains($0) })
        else { throw .invalid(field: "name", "expected up to 128 characters without spaces, . * > and /") }
    }

    // MARK: - Executions

    /// Starts an execution of a stored workflow or of the given definition, and waits for it.
    package mutating func start(
        _ name: Name, bringing definition: WorkflowDefinition? = nil, _ request: Start, _ tx: inout Transaction
    ) throws(NodeError) -> Response<ExecutionView> {
        try tx.cluster.checkWritable()
        let brought = try definition.map { (definition) throws(NodeError) in try Workflow(definition) }
        // A retry does not depend on the stored workflow, which may have been changed or deleted since.
        if let id = request.id, tx.documents.exists(DocumentKind.execution.name(id)) {
            try tx.check(.use, .task, name)
            guard let known = try find(id, for: tx.caller, tx), known.terms.workflow == name,
                known.terms.input.means(request.input), known.terms.timeoutMs == request.timeoutMs,
                known.terms.labels == request.labels, known.terms.concurrencyKey == request.concurrencyKey,
                known.terms.conversation == request.conversation,
                brought == nil || known.terms.version == brought?.version
            else {
                throw .conflict(
                    "execution \(id.shown) already exists with a different workflow, input, labels, timeout_ms, "
                        + "conversation_id or concurrency_key; choose another id")
            }
            return try wait(for: id, ms: request.waitMs, tx)
        }
        let author = Author(tx.caller, tx)
        let (version, workflow) = if let brought { (brought.version, brought) } else { try self.workflow(name, tx) }
        let isOwn = brought == nil ? false : try !runsAsStored(workflow, named: name, tx)
        let id = request.id ?? Name(tx.newID().text)
        var terms = ExecutionTerms(
            workflow: name, version: version, input: request.input, by: tx.caller.name ?? "", author: author,
            definers: [isOwn ? author : try Self.definer(of: name, tx)], definition: definition?.json,
            timeoutMs: request.timeoutMs, labels: request.labels, concurrencyKey: request.concurrencyKey,
            conversation: request.conversation, trace: request.trace)
        // The response shows the execution, so a caller who could not read it must not start it.
        try tx.check(.use, .task, name)
        try mandate(of: terms, tx).check(workflow, tx)
        if let wait = try inheritStarters(of: request.forTask, into: &terms, &tx) { return wait }
        if let wait = try Response<ExecutionView>.waitToCreate(
            .execution, id: request.id, concurrencyKey: terms.concurrencyKey, &tx)
        {
            return wait
        }
        let stamp = try begin(id, terms, &tx)
        try Self.requestKey(for: id, terms, workflow, &tx)
        return try wait(for: id, ms: request.waitMs, tx).changingHead { $0.stamp = stamp }
    }

    /// Writes a new execution. `fields` are further fields of its document.
    @discardableResult
    mutating func begin(
        _ id: Name, _ terms: ExecutionTerms, fields: [DocumentMap.Change] = [], _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let text = try admit(terms, tx)
        let field = ExecutionField.termsPrefix + terms.key
        let (stamp, incarnation) = try tx.createWork(
            .execution, id, [.set(field: field, value: text)] + fields, for: terms.owner)
        index.reserveStart(of: id, depth: terms.depth, for: terms.account)
        if terms.call == nil { index.reserve(text.count, for: id, of: terms.account) }
        counters.started += 1
        let steps = terms.workflow == Self.unnamed && terms.call == nil ? try? workflow(of: terms, tx) : nil
        Self.publish("started", id, incarnation, terms, steps, [("by", .name(terms.by))], &tx)
        return stamp
    }

    /// Checks the limits for a new execution, and returns its encoded terms.
    mutating func admit(_ terms: ExecutionTerms, _ tx: borrowing Transaction) throws(NodeError) -> [UInt8] {
        do throws(NodeError) { try checkCapacity(toStart: terms, tx) } catch {
            counters.refused += 1
            throw error
        }
        let text = terms.encoded()
        guard Meter.steps(toParse: text.span.bytes) <= Execution.maximumWeight * 9 / 10 else {
            throw NodeError(.tooLarge, "the input has more than 400,000 values; pass it as a blob instead")
        }
        return text
    }

    /// Accounts for a client's value that is about to be written into an execution, or refuses it.
    mutating func reserve(_ value: [UInt8], _ field: String, of execution: Execution, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        if value.count > 1_024 {
            let old = tx.documents.value(of: field, in: DocumentKind.execution.name(execution.id))
            try execution.checkCapacity(for: value, added: -(old.map { Meter.steps(toParse: $0.span.bytes) } ?? 0))
            if let error = refusal(toGrow: execution.id, of: execution.terms.account, tx) { throw error }
        }
        index.reserve(value.count, for: execution.id, of: execution.terms.account)
    }

    /// Publishes that an attempt at a part has ended.
    static func announce(
        _ part: String, by agent: Name, error: String?, _ execution: Execution, _ tx: inout Transaction
    ) {
        publish(
            "step", execution.id, execution.incarnation, execution.terms, execution.workflow,
            [
                ("step", .string(part)), ("agent_id", .name(agent)),
                ("status", error == nil ? "completed" : "failed"), ("reason", .optional(error)),
            ], &tx)
    }

    static func publish(
        _ type: String, _ id: Name, _ incarnation: WorkIncarnation?, _ terms: ExecutionTerms, _ workflow: Workflow?,
        _ fields: [(key: String, value: JSONValue)], approvers: [Name] = [], _ tx: inout Transaction
    ) {
        // A call is a part of its caller's execution, and subscribers must not take its end for the end of that.
        let caller = terms.call.flatMap { _ in ExecutionIndex.ParentLink(terms)?.execution }
        if terms.call != nil, type == "started" || type == "ended" || type == "retried" { return }
        var fields: [(key: String, value: JSONValue)] =
            [("execution_id", .name(id)), ("workflow", .name(terms.workflow))]
            + (caller.map { [("parent_id", .name($0))] } ?? []) + fields
        if case let title = terms.title(workflow), title != terms.workflow { fields.append(("name", .name(title))) }
        if let incarnation { fields.append(incarnation.eventField) }
        do throws(NodeError) {
            try tx.publish(
                topic: "\(Self.executionTopic)\(terms.listedWorkflow).\((caller ?? id).topicSegment)", type,
                source: Name(tx.settings.name),
                correlation: id, subject: terms.isForPostedTask ? terms.workflow : nil,
                readers: EventReaders(terms.owners + approvers), JSONValue.object(fields))
        } catch {
            tx.log(.warning, "execution \(id.shown): cannot publish \(type): \(error.message)")
        }
    }

    /// An execution, if the reader owns it or has the grant `read task` for its workflow.
    ///
    /// - Throws: 403, or an `absent` error. If its details have moved, also a `notReady` error (`MovedDetails.fields`).
    ///   That does not mean that the execution is missing, so use `find` or `findUnlessMoved` instead of `try?`.
    mutating func execution(_ id: Name, for reader: Caller, _ tx: borrowing Transaction) throws(NodeError) -> Execution
    {
        let name = DocumentKind.execution.name(id)
        func checkReader(_ terms: ExecutionTerms) throws(NodeError) {
            guard terms.isReadable(by: reader) else { throw Self.refusal(of: reader, toRead: id, terms) }
        }
        let version = tx.documents.version(of: name)
        if let known = cache.entry(of: id), known.value.version == version {
            try checkReader(known.value.execution.terms)
            return known.value.execution
        }
        if var entry = cache.remove(id), let version,
            let fields = tx.documents.fields(of: name, after: &entry.position),
            !fields.contains(where: { entry.execution.mayChangeStart($0) }),
            case let details = fields.filter({ !MovedDetails.isBookkeeping($0.name) }),
            // A new summary may stand for fields that this node has never had in memory.
            details.count == fields.count || Self.lastSummary(of: id, tx) == nil
        {
            try entry.execution.update(details, tx.meter)
            entry.version = version
            lastUpdate = (id, tx.now)
            cache.insert(entry)
            try checkReader(entry.execution.terms)
            return entry.execution
        }
        var position = DocumentMap.ReadPosition()
        var fields = tx.documents.fields(of: name, after: &position) ?? []
        fields.removeAll { MovedDetails.isBookkeeping($0.name) }
        if let moved = try MovedDetails(of: name, tx) {
            let workflow = try moved.summary(ExecutionSummary.jsonType).profile.workflow
            guard reader.may(.use, .task, workflow) else { throw Self.refusal(toUse: workflow) }
            fields = try moved.fields(tx)
        }
        let ranked = try ExecutionStart.ranked(in: fields, tx.meter)
        guard let version, let created = tx.documents.created(name), let terms = ranked.first?.value else {
            throw Self.unknown(execution: id)
        }
        try checkReader(terms)
        tx.meter.charge(steps: Self.stepsPerRead)
        var starts: [ExecutionStart] = []
        for start in ranked {
            let definition: Workflow
            do throws(NodeError) { definition = try workflow(of: start.value, tx) } catch {
                missingDefinitions[id] = start.value.workflow
                throw error
            }
            starts.append(ExecutionStart(key: start.key, terms: start.value, workflow: definition))
        }
        let execution = try Execution(id, starts: starts, created: created, fields, tx.meter)
        cache.insert(ExecutionCache.Entry(execution: execution, version: version, position: position))
        return execution
    }

    static func unknown(execution id: Name) -> NodeError {
        .notFound(
            "unknown execution \(id.shown); if it was started at another node, send the Hypha-Clock of that response")
    }

    mutating func wish(
        _ id: Name, _ state: Execution.Status, _ tx: inout Transaction
    ) throws(NodeError) -> Response<ExecutionView> {
        let known = try execution(id, for: tx.caller, tx)
        try Self.checkMayControl(known, tx)
        guard known.end == nil else { throw .conflict("execution \(id.shown) is \(known.status.rawValue)") }
        // This node has one field for its requests, so a later one would replace the cancellation.
        guard known.cancellation == nil else {
            guard state == .cancelled else {
                throw .conflict("execution \(id.shown) is being undone, and cannot be paused or resumed")
            }
            return .ok(view(of: known, tx))
        }
        var wish = ExecutionWish(
            state: state, by: tx.caller.name ?? Name(tx.settings.name), incarnation: known.incarnation)
        if !state.isFinal {
            wish.pause = try (known.latestWish?.pause ?? .off)
                .changed(toPaused: state == .paused, "execution \(id.shown)", for: known.terms.workflow, tx)
        }
        let stamp = try ExecutionField.wish.put(wish.encoded(), of: id, &tx)
        return .ok(try view(of: id, for: tx.caller, tx), stamp: stamp)
    }

    mutating func answer(_ answer: Answer, _ tx: inout Transaction) throws(NodeError) -> Response<ExecutionView> {
        let (id, step) = (answer.id, answer.step)
        let known = try execution(id, for: .node, tx)
        try tx.check([.use(.task, known.terms.workflow), .work(known.terms.workflow)])
        guard let part = known.part(step), case .approval(_, let approvers, _, _) = known.work(part) else {
            throw .notFound("execution \(id.shown) has no approval step \(step.shown)")
        }
        let agent = try tx.caller.agent(or: answer.agent, "agent_id") ?? tx.caller.name ?? ""
        // A caller counts as an approver only if it may act as that agent. A tenant chooses the names of its
        // principals, and could choose an approver's.
        guard Access.principal(of: tx.caller, tx) == nil else {
            throw NodeError(
                .forbidden, "a token of a tenant's identity service cannot approve; use one from an operator")
        }
        try Self.check(
            tx.caller, as: tx.caller.may(.act, .agent, agent) ? agent : "", mayApprove: approvers, known.terms)
        let question = known.questions[part.name]
        if let given = answer.questionDigest, given != question?.text { throw .questionChanged("step \(step.shown)") }
        let value: JSONValue = ["approved": .bool(answer.isApproved), "by": .name(agent), "data": answer.data]
        if let said = known.result(part.name)?.value {
            guard said["approved"] == value["approved"] else {
                let by = said["by"]?.string.map { $0.isEmpty ? "an operator" : $0.shown } ?? "the timeout"
                throw .conflict("\(by) has already given a different answer")
            }
        } else {
            guard known.openParts[step] != nil else {
                throw .conflict("execution \(id.shown) is not waiting for an answer in step \(step.shown)")
            }
            // An earlier execution with this id may have asked something else.
            let isAmbiguous = known.incarnation != nil || known.hasAskedAnother(in: part.name)
            if answer.questionDigest == nil, question != nil, isAmbiguous {
                throw .questionUnnamed("step \(step.shown)")
            }
            let cluster = ClusterView(&tx, decides: false, isStrict: false)
            try cluster.checkDeadline(known.deadlineMs, of: "execution \(id.shown)")
            try cluster.checkDeadline(known.waitDeadlineMs(step), of: "step \(step.shown)")
            let token = known.decision(step)?.token ?? FencingToken.next(after: nil, by: tx.cluster.me)
            let result = PartResult(
                token: token, agent: agent, value: value, basis: known.basis(part), round: known.rounds.current,
                question: question
            ).stored
            try reserve(result, ExecutionField.result.own(step, tx), of: known, tx)
            try ExecutionField.result.put(result, part: step, of: id, &tx)
            Self.announce(step, by: agent, error: nil, known, &tx)
        }
        return .ok(try view(of: id, for: tx.caller, tx))
    }

    package mutating func list(_ query: ExecutionQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<
        [ExecutionView]
    > {
        let children = query.parent.map { id in [index.children[id], index.calls[id]].flatMap { ($0 ?? [:]).keys } }
        var page = query.page
        if let untilMs = query.untilMs, let first = index.stamp(afterStartsThrough: untilMs) {
            page.cursor = min(first, page.cursor ?? first)
        }
        return try response(for: page, among: children, tx) { id, entry in
            (entry.parent?.call == nil || query.parent != nil || query.agent != nil) && query.matches(id, entry, tx)
                && entry.isReadable(by: tx.caller)
        } element: { service, id in
            do throws(NodeError) {
                guard let found = try service.find(id, for: tx.caller, tx), query.agent.map(found.involves) ?? true
                else { return nil }
                return service.view(of: found, tx, isShort: true)
            } catch {
                guard error != .blobIsSlow else { throw error }
                return service.index.all[id].map { ExecutionView(id, $0, withoutDetails: error) }
            }
        }
    }

    static func end(of execution: Name) -> WaitKey { .condition("ended", execution) }

    /// Responds with an execution once it has ended, or after `ms`.
    mutating func wait(for id: Name, ms: Int, _ tx: borrowing Transaction) throws(NodeError) -> Response<ExecutionView>
    {
        let (known, share) = try execution(id, involving: tx.caller, tx)
        let view = view(of: known, only: share, tx)
        let head = Reply(status: known.end == nil ? 202 : 200, stamp: tx.call.startedAt == tx.now ? known.created : nil)
        guard known.end == nil, ms > 0 else { return .with(head, view) }
        return .wait(for: Self.end(of: id), ms: ms, isLongPoll: true, else: .with(head, view)) {
            (service: inout Self, tx) in try service.wait(for: id, ms: ms, tx)
        }
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds {
        listeners.isEmpty && requesters.isEmpty && expiredWaits.isEmpty ? [] : .bus
    }

    package static let interests = Interests(
        documents: [.workflow, .execution, .task, .permit, .quarantine, .access, .restore],
        occurrences: [.history, .blobs])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        successors.note(change)
        awaited.note(change)
        if authors.note(change) { recheckRights() }
        switch change {
        case .everything:
            (index, expiredWaits, ownerTokens) = (ExecutionIndex(), ExpiredWaits(), [:])
            (parsed, missingDefinitions) = (ParsedWorkflows(), [:])
            archivedWaits.restart()
            (cache, agendas) = (ExecutionCache(), [:])
            (callerReviews, heldEvents) = ([:], HeldEvents())
        case .event(let event):
            func name(at range: Range<Int>) -> Name? {
                tx.events.read(at: event.position, for: .node) { Name(canonical: $0.extracting(range)) }
            }
            guard let topic = name(at: event.view.address) else { break }

            if !expiredWaits.isEmpty {
                let atMs = tx.wallMs(of: tx.events.stamp(at: event.position))
                for key in expiredWaits.executions(on: topic, atMs: atMs) { documents.recheck(key) }
            }
            for key in listeners.executions(on: topic) {
                agendas[key]?.isStale = true
                documents.recheck(key)
            }
            // An answer names its task, followed by the number of the attempt.
            if topic == Self.answerTopic, let (id, rest) = name(at: event.view.correlation)?.executionAndPart,
                requesters.contains(id)
            {
                changedSteps.tasks.append("\(id):\(rest.prefix { $0 != ":" })")
            }
        case .document(.workflow, let name):
            if !tx.documents.exists(DocumentKind.workflow.name(name)) { parsed.remove(name) }
            for key in missingDefinitions.filter({ $0.value == name }).keys.sorted() {
                missingDefinitions[key] = nil
                documents.recheck(key)
                awaited.note(.document(.execution, key: key))
            }
        // The execution is read again anyway, or it was deleted.
        case .document(.execution, let key): if !missingDefinitions.isEmpty { missingDefinitions[key] = nil }
        case .document(.task, let task): reviewCaller(posted: task)
        case .document(.permit, let id): followPermit(id)
        case .document(.quarantine, _): cache.widenChanges()
        case .document(.restore, _): recheckRestoredWork(tx)
        case .document: break
        }
    }

    /// Paused work is not among the live documents.
    private mutating func recheckRestoredWork(_ tx: borrowing Transaction) {
        guard RestorePause(tx).hasEnded else { return }
        cache.widenChanges()
        for id in index.all.newest(.max, before: nil, where: { !$1.status.isFinal }) { documents.recheck(id) }
        for name in tx.keys(of: .schedule) { schedules.recheck(name) }
    }

    private mutating func recheckRights() {
        cache.widenChanges()
        archivedWaits.restart()
        documents.recheckLive()
        schedules.recheckLive()
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        mover.note(occurrence)
        if authors.note(occurrence, tx) { recheckRights() }
        switch occurrence {
        // The report after a partition needs all parts.
        case .membersChanged: cache.widenChanges()
        case .clockCorrected: schedules.resetTimers()
        case .historyCopied, .peerArchivesChanged: for key in archivedWaits.restart() { recheckWaits(of: key) }
        case .archiveSearched(let page, let ticket):
            if let key = archivedWaits.receive(page, ticket: ticket, now: tx.now) { recheckWaits(of: key) }
        default: break
        }
    }

    package static let background: [BackgroundWork<Self>] = [
        .serve(wake: { $0.archivedWaits.wake }) { service, tx in
            // `callerReconciler` queues children without a write, so on an idle node no other pass would follow.
            if !service.documents.isIdle { executionReconciler.run(&service, &tx) }
            service.archivedWaits.advance(&tx)
        },
        .record { service, tx in if tx.cluster.restoredWork != nil { service.pauseRestoredWork(&tx) } },
        DetailMover.work(mover: { $1(&$0.mover) }) { service, key, tx in try service.summary(toMove: key, tx)?.json },
        .index(wake: { $0.nextSweep }) { $0.sweep($1) },
    ]

    // MARK: - Metrics

    package func measure(into out: inout MetricsWriter) {
        out.family("executions", .gauge, "Known workflow executions, by status.")
        for status in Execution.Status.allCases { out.sample(["status": status.rawValue], index.all.count(of: status)) }
        out.gauge("executions_bytes", "Memory used by executions.", index.bytes)
        out.gauge("schedules", "Schedules whose next run this node is waiting for.", schedules.timedCount)

        out.counter("executions_started_total", "Executions accepted by this node.", counters.started)
        out.counter("executions_ended_total", "Executions whose end this node decided.", counters.ended)
        out.counter("executions_failed_total", "Executions whose failure this node decided.", counters.failed)
        out.counter("executions_paused_total", "Pauses on a bug that this node decided.", counters.paused)
        out.gauge(
            "executions_idle_since_seconds",
            "The Unix time since which the most idle running execution has not changed; 0 if none runs.",
            Int((index.idleSinceMs.values.min() ?? 0) / 1_000))
        out.counter("executions_refused_total", "Executions refused at the limit.", counters.refused)
    }
}
