import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The claims and inputs that this node sends to its agents, over WebSockets and long polls.
struct Deliveries: ~Copyable, Sendable {
    private(set) var polls: [SessionID: Poll] = [:]

    private var pollsByRequest: [RequestID: [SessionID]] = [:]

    /// The session id of the latest long poll.
    private var lastPoll: SessionID?

    private var sent: [Name: Delivery] = [:]

    /// The tasks whose workers at this node may not know their latest state.
    private var undelivered: Set<Name> = []

    /// The positions of input events that were not sent to their agents yet.
    private var inputs: [Int] = []

    /// The task of each running `InputSearch`, by its ticket, and the results that were not used yet.
    private var inputSearches: [Int: Name] = [:]

    private var searchedInputs: [(ticket: Int, task: Name, page: ArchivePage?)] = []

    var hasInputs: Bool { !inputs.isEmpty || !searchedInputs.isEmpty }

    /// A request that waits for work.
    struct Poll: Sendable {
        let request: RequestID, agent: Name
        var due: Instant
        var isExtended = false
        var tasks: [Assignment] = []
    }

    private static let readyPausesMs: ClosedRange<UInt64> = 50...10_000

    struct WorkRequest: JSONRecord {
        var agent: Name?
        var most = 1, waitMs = 0
        var code = WorkerVersion.Announcement()

        static let fields: [JSONField<Self>] = [
            .agent(\.agent), .field("max", \.most, .integer(1...1_000), "The maximum number of tasks."),
            .waitMs(\.waitMs), .inline(\.code),
        ]
    }

    struct Capacity: JSONRecord {
        var most = 1
        var instance: WorkerInstance?
        var code = WorkerVersion.Announcement()

        static let fields: [JSONField<Self>] = [
            .field("max", \.most, .integer(0...Presence.maximumLimit)), .inline(\.code),
            .ifSet(
                "instance", \.instance, WorkerInstance.type,
                "A random id of the worker's process, the same on each of its connections. After a disconnection, "
                    + "its tasks wait 10 seconds for it before another process of the agent gets them."),
        ]
    }

    /// The session of a command, and its agent.
    static func worker(_ tx: borrowing Transaction) throws(NodeError) -> (session: SessionID, agent: Name) {
        guard let session = tx.call.session, let agent = tx.clients.sessions[session]?.agent else {
            throw .invalid(
                "identify the agent first: {\"type\":\"identify\",\"agent_id\":\"NAME\"}, or connect with ?agent=NAME")
        }
        return (session, agent)
    }

    /// Checks that the caller may wait for work as this agent. Returns the tasks that it may be given; nil for all.
    private static func admit(_ agent: Name, _ tx: borrowing Transaction) throws(NodeError) -> WorkScope? {
        if tx.agents.isGateway(agent) { try tx.agents.checkMayBeGateway() }
        guard let scope = tx.agents.workScope(of: tx.caller) else { return nil }
        guard scope.encoded.count <= WorkScope.maximumBytes else {
            throw NodeError(
                .tooLarge,
                "a worker's `work` grants may have \(WorkScope.maximumBytes) bytes; use a token with fewer")
        }
        return scope
    }

    func work(_ capacity: Capacity, _ registry: inout TaskRegistry, _ tx: inout Transaction) throws -> Response<
        NoContent
    > {
        let (session, agent) = try Self.worker(tx)
        let scope = try Self.admit(agent, tx)
        var instance = capacity.instance
        if let earlier = tx.clients.presence.mine[session]?.work {
            guard instance == nil || instance == earlier.instance else {
                throw NodeError.invalid(
                    field: "instance", "differs from the first work command of this connection; open a new connection")
            }
            instance = earlier.instance
            if let version = capacity.code.name, version != tx.clients.presence.mine[session]?.version?.name {
                throw NodeError.invalid(
                    field: "version", "differs from the first work command of this connection; open a new connection")
            }
        } else if tx.clients.presence.mine[session]?.groups.count ?? 0 > Presence.maximumGroups - 2 {
            // A worker joins up to two presence groups, and peers refuse a session with too many.
            throw NodeError.invalid("this connection consumes too many groups to take work too; use another connection")
        } else if let version = capacity.code.version(at: tx.nowMs) {
            tx.clients.presence.join(session, version.group, limit: 0)
        }
        if let scope { tx.clients.presence.restrictWork(of: session, to: scope) }
        // With 0, the session stays in the group, so that it keeps the tasks that it has.
        tx.clients.presence.join(session, instance?.group ?? Workers.group, limit: capacity.most)
        registry.board.workers.notePresenceChanged()
        return .noContent()
    }

    /// Registers a request as a worker.
    mutating func openPoll(_ claim: WorkRequest, _ registry: inout TaskRegistry, _ tx: inout Transaction) throws
        -> SessionID
    {
        let (agent, nowMs) = (try tx.agent(or: claim.agent), tx.nowMs)
        let scope = try Self.admit(agent, tx)
        guard let request = tx.call.request, tx.call.canWait else {
            throw NodeError.unavailable("too many requests are waiting at this node; retry later or at another node")
        }
        let session = SessionID.poll(after: lastPoll, &tx)
        lastPoll = session
        pollsByRequest[request, default: []].append(session)
        polls[session] = Deliveries.Poll(
            request: request, agent: agent, due: tx.now.advanced(milliseconds: UInt64(max(claim.waitMs, 20))))
        tx.clients.presence.open(session, agent: agent, isStream: true, nowMs: nowMs)
        if let scope { tx.clients.presence.restrictWork(of: session, to: scope) }
        if let version = claim.code.version(at: nowMs) { tx.clients.presence.join(session, version.group, limit: 0) }
        tx.clients.presence.join(session, Workers.group, limit: claim.most)
        registry.board.workers.notePresenceChanged()
        return session
    }

    static func work(for poll: SessionID) -> WaitKey { .condition("work", "\(poll.rawValue)") }

    /// Returns the tasks that were assigned to the poll.
    mutating func closePoll(_ session: SessionID, _ registry: inout TaskRegistry, _ tx: inout Transaction)
        -> [Assignment]
    {
        guard let poll = polls.removeValue(forKey: session) else { return [] }
        pollsByRequest[poll.request]?.removeAll { $0 == session }
        if pollsByRequest[poll.request]?.isEmpty == true { pollsByRequest[poll.request] = nil }
        let now = tx.now
        tx.clients.presence.close(session, now: now)
        registry.board.workers.notePresenceChanged()
        return poll.tasks
    }

    /// Closes a poll that gets no response. Its tasks are returned to their coordinators.
    mutating func dropPoll(_ session: SessionID, _ registry: inout TaskRegistry, _ tx: inout Transaction) {
        for assignment in closePoll(session, &registry, &tx) where sent[assignment.state.id]?.session == session {
            sent[assignment.state.id] = nil
            registry.documents.recheck(assignment.state.id)
        }
    }

    /// Sends a task to its agent if that is connected to this node, and tells an earlier agent to stop. `state` is nil
    /// for a task that no longer exists.
    mutating func deliver(_ task: Name, _ state: TaskState?, _ registry: inout TaskRegistry, _ tx: inout Transaction) {
        defer { if let cancellation = state?.cancellation { send(cancellation, of: task, &tx) } }
        let claim = state?.active.flatMap { $0.seat?.node == tx.cluster.me ? $0 : nil }
        if let sent = self.sent[task] {
            guard sent.session != claim?.seat?.session || sent.token != claim?.firstToken else { return }
            self.sent[task] = nil
            if !sent.isReported, state?.result?.token != sent.token, tx.clients.sessions[sent.session] != nil {
                tx.clients.send("cancel", to: sent.session) { $0.append(member: "task", canonical: task.canonical) }
            }
        }
        guard let state, let claim, let session = claim.seat?.session, !state.isReturned else { return }
        guard !claim.isProposal else { return state.demand == .blocked ? () : extendPoll(session, tx) }
        if session.isPoll {
            guard polls[session] != nil, state.demand != .blocked else {
                // A poll from before a restart may have received the task.
                if session.run == lastPoll?.run { giveBack(claim, of: state, registry, &tx) }
                return
            }
            let assignment = assignment(state, claim, registry, tx)
            polls[session]?.tasks.append(assignment)
            tx.wake(Self.work(for: session))
        } else {
            guard tx.clients.sessions[session]?.agent == claim.worker?.agent else { return }
            // After a restart, the session's id may belong to another process of the agent.
            guard tx.clients.presence.mine[session]?.work?.instance == claim.instance else { return }
            guard mayReceive(state, claim, at: session, &registry, &tx) else {
                return giveBack(claim, of: state, registry, &tx)
            }
            guard state.demand != .blocked else {
                if claim.mayBeUndelivered { giveBack(claim, of: state, registry, &tx) }
                return
            }
            let text = assignment(state, claim, registry, tx).encoded()
            tx.clients.send("task", to: session, ref: nil) { out in
                out.append(key: "data")
                out += text
            }
        }
        self.sent[task] = Delivery(
            session: session, token: claim.firstToken, subject: state.subject, incarnation: state.incarnation)
        self.sent[task]?.knowsCancellation = state.cancellation != nil
        if !session.isPoll, claim.atMs != claim.startedMs {
            resendInputs(of: task, startedMs: claim.startedMs, &registry, &tx)
        }
    }

    /// Checks the coordinator's choice against a session's current grants. If they differ from the scope that the session
    /// has announced, as after an upgrade, it is announced again, so that the coordinator chooses another worker.
    private func mayReceive(
        _ state: TaskState, _ claim: TaskClaim, at session: SessionID, _ registry: inout TaskRegistry,
        _ tx: inout Transaction
    ) -> Bool {
        guard let caller = tx.clients.sessions[session]?.caller else { return false }
        guard let scope = tx.agents.workScope(of: caller) else { return true }
        let skills = claim.gateway == nil ? state.terms.skills : []
        if scope.includes(state.subject), tx.agents.covers(skills, scope) { return true }
        if scope.encoded.count <= WorkScope.maximumBytes { tx.clients.presence.restrictWork(of: session, to: scope) }
        registry.board.workers.notePresenceChanged()
        return false
    }

    /// Tells the agent that holds a task to clean up, once the coordinator has started the time limit.
    private mutating func send(_ cancellation: Cancellation, of task: Name, _ tx: inout Transaction) {
        guard let sent = self.sent[task], !sent.knowsCancellation, cancellation.expiresMs != nil,
            tx.clients.sessions[sent.session] != nil
        else { return }
        self.sent[task]?.knowsCancellation = true
        tx.clients.send("cancelling", to: sent.session) { out in
            out.append(member: "task", canonical: task.canonical)
            out.append(key: "data")
            out += cancellation.encoded()
        }
    }

    /// Notifies the coordinator that a claim has not reached its agent, so that it does not count as an attempt.
    private func giveBack(
        _ claim: TaskClaim, of state: TaskState, _ registry: borrowing TaskRegistry, _ tx: inout Transaction
    ) {
        let field = TaskField.returned["\(tx.cluster.me)/\(claim.node)"]
        _ = try? registry.put(field.set(claim.firstToken), in: state, isLimited: false, &tx)
    }

    /// Keeps a long poll open until a majority has had the time to store the claim that was proposed for it.
    private mutating func extendPoll(_ session: SessionID, _ tx: borrowing Transaction) {
        guard var poll = polls[session], !poll.isExtended else { return }
        (poll.due, poll.isExtended) = (max(poll.due, tx.now.advanced(milliseconds: tx.settings.ackTimeoutMs)), true)
        polls[session] = poll
    }

    private func assignment(
        _ state: TaskState, _ claim: TaskClaim, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction
    ) -> Assignment {
        let prompt = claim.gateway == nil ? nil : Prompt(of: claim.agent, tx).map { (claim.agent, $0) }
        return Assignment(
            state: state, claim: claim, input: (try? registry.input(of: state, tx)) ?? TaskInput(), prompt: prompt,
            concurrencyKey: TaskPermits.concurrencyKey(of: state, registry, tx),
            confirmsStop: TaskPermits.runsUnderPermit(state, tx),
            stopAfterMs: state.stopAfterMs(under: claim, tx))
    }

    mutating func deliverInputs(_ registry: inout TaskRegistry, _ tx: inout Transaction) {
        for position in exchange(&inputs, with: []) where tx.events.holds(position) {
            // A worker may read all tasks.
            guard let event = tx.events.read(at: position, for: .node, tx.meter.parse) else { continue }
            // Several ids map to one topic, so an event of a node names its task. A client's event has no subject.
            let named = event["subject"]?.string.map { Name(event["correlation_id"]?.string ?? $0) }
            if named == nil { tx.meter.charge(steps: 4 * sent.count) }
            for task in named.map({ [$0] }) ?? sent.keys.sorted() where sent[task]?.search == nil {
                send(input: event, of: task, &registry, &tx)
            }
        }
        for (ticket, task, page) in exchange(&searchedInputs, with: []) {
            guard var search = sent[task]?.search, search.ticket == ticket else { continue }
            if page == nil {
                search.failures += 1
                guard search.failures == InputSearch.maximumFailures else {
                    search.ticket = searchInputs(of: task, &tx)
                    sent[task]?.search = search
                    continue
                }
                tx.log(.warning, "task \(task.shown): cannot read the archive, so its agent may miss earlier inputs")
            }
            sent[task]?.search = nil
            let events = TaskFeed.newestFirst(task, archived: page?.events ?? [], tx)
            for input in unacknowledgedInputs(among: events, of: task, at: search.sentAt, tx).inputs {
                send(input: input, of: task, &registry, &tx)
            }
        }
    }

    /// Repeats the inputs since an agent's last output or question, after its task was sent again.
    mutating func resendInputs(
        of task: Name, startedMs: UInt64, _ registry: inout TaskRegistry, _ tx: inout Transaction
    ) {
        let now = tx.cluster.uniqueStamp()
        let (held, since) = unacknowledgedInputs(among: TaskFeed.newestFirst(task, tx), of: task, at: now, tx)
        guard tx.retention.mayFind(from: (since ?? TaskFeed.stamp(beforeMs: startedMs)).time) else {
            for input in held { send(input: input, of: task, &registry, &tx) }
            return
        }
        let search = InputSearch(sentAt: now, ticket: searchInputs(of: task, &tx))
        sent[task]?.search = search
    }

    private mutating func searchInputs(of task: Name, _ tx: inout Transaction) -> Int {
        let query = ArchiveQuery(TaskFeed.searchKey(of: task), before: nil, most: InputSearch.maximumEvents)
        let ticket = tx.retention.search(query)
        inputSearches[ticket] = task
        return ticket
    }

    private func send(input event: JSONValue, of task: Name, _ registry: inout TaskRegistry, _ tx: inout Transaction) {
        guard let sent = self.sent[task], tx.clients.sessions[sent.session] != nil,
            event["subject"]?.string.map({ Name($0) }) ?? sent.subject == sent.subject,
            event["topic"]?.string == TaskFeed.topic(of: task, .input),
            TaskFeed.isEvent(event, of: sent.incarnation) ?? true
        else { return }
        tx.clients.send("input", to: sent.session) { out in
            out.append(member: "task", canonical: task.canonical)
            out.append(key: "data")
            out += event.encoded()
        }
        try? TaskQuestions.noteDelivered(input: event, of: task, &registry, &tx)
    }

    /// The inputs after the last claim, output or question before `time`, oldest first, and the stamp of that event if it was
    /// found. `events` has the newest first.
    private func unacknowledgedInputs(
        among events: [FoundEvent], of task: Name, at time: HybridTimestamp, _ tx: borrowing Transaction
    ) -> (inputs: [JSONValue], since: HybridTimestamp?) {
        var inputs: [JSONValue] = []
        let slice = tx.meter.slice()
        for found in events where !tx.meter.isOver(slice) {
            guard let event = TaskFeed.read(found, about: task, for: .node, tx, tx.meter.parse),
                TaskFeed.isEvent(event, of: sent[task]?.incarnation) ?? true
            else { continue }
            let (topic, type) = (event["topic"]?.string, event["type"]?.string)
            if topic == TaskFeed.topic(of: task, .input) {
                inputs.append(event)
            } else if found.stamp < time, topic != TaskEvent.topic || type == TaskEvent.Kind.claimed.rawValue {
                return (inputs.reversed(), found.stamp)
            }
        }
        return (inputs.reversed(), nil)
    }

    static func outcomeKey(_ task: Name) -> WaitKey { .condition("outcome", task) }

    /// Notifies the worker of a task that it can collect an outcome, if it is connected to this node.
    ///
    /// - Parameter timerMs: The deadline whose timer has fired, if any. It can be slightly ahead of the clock.
    /// - Returns: The time of the next check, in milliseconds since the Unix epoch.
    mutating func watchWaits(
        of state: TaskState, timerMs: UInt64?, _ registry: borrowing TaskRegistry, _ tx: inout Transaction
    ) -> UInt64? {
        guard state.record.journal.hasOpenWaits, !state.status.isFinal, case let line = state.lineByCurrentClock(tx),
            !line.openWaitNames.isEmpty
        else { return nil }
        if state.isActive { tx.wake(Self.outcomeKey(state.id)) }
        let nowMs = max(tx.nowMs, timerMs ?? 0)
        guard let sent = self.sent[state.id], tx.clients.sessions[sent.session] != nil, registry.hasOutcome(state, tx)
        else {
            return line.nextDueMs(after: tx.nowMs).map { max($0, nowMs + 1) }
        }
        // The notice is repeated, because the coordinator may see the outcome a little later than this node.
        var pauseMs = Self.readyPausesMs.lowerBound
        if let last = sent.ready, last.head == line.head {
            guard last.atMs + last.pauseMs <= nowMs else { return last.atMs + last.pauseMs }
            pauseMs = min(2 * last.pauseMs, Self.readyPausesMs.upperBound)
        }
        self.sent[state.id]?.ready = ReadyNotice(head: line.head, atMs: nowMs, pauseMs: pauseMs)
        tx.clients.send("ready", to: sent.session) { $0.append(member: "task", canonical: state.id.canonical) }
        return nowMs + pauseMs
    }

    // MARK: - Following the tasks

    var hasClaims: Bool { !sent.isEmpty }

    /// Queues a task whose worker may not know its latest state.
    mutating func noteChange(of task: Name) { undelivered.insert(task) }

    /// Like `noteChange`, for a task of which only the summary is left.
    mutating func noteEnd(of task: Name) {
        if sent[task] != nil { undelivered.insert(task) }
    }

    /// Notes that an agent has reported the end of its attempt, and so needs no `cancel`.
    mutating func noteReport(about task: Name, from session: SessionID) {
        if sent[task]?.session == session { sent[task]?.isReported = true }
    }

    mutating func noteInput(at position: Int) {
        if hasClaims { inputs.append(position) }
    }

    /// Sends a task's state without waiting for `serve`.
    mutating func deliverNow(_ task: Name, _ state: TaskState, _ registry: inout TaskRegistry, _ tx: inout Transaction)
    {
        undelivered.remove(task)
        deliver(task, state, &registry, &tx)
    }

    /// Sends the changes and inputs that were queued.
    mutating func serve(_ registry: inout TaskRegistry, _ tx: inout Transaction) {
        if !undelivered.isEmpty {
            for task in exchange(&undelivered, with: []).sorted() {
                tx.meter.beginUnit()
                deliver(task, (try? registry.find(task, tx)) ?? nil, &registry, &tx)
            }
        }
        if hasInputs { deliverInputs(&registry, &tx) }
    }

    mutating func notice(_ occurrence: Occurrence, _ registry: inout TaskRegistry, _ tx: inout Transaction) {
        switch occurrence {
        case .archiveSearched(let page, let ticket):
            if let task = inputSearches.removeValue(forKey: ticket) { searchedInputs.append((ticket, task, page)) }
        case .abandoned(let id): for session in pollsByRequest[id] ?? [] { dropPoll(session, &registry, &tx) }
        case .stopping:
            for session in polls.keys.sorted(by: { $0.rawValue < $1.rawValue }) { dropPoll(session, &registry, &tx) }
        default: break
        }
    }
}

/// A claim that this node has sent to its agent.
struct Delivery: Sendable {
    let session: SessionID
    /// The first token of the attempt.
    let token: FencingToken
    /// See `TaskState.subject`.
    let subject: Name
    let incarnation: WorkIncarnation?
    /// Whether the agent has reported its end, and so needs no `cancel`.
    var isReported = false
    var knowsCancellation = false
    var search: InputSearch?
    var ready: ReadyNotice?
}

/// The latest `ready` that was sent to a worker.
struct ReadyNotice: Sendable {
    let head: JournalCommit.ID?, atMs: UInt64, pauseMs: UInt64
}

/// The search of the archive for the inputs that an agent may have missed while it reconnected. New inputs wait for it, so
/// that the agent gets all of them in order.
struct InputSearch: Sendable {
    /// The newest events of the task that are considered.
    static let maximumEvents = 1_000
    /// After this many failures, the agent gets only the inputs that are in memory.
    static let maximumFailures = 10

    /// When the task was sent again. Later output does not show that the agent has received an input.
    let sentAt: HybridTimestamp
    var ticket: Int
    var failures = 0
}
