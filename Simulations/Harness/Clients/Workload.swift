import Agents
import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Clients of one service that run during a fault schedule, together with the invariants that they check.
///
/// A workload judges only its own requests and responses, and the injected faults. It has its own random generator, so
/// its choices do not depend on which other workloads are enabled.
protocol Workload: AnyObject {
    /// Sends the next requests with `Cluster.send`. It is called about twice a second and must not advance time.
    func step()
    /// Ends any source of new work, which would pile up while other workloads settle. It must not advance time.
    func stop()
    /// Finishes pending work after the faults have ended.
    func settle() throws(Violation)
    /// Checks the final state after all other checks have passed.
    func check() throws(Violation)
}

extension Workload {
    func stop() {}
    func settle() throws(Violation) {}
}

/// The workloads that a plan can enable. The raw value is the name in the plan's text.
enum WorkloadKind: String, CaseIterable, Sendable {
    case tokens, budgets, votes, strict, workflows, sagas
    case schedules, payments, journal, turns, chats
    /// Its check purges events.
    case blobs
    /// Its check restarts a node.
    case counters
    /// Its check injects a fault, so it comes last.
    case progress

    var about: String {
        switch self {
        case .tokens: "clients also create and revoke tokens"
        case .budgets: "clients also call models under budgets"
        case .votes: "clients also vote"
        case .counters: "clients also raise counters with conditional writes"
        case .strict: "clients also work on strict tasks"
        case .workflows: "clients also run workflows"
        case .sagas: "clients also run workflows whose steps are undone after a failure"
        case .schedules: "clients also change a schedule and perform its runs"
        case .payments: "clients also repeat grants and transfers at other nodes"
        case .journal: "clients also run durable functions"
        case .turns: "connected agents also take turns in a chat, and crash"
        case .chats: "two teams of agents also create chats under the same ids"
        case .blobs: "clients also upload blobs, and write and delete references to them"
        case .progress: "a client also checks that every node keeps accepting writes"
        }
    }

    fileprivate func make(_ cluster: Cluster) -> any Workload {
        let random = SeededRandom(seed: (cluster.seed, XXH64.hash(Array(rawValue.utf8).span.bytes), 0, 0))
        return switch self {
        case .tokens: TokenWorkload(cluster, random)
        case .budgets: BudgetWorkload(cluster, random)
        case .votes: VoteWorkload(cluster, random)
        case .counters: CounterWorkload(cluster, random)
        case .strict: StrictWorkload(cluster, random)
        case .workflows: WorkflowWorkload(cluster, random)
        case .schedules: ScheduleWorkload(cluster, random)
        case .payments: PaymentWorkload(cluster, random)
        case .journal: JournalWorkload(cluster, random)
        case .turns: TurnWorkload(cluster, random)
        case .chats: ChatWorkload(cluster, random)
        case .blobs: BlobWorkload(cluster, random)
        case .progress: ProgressWorkload(cluster, random)
        case .sagas: SagaWorkload(cluster, random)
        }
    }
}

/// The enabled workloads of a run, and their requests that have no response yet.
struct Workloads {
    fileprivate struct Pending {
        let source: Acknowledgement
        let handle: (Response) throws(Violation) -> Void
    }

    fileprivate var all: [any Workload] = []
    fileprivate var isSettled = false
    /// Request ids lie above those of the agents, and below those of `Cluster.ask`.
    fileprivate var nextID: UInt64 = 1 << 39
    fileprivate var pending: [UInt64: Pending] = [:]

    /// Whether a workload has sent chat messages, which no list of events shows.
    var hasSentChatMessages = false

    /// Whether a request to a node has no response yet.
    func hasPendingRequests(at node: Int) -> Bool { pending.values.contains { $0.source.node == node } }
}

/// A node's response to a workload's request.
struct Response {
    let status: Int
    let json: JSON
    /// The node that responded, with its count of state losses. `Cluster.survives` uses it to decide whether the write
    /// must still exist.
    let source: Acknowledgement
    /// The `ETag`, without its quotes.
    var tag: String?

    var isSuccess: Bool { status < 300 }
    /// The responding node's index and its count of state losses. Two responses with equal values come from a node that
    /// has kept its state in between.
    var history: [Int] { [source.node, source.history] }
}

extension Cluster {
    func startWorkloads() {
        workloads.all = WorkloadKind.allCases.filter(options.workloads.contains).map { $0.make(self) }
        if !workloads.all.isEmpty { eventQueue.add(.workloads, at: now + 1_000) }
    }

    func stepWorkloads() {
        guard clientPool.isActive, !workloads.isSettled else { return }
        eventQueue.add(.workloads, at: now + 500_000)
        for workload in workloads.all { workload.step() }
    }

    /// Stops the workloads, lets them finish their work, and waits until all nodes have it.
    func settleWorkloads() throws(Violation) {
        guard !workloads.all.isEmpty else { return }
        workloads.isSettled = true
        for workload in workloads.all { workload.stop() }
        for workload in workloads.all { try workload.settle() }
        try awaitConvergence(trustMs: 10_000, eventsMs: 30_000 + clockSpreadMs)
    }

    func checkWorkloads() throws(Violation) {
        for workload in workloads.all { try workload.check() }
    }

    /// Plays a plan whose only clients are workloads, and checks them.
    func playWorkloads(_ schedule: Plan) throws(Violation) {
        try play(schedule)
        try awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try awaitVoters(withinMs: 30_000)
        try settleWorkloads()
        // Nodes compare their states, and delete old finished work, some ten seconds after the last member's return.
        try run(milliseconds: 15_000)
        try checkWorkloads()
    }

    /// Sends a request without waiting. `handle` is called if and when the node responds; it must not send requests.
    func send(
        _ request: Request, _ body: String = "", by credential: Credential = .local, ack: AckLevel = .local,
        to node: Node,
        _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }
    ) {
        guard node.takesClients else { return }
        let source = Acknowledgement(node: node.index, history: node.history, at: now)
        workloads.nextID += 1
        workloads.pending[workloads.nextID] = Workloads.Pending(source: source, handle: handle)
        feed(node, .request(RequestID(workloads.nextID), request, by: credential, ack: ack), Array(body.utf8))
    }

    /// Passes a response to its workload. Returns false if no workload has sent the request.
    func respondToWorkload(_ id: RequestID, _ reply: Reply, _ body: ArraySlice<UInt8>) -> Bool {
        guard let pending = workloads.pending.removeValue(forKey: id.rawValue) else { return false }
        statistics.add(.workloadResponses)
        let json = (try? JSONReader.parse(Array(body))) ?? .null
        do throws(Violation) {
            guard reply.status != 400 else { throw Violation("a valid request is accepted", "\(json)") }
            try pending.handle(
                Response(status: Int(reply.status), json: json, source: pending.source, tag: reply.tag?.description))
        } catch { fail(error.invariant, error.detail) }
        return true
    }

    /// A random node that accepts requests, if there is one.
    func anyNode(_ random: inout SeededRandom) -> Node? { random.pick(nodes.filter(\.takesClients)) }

    /// Registers an agent at a node. The agent has no skills, so it gets no work of other clients.
    func introduce(_ agent: String, at node: Node) {
        send(.put("/api/agents/\(agent)"), #"{"status":"active"}"#, to: node)
    }

    /// Whether a jump has outlasted the week for which finished votes and executions are kept.
    var hasSkippedAWeek: Bool { jumped.ms >= 7 * 86_400_000 }
}

extension Options {
    /// These options with one workload as the only client.
    func running(only kind: WorkloadKind) -> Options {
        var options = self
        (options.agents, options.roamers, options.clients, options.subscribersPerNode) = (0, 0, 0, 0)
        (options.usesServices, options.workloads) = (false, [kind])
        return options
    }
}

extension SeededRandom {
    mutating func pick<Element>(_ elements: some Collection<Element>) -> Element? {
        elements.isEmpty ? nil : elements.dropFirst(Int(below(UInt64(elements.count)))).first
    }

    mutating func oneIn(_ count: UInt64) -> Bool { below(count) == 0 }
}
