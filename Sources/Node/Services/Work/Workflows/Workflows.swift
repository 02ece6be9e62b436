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
        reconciler(ofOwned: .workflow, queue: { $1(&$0.executions.definitions.checks) }) { (service, name, _, tx) in
            try WorkflowVersions.collect(name, &service.executions, &tx)
        },
        reconciler(ofOwned: .schedule, queue: { $1(&$0.schedules.plans) }) {
            try $0.schedules.checkSchedule($1, $2, &$0.executions, &$3)
        },
        Reconciler<Self>(
            queue: { $1(&$0.schedules.histories) }, decide: { try $0.schedules.checkHistory($1, &$0.executions, &$3) }),
        executionReconciler, callerReconciler,
    ]

    private static let executionReconciler = Reconciler<Self>(
        queue: { $1(&$0.executions.documents) }, feedsLists: true, index: { try $0.load($1, $2) },
        decide: { try $0.decide($1, $2, &$3) })

    package static let declarations = Declarations(
        reportedFields: [.execution: .only([ExecutionField.termsPrefix]), .workflow: .only(["current", "current/"])],
        reports: [
            Report(Executions.executionTopic, on: .task, .nextSegment),
            Report(Executions.logTopic, on: .task, .nextSegment),
            Report(Spending.topic, on: .task),
        ], limits: Executions.limits, workKinds: [.execution], movingKinds: [.execution], managementKinds: [.restore])

    var mover = DetailMover(.execution)
    /// When to look for moved executions whose retention ends soon.
    var nextSweep: Instant?

    /// The tokens of the owners of workflows and schedules, by document.
    var ownerTokens: [String: [Name]] = [:]
    /// The executions that have changed during a partition, until their conflicts are reported.
    var unreported: Set<Name> = []
    /// When to report the overruled endings of executions, in milliseconds since the Unix epoch.
    var dueReports: [Name: UInt64] = [:]
    package var executions = Executions()
    package var waits = Waits()
    var reviews = CallerReviews()
    var schedules = Schedules()

    package init() {}

    package static func configure(_ services: ServiceDirectory) {
        let workflows = services[Self.self]
        workflows.service.executions.board = ServiceReference(services)
        services[Access.self].service.tokensInUse.append { workflows.service.tokensInUse }
    }

    /// Nil until all documents have been read.
    private var tokensInUse: Set<Name>? {
        guard executions.documents.isIdle, executions.definitions.checks.isIdle, schedules.plans.isIdle else {
            return nil
        }
        return Set(executions.index.byToken.keys).union(ownerTokens.values.joined())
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
            guard let known = try executions.find(id, for: tx.caller, tx), known.terms.workflow == name,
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
        let (version, workflow) =
            if let brought { (brought.version, brought) } else { try self.executions.definitions.workflow(name, tx) }
        let isOwn = brought == nil ? false : try !executions.definitions.runsAsStored(workflow, named: name, tx)
        let id = request.id ?? Name(tx.newID().text)
        var terms = ExecutionTerms(
            workflow: name, version: version, input: request.input, by: tx.caller.name ?? "", author: author,
            definers: [isOwn ? author : try Definitions.definer(of: name, tx)], definition: definition?.json,
            timeoutMs: request.timeoutMs, labels: request.labels, concurrencyKey: request.concurrencyKey,
            conversation: request.conversation, trace: request.trace)
        // The response shows the execution, so a caller who could not read it must not start it.
        try tx.check(.use, .task, name)
        try executions.mandate(of: terms, tx).check(workflow, tx)
        if let wait = try ExecutionStarters.inheritStarters(of: request.forTask, into: &terms, &executions, &tx) {
            return wait
        }
        if let wait = try Response<ExecutionView>.waitToCreate(
            .execution, id: request.id, concurrencyKey: terms.concurrencyKey, &tx)
        {
            return wait
        }
        let stamp = try executions.begin(id, terms, &tx)
        try Executions.requestKey(for: id, terms, workflow, &tx)
        return try wait(for: id, ms: request.waitMs, tx).changingHead { $0.stamp = stamp }
    }

    package mutating func list(_ query: ExecutionQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<
        [ExecutionView]
    > {
        let children = query.parent.map { id in
            [executions.index.children[id], executions.index.calls[id]].flatMap { ($0 ?? [:]).keys }
        }
        var page = query.page
        if let untilMs = query.untilMs, let first = executions.index.stamp(afterStartsThrough: untilMs) {
            page.cursor = min(first, page.cursor ?? first)
        }
        return try executions.response(for: page, among: children, tx) { id, entry in
            (entry.parent?.call == nil || query.parent != nil || query.agent != nil) && query.matches(id, entry, tx)
                && entry.isReadable(by: tx.caller)
        } element: { executions, id in
            do throws(NodeError) {
                guard let found = try executions.find(id, for: tx.caller, tx), query.agent.map(found.involves) ?? true
                else { return nil }
                return ExecutionViews.view(of: found, executions, tx, isShort: true)
            } catch {
                guard error != .blobIsSlow else { throw error }
                return executions.index.all[id].map { ExecutionView(id, $0, withoutDetails: error) }
            }
        }
    }

    /// Responds with an execution once it has ended, or after `ms`.
    mutating func wait(for id: Name, ms: Int, _ tx: borrowing Transaction) throws(NodeError) -> Response<ExecutionView>
    {
        let (known, share) = try executions.execution(id, involving: tx.caller, tx)
        let view = ExecutionViews.view(of: known, only: share, executions, tx)
        let head = Reply(status: known.end == nil ? 202 : 200, stamp: tx.call.startedAt == tx.now ? known.created : nil)
        guard known.end == nil, ms > 0 else { return .with(head, view) }
        return .wait(for: Executions.end(of: id), ms: ms, isLongPoll: true, else: .with(head, view)) {
            (service: inout Self, tx) in try service.wait(for: id, ms: ms, tx)
        }
    }

    /// See `Steps.response`. `Tasks` reaches this service through a reference, which lends only one part at a time.
    mutating func response(to task: Name, attempt: TaskAttempt, _ tx: borrowing Transaction) -> DispatchResponse? {
        Steps.response(to: task, attempt: attempt, &waits, &executions, tx)
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds {
        waits.followsEvents ? .bus : []
    }

    package static let interests = Interests(
        documents: [.workflow, .execution, .task, .permit, .quarantine, .access, .restore],
        occurrences: [.history, .blobs])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        schedules.note(change)
        waits.note(change)
        if executions.authors.note(change) { recheckRights() }
        switch change {
        case .everything:
            ownerTokens = [:]
            executions.forgetAll()
            waits.forgetAll()
            reviews.forgetAll()
        case .event(let event): waits.wakeListeners(for: event, &executions, tx)
        case .document(.workflow, let name):
            executions.definitions.noteChange(of: name, tx)
            for key in executions.missingDefinitions.filter({ $0.value == name }).keys.sorted() {
                executions.missingDefinitions[key] = nil
                executions.documents.recheck(key)
                waits.reread(key)
            }
        // The execution is read again anyway, or it was deleted.
        case .document(.execution, let key):
            if !executions.missingDefinitions.isEmpty { executions.missingDefinitions[key] = nil }
        case .document(.task, let task): reviews.reviewCaller(posted: task, executions)
        case .document(.permit, let id): ExecutionKeys.followPermit(id, &executions)
        case .document(.quarantine, _): executions.cache.widenChanges()
        case .document(.restore, _): recheckRestoredWork(tx)
        case .document: break
        }
    }

    /// Paused work is not among the live documents.
    private mutating func recheckRestoredWork(_ tx: borrowing Transaction) {
        guard RestorePause(tx).hasEnded else { return }
        executions.cache.widenChanges()
        for id in executions.index.all.newest(.max, before: nil, where: { !$1.status.isFinal }) {
            executions.documents.recheck(id)
        }
        for name in tx.keys(of: .schedule) { schedules.plans.recheck(name) }
    }

    private mutating func recheckRights() {
        executions.cache.widenChanges()
        waits.archivedWaits.restart()
        executions.documents.recheckLive()
        schedules.plans.recheckLive()
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        mover.note(occurrence)
        if executions.authors.note(occurrence, tx) { recheckRights() }
        switch occurrence {
        // The report after a partition needs all parts.
        case .membersChanged: executions.cache.widenChanges()
        case .clockCorrected: schedules.plans.resetTimers()
        default: waits.notice(occurrence, &executions, tx)
        }
    }

    package static let background: [BackgroundWork<Self>] = [
        .serve(wake: { $0.waits.archivedWaits.wake }) { service, tx in
            // `callerReconciler` queues children without a write, so on an idle node no other pass would follow.
            if !service.executions.documents.isIdle { executionReconciler.run(&service, &tx) }
            service.waits.archivedWaits.advance(&tx)
        },
        .record { service, tx in if tx.cluster.restoredWork != nil { service.pauseRestoredWork(&tx) } },
        DetailMover.work(mover: { $1(&$0.mover) }) { service, key, tx in try service.summary(toMove: key, tx)?.json },
        .index(wake: { $0.nextSweep }) { $0.sweep($1) },
    ]

    // MARK: - Metrics

    package func measure(into out: inout MetricsWriter) {
        out.family("executions", .gauge, "Known workflow executions, by status.")
        for status in Execution.Status.allCases {
            out.sample(["status": status.rawValue], executions.index.all.count(of: status))
        }
        out.gauge("executions_bytes", "Memory used by executions.", executions.index.bytes)
        out.gauge("schedules", "Schedules whose next run this node is waiting for.", schedules.plans.timedCount)

        out.counter("executions_started_total", "Executions accepted by this node.", executions.counters.started)
        out.counter("executions_ended_total", "Executions whose end this node decided.", executions.counters.ended)
        out.counter(
            "executions_failed_total", "Executions whose failure this node decided.", executions.counters.failed)
        out.counter("executions_paused_total", "Pauses on a bug that this node decided.", executions.counters.paused)
        out.gauge(
            "executions_idle_since_seconds",
            "The Unix time since which the most idle running execution has not changed; 0 if none runs.",
            Int((executions.index.idleSinceMs.values.min() ?? 0) / 1_000))
        out.counter("executions_refused_total", "Executions refused at the limit.", executions.counters.refused)
    }

    package func levels(_ settings: NodeSettings) -> [Level] {
        [
            Executions.runningLimit.level(used: executions.index.runningCount, settings),
            Level(
                name: Executions.memoryName, used: executions.index.runningBytes.total,
                limit: Executions.memoryLimit(settings),
                remedy: "\(Executions.remedy), or start the nodes with a larger --documents-bytes"),
            Level(
                name: Executions.finishedName, used: executions.index.endedBytes.total,
                limit: Executions.memoryLimit(settings),
                remedy: Executions.finishedRemedy),
        ]
    }
}

extension Transaction {
    /// The owners of the execution that has a step with this id or correlation id; nil if none is retained.
    package func owners(ofStep id: Name) -> [Name]? {
        guard let execution = id.executionAndPart?.execution else { return nil }
        return reading(Workflows.self) { $0.executions.index.all[execution]?.owners }
    }
}
