import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// The executions that this node knows: their index, the cache of their states, and the queue of those to check.
///
/// All other parts of `Workflows` read executions through it.
package struct Executions: ~Copyable, Sendable {
    var documents = ReconcileQueue(.execution, timerOrder: .betweenRounds)

    var board = ServiceReference<TaskBoard>()

    var index = ExecutionIndex()

    /// The moved executions whose details have to be checked, because the ending of a child has changed.
    var underReview: Set<Name> = []

    var authors = Authors()

    /// The executions that could not be read without their definition, each with the name of its workflow. A damaged
    /// disk may have lost that version. Defining it again restores it, so a change of the workflow counts as a change
    /// of these executions.
    var missingDefinitions: [Name: Name] = [:]

    var cache = ExecutionCache()

    /// The execution that was last updated in the cache, for `checkInvariants`.
    private(set) var lastUpdate: (id: Name, at: Instant)?

    var counters = (started: 0, ended: 0, failed: 0, refused: 0, paused: 0)

    /// For the large executions that this node coordinates.
    var agendas: [Name: Agenda] = [:]

    var changedSteps = ChangedSteps()

    package var definitions = Definitions()

    package static let executionTopic = "hypha.executions."

    package static let logTopic = LogLine.topic

    /// The work of reading an execution that is not cached, in steps of the `Meter`, besides parsing its fields.
    private static let stepsPerRead = 600

    static let maximumDepth = 16

    static let maximumDescendants = 25_000

    /// A page ends after this many executions, including related ones. Finding and rendering one takes about 30 µs, which
    /// the meter does not count. An `OffsetWindow` needs up to this many.
    private static let maximumPerPage = 12_000

    /// The topics for request events and for the agents' responses.
    static let requestTopic: Name = "action-requests"

    static let answerTopic: Name = "action-results"

    /// A posted task, which may have called executions; nil for an unknown one. Throws like `MovedDetails.fields`.
    func posted(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState? {
        try board.entry.unobserved.posted.state(of: task, tx)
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
            do throws(NodeError) { definition = try definitions.workflow(of: start.value, tx) } catch {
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

    static func end(of execution: Name) -> WaitKey { .condition("ended", execution) }

    /// Takes constant time, however large a running execution is.
    static func summary(ifMoved id: Name, _ tx: borrowing Transaction) -> ExecutionSummary? {
        tx.documents.fieldCount(of: DocumentKind.execution.name(id)) == 1 ? lastSummary(of: id, tx) : nil
    }

    /// The summary from an execution's last move, which later writes may have made stale. It is nil if it is unreadable;
    /// `execution` reports that.
    static func lastSummary(of id: Name, _ tx: borrowing Transaction) -> ExecutionSummary? {
        try? MovedDetails(of: DocumentKind.execution.name(id), tx)?.summary(ExecutionSummary.jsonType)
    }

    /// Nil if an execution is missing, unreadable or hidden from the reader.
    ///
    /// - Throws: A `notReady` error if it exists, but its details are not at hand.
    mutating func find(_ id: Name, for reader: Caller, _ tx: borrowing Transaction) throws(NodeError) -> Execution? {
        do throws(NodeError) { return try execution(id, for: reader, tx) } catch {
            switch error.category {
            case .absent, .other: return nil
            case .notReady: throw error
            }
        }
    }

    /// Like `find`, for callers to whom a finished execution is as good as none. It does not read a moved one.
    mutating func findUnlessMoved(_ id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Execution? {
        WorkID.execution(id).isMoved(tx) ? nil : try find(id, for: .node, tx)
    }

    /// Whether the index has an execution as finished.
    package func hasEnded(_ id: Name) -> Bool { index.all[id]?.status.isFinal == true }

    /// Builds a page of executions, newest first. Their details are read from the disk together, and the page ends early
    /// if they do not all fit into memory.
    ///
    /// - Parameter related: For an execution, the others whose details `element` reads.
    mutating func response<Element>(
        for page: Page<HybridTimestamp>, among keys: [Name]? = nil, _ tx: borrowing Transaction,
        where isWanted: (Name, ExecutionIndex.Entry) -> Bool,
        related: (borrowing Self, Name) -> [Name] = { _, _ in [] },
        element: (inout Self, Name) throws -> Element?
    ) throws(NodeError) -> Response<[Element]> {
        var page = page
        page.limit = min(page.limit, Self.maximumPerPage)
        let all = index.all
        let ids =
            keys.map { all.newest(page.lookahead, among: $0, before: page.cursor, where: isWanted) }
            ?? all.newest(page.lookahead, before: page.cursor, where: isWanted)
        var (needed, count) = ([(item: Int, id: Name)](), 0)
        while count < ids.count, needed.count <= Self.maximumPerPage {
            for id in [ids[count]] + related(self, ids[count]) { needed.append((count, id)) }
            count += 1
        }
        let ready = try tx.prefetchDetails(of: needed.map { DocumentKind.execution.name($0.id) })
        if ready < needed.count { count = max(1, needed[ready].item) }
        return try page.response(
            of: Array(ids.prefix(count)), tx.meter, stoppedAt: count < ids.count ? all[ids[count - 1]]?.created : nil,
            position: { all[$0]?.created }, element: { try element(&self, $0) })
    }

    /// Notifies a parent that a child has changed. For a moved parent, only a new ending of a step's child matters.
    mutating func wake(_ parent: ExecutionIndex.ParentLink, hasNewEnding: Bool, _ tx: borrowing Transaction) {
        if WorkID.execution(parent.id).isMoved(tx) {
            guard hasNewEnding, parent.call == nil else { return }
            underReview.insert(parent.id)
        }
        guard parent.call == nil else { return changedSteps.tasks.append(parent.task) }
        agendas[parent.id]?.noteChild(of: parent.part)
        documents.recheck(parent.id)
    }

    /// The id of the execution that does a part. Both sides of a partition start the same one if they have the same
    /// basis.
    static func child(for part: Execution.Part, _ execution: Execution) -> Name {
        id(of: "\(execution.id)/\(part.name)/\(execution.basis(part).text)")
    }

    /// An execution that the reader owns or takes part in. `share` is nil if it may see everything.
    ///
    /// - Throws: Like `execution(_:for:_:)`.
    mutating func execution(_ id: Name, involving reader: Caller, _ tx: borrowing Transaction) throws(NodeError) -> (
        execution: Execution, share: ExecutionShare?
    ) {
        let found = try execution(id, for: .node, tx)
        guard !found.terms.isReadable(by: reader) else { return (found, nil) }
        tx.meter.charge(steps: 4 * found.tasks.count)
        let share = Executions.share(of: reader, found)
        guard reader.may(.use, .task, found.terms.workflow), !share.own.isEmpty else {
            throw Self.refusal(of: reader, toRead: id, found.terms)
        }
        return (found, share)
    }

    static func refusal(of reader: Caller, toRead id: Name, _ terms: ExecutionTerms) -> NodeError {
        guard reader.may(.use, .task, terms.workflow) else { return refusal(toUse: terms.workflow) }
        return .foreign("execution \(id.shown)", of: terms.starter, named: terms.workflow)
    }

    static func refusal(toUse workflow: Name) -> NodeError {
        .forbidden(
            "this needs the grant `use task \(workflow.shown)`, or `read task \(workflow.shown)` for the work of others"
        )
    }

    /// A UUID derived from a name, the same at every node.
    package static func id(of name: Name) -> Name {
        let bytes = name.bytes
        return Name(UUID(computed: XXH64.hash(bytes.span.bytes), XXH64.hash(bytes.span.bytes, seed: 1)).text)
    }

    /// The pause before another check of a finished execution that waits for its blob or its parent.
    static let finishedRetryMs: UInt64 = 60_000

    /// For `Change.everything`, after which all executions are read again.
    mutating func forgetAll() {
        (index, cache, agendas, missingDefinitions) = (ExecutionIndex(), ExecutionCache(), [:], [:])
        definitions.forgetAll()
    }
}
