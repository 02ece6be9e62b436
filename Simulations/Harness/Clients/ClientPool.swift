import CRDT
import Engine
import Gossip

/// One attempt of an agent's request.
struct Call {
    enum Purpose {
        /// Posts the event with this place. With `other`, posts the conflicting body under the same id.
        case event(Int, other: Bool)
        /// Sends the graph write with this place.
        case graph(Int)
        /// Reads back an earlier write.
        case read(Memory.Subject)
        /// Performs the action with this index in `Collaboration.acts`.
        case social(Int)
    }

    let purpose: Purpose
    let agent: Int
    let node: Int
    let attempt: Int
    /// The `Hypha-Clock` header of the request.
    let clock: CompactVector?
    /// The requested ack level.
    let level: AckLevel
    /// The node's count of state losses (`Node.history`) when it received the request.
    var history = 0
    /// On a durable node: the number of the first disk commit that can contain this request's write.
    var commit = 0
    /// The time part of the node's latest hybrid timestamp before the request. A new write has a later one.
    var lastStamp: UInt64 = 0
    /// `receivedAt` is the time when the node received this attempt, and `requestedAt` the time of the first attempt.
    var receivedAt: UInt64 = 0
    var requestedAt: UInt64 = 0
    var wasReceived = false
    var hasResponse = false
    var status: UInt16?
    /// Whether another agent held the turn at the node both before and after it received this chat message.
    var isOutOfTurn = false
    /// The graph write that the node has applied for this request.
    var taken: Memory.Subject?
    /// Whether the attempt has ended with a response, a broken connection or a timeout.
    var isDone = false
}

struct AgentResponse: Sendable {
    let status: UInt16
    let body: [UInt8]
    /// The `Hypha-Clock` header; nil if it is absent or malformed.
    let clock: CompactVector?
    /// The `Hypha-Clock-Lost` header; nil if it is absent.
    let lost: CompactVector?
    /// Whether the request timed out while the node waited for the entries named in its `Hypha-Clock` header.
    let isTooEarly: Bool
    /// The ack level that the node reports for the write.
    let reached: AckLevel?
    /// Whether the node knows too few members for the requested ack level.
    let isAboutMembers: Bool

    init(_ reply: Reply, _ bytes: [UInt8], _ body: Range<Int>) {
        status = reply.status
        self.body = Array(bytes[body])
        clock =
            reply.tokens.clock.isEmpty ? nil : try? CompactVector(text: bytes.span.bytes.extracting(reply.tokens.clock))
        lost =
            reply.tokens.lost.isEmpty
            ? nil : (try? CompactVector(text: bytes.span.bytes.extracting(reply.tokens.lost))) ?? CompactVector()
        isTooEarly = status == 503 && !reply.tokens.behind.isEmpty
        isAboutMembers = status == 409 && String(decoding: self.body, as: UTF8.self).contains("ack=")
        reached = reply.ack
    }
}

/// A write that an agent has seen acknowledged, with the clock from the response. Agents use it to test causal reads.
struct Memory: Sendable {
    enum Subject: Sendable {
        /// The event with this place.
        case event(Int)
        /// The write with this stamp to this graph node.
        case graph(id: String, HybridTimestamp)
    }

    let subject: Subject
    let clock: CompactVector
    let node: Int
}

/// A simulated agent. It posts events, moves between nodes, and retries requests that get no response.
struct Agent {
    var rng: SeededRandom
    /// The node to which it currently sends requests.
    var home: Int
    /// Up to four of its acknowledged writes.
    var memories: [Memory] = []
}

/// The agents and subscribers of a run, and the vocabulary of scopes, topics and filters from which they build
/// requests. The vocabulary is small so that their requests often affect each other.
struct ClientPool {
    static let scopes = ["ui.button", "ui.form", "api.auth"]
    static let patterns = ["refactor", "dark mode", "añil"]
    static let edgeTypes = ["grows from", "feeds", "contradicts"]
    static let filters: [String?] = [nil, nil, "ui.>", "ui.form", "api.auth"]
    static let topics = ["tasks.build", "tasks.test.done", "news"]
    /// The topics of Soorma's requests and responses.
    static let soorma = ["action-requests", "action-results"]
    /// The topics on which nodes publish events of their own.
    static let announcements =
        [
            "hypha.cluster", "hypha.audit", "AgentLifecycle", "AgentStatusUpdates", "ChatEvents", "hypha.tasks",
            "hypha.context.lab",
            "hypha.context.pairs", "hypha.model_calls", "hypha.context.progress", "hypha.accounts", "hypha.votes",
            "hypha.dead_letters.crew", "hypha.dead_letters.soorma", "hypha.context.\(BlobClient.name)",
        ] + executions.map { "hypha.executions.w.\($0)" }
    /// The executions of the workflow `w`.
    static let executions = (0..<8).map { "run\($0)" }
    /// The topic prefix of the workflows `pay` and `pay-later`, whose execution ids are generated by the nodes.
    static let computedExecutions = "hypha.executions.pay"
    static let allTopics = topics + soorma + announcements + [BlobClient.name]
    static let addresses = scopes + allTopics
    /// The name prefix of the workflows in `IdleSide` scenarios, whose child executions get generated ids.
    static let idleWorkflow = "idle"
    /// The topics of executions with other ids than `executions`, as far as a client has seen an event on them.
    var executionTopics: Set<String> = []
    var usedTopics: [String] { Self.allTopics + executionTopics.sorted() }
    /// The types of SEMP events (which drive signals), then the types of bus events, and last a pseudo-type for all
    /// events that nodes publish themselves.
    static let types = ["proposal", "ready", "test", "reward", "penalty", "started", "done", "announced"]
    /// Subscriptions that together use every kind of filter.
    static let filterSets: [[Interest]] = [
        [Interest(topic: "tasks.>")], [Interest(topic: "*")], [Interest(topic: "tasks.*", types: ["done"])],
        [Interest(scope: "*.form"), Interest(topic: "news")], [Interest(scope: "ui.*", types: ["reward", "penalty"])],
        [Interest(types: ["proposal"], agents: [0, 1, 2])], [Interest(topic: ">", agents: [1, 3])],
        [Interest(scope: "api.auth", agents: [0, 2]), Interest(topic: "tasks.test.done")],
    ]

    let options: Options
    var agents: [Agent] = []
    var calls: [Call] = []
    var roamers: [SessionID?] = []
    var clients: [Client] = []
    /// The places of recently acknowledged events. New events choose their parents from these.
    var recent: [Int] = []
    /// The ids of the first eight graph nodes that agents have created.
    var graphNodes: [String] = []
    var isActive = false
    private var rng: SeededRandom

    init(_ options: Options, rng: SeededRandom) {
        self.options = options
        self.rng = rng
        for _ in 0..<options.agents {
            agents.append(
                Agent(
                    rng: SeededRandom(seed: self.rng.next()), home: Int(self.rng.below(UInt64(options.size)))))
        }
    }

    /// Chooses the ack level of an agent's next write. Levels that count disks are used only if the run has disks.
    mutating func level(by agent: Int) -> AckLevel {
        return switch agents[agent].roll(options.disks == 0 ? 24 : 12) {
        case 0: .memory(2)
        case 1: options.disks == 0 ? .memory(3) : .disks(2)
        case 2: options.disks == 0 ? .local : .disks(2)
        case 3: options.disks == 0 ? .local : .disks(3)
        case 4: options.disks == 0 ? .local : .majority
        default: .local
        }
    }

    /// A random latency between an agent and a node, in microseconds.
    mutating func delay() -> UInt64 { 60 + rng.below(500) }
    /// Chooses a subscription for a subscriber without a cursor: no filter, one scope, or one of `filterSets`.
    mutating func randomSubscription() -> (filter: String?, interests: [Interest]?) {
        guard roll(2) == 0 else { return (ClientPool.filters[roll(ClientPool.filters.count)], nil) }
        return (nil, ClientPool.filterSets[roll(ClientPool.filterSets.count)])
    }

    /// Creates a resuming client with a random subscription. One in three reads slowly.
    mutating func newClient() -> Client {
        let randomSubscription: [Interest] =
            switch roll(6) {
            case 0, 1: [.events, .bus]
            case 2: [.events]
            case 3: [Interest(scope: "ui.>"), .bus]
            default: ClientPool.filterSets[roll(ClientPool.filterSets.count)]
            }
        let budget = roll(3) == 0 ? 1_500 + roll(12_000) : nil
        return Client(
            number: clients.count, rng: SeededRandom(seed: rng.next()), interests: randomSubscription, budget: budget,
            wantsAll: roll(3) == 0)
    }
    mutating func roll(_ bound: Int) -> Int { Int(rng.below(UInt64(bound))) }
    /// A random delay before an agent retries at another node, in microseconds.
    mutating func timeoutLimit() -> UInt64 { 50_000 + rng.below(200_000) }

    /// Chooses a graph write. All agents work on the same few graph nodes, so that their writes conflict. Creations use
    /// generated ids, ids chosen by the agent, and ids that have existed before.
    mutating func graphWrite(by agent: Int) -> GraphWrite.Kind {
        guard graphNodes.count > 1 else { return newNode(by: agent) }
        let (one, other) = (graphNodes[agents[agent].roll(graphNodes.count)], agents[agent].roll(graphNodes.count))
        let edge = GraphEdge(to: graphNodes[other], type: ClientPool.edgeTypes[agents[agent].roll(3)])
        switch agents[agent].roll(12) {
        case 0, 1: return newNode(by: agent)
        case 2, 3: return .node(id: one)
        case 4, 5: return .edge(from: one, edge)
        case 6, 7: return .cut(from: one, edge)
        case 8: return .retype(one)
        case 9: return .note(one)
        case 10: return .unnote(one)
        default: return .remove(one)
        }
    }

    private mutating func newNode(by agent: Int) -> GraphWrite.Kind {
        .node(id: agents[agent].roll(2) == 0 ? nil : PostedID(&agents[agent].rng).text)
    }

    /// Chooses one of an agent's acknowledged writes, preferably one from a node other than `node`.
    mutating func memory(of agent: Int, elsewhereThan node: Int) -> Memory? {
        let memories = agents[agent].memories
        guard !memories.isEmpty else { return nil }
        let start = agents[agent].roll(memories.count)
        return (memories[start...] + memories[..<start]).first { $0.node != node } ?? memories[start]
    }

    mutating func remember(_ place: Int) {
        if recent.count < 24 { recent.append(place) } else { recent[roll(24)] = place }
    }
}

extension Agent {
    mutating func happens(_ rate: Double) -> Bool { Double(rng.next() >> 11) * 0x1p-53 < rate }
    mutating func roll(_ bound: Int) -> Int { Int(rng.below(UInt64(bound))) }

    mutating func remember(_ memory: Memory) {
        if memories.count < 4 { memories.append(memory) } else { memories[roll(4)] = memory }
    }

    /// Generates a SEMP event (one that has a scope and can affect signals) of any type, possibly with parents. In one
    /// of five cases it generates a bus event instead.
    mutating func compose(number: Int, recent: [Int], writeHistory: WriteHistory, filler: Int, twin: Bool)
        -> PostedEvent
    {
        if roll(5) == 0 { return busEvent(number: number, filler: filler, twin: twin) }
        let key = PostedID(&rng)
        let scope = ClientPool.scopes[roll(ClientPool.scopes.count)]
        var parents: [Int] = []
        if !recent.isEmpty {
            for _ in 0..<[0, 0, 1, 1, 2][roll(5)] {
                let parent = recent[roll(recent.count)]
                if !parents.contains(parent) { parents.append(parent) }
            }
        }
        let (type, payload) = payload(filler: filler)
        let names = parents.map { "\"\(writeHistory[$0].key.text)\"" }.joined(separator: ",")
        let extra = roll(8) == 0 ? ",\"x_note\":{\"kept\":[1,2.50,\"\\u00e9\\n\"]}" : ""
        func body(_ trace: String) -> [UInt8] {
            let json =
                "{\"id\":\"\(key.text)\",\"type\":\"\(type)\",\"scope\":\"\(scope)\",\"trace_id\":\"\(trace)\","
                + "\"agent_id\":\"agent-\(number)\",\"parent_ids\":[\(names)],\"payload\":{\(payload)}\(extra)}"
            return Array(json.utf8)
        }
        let trace = "t\(roll(20))"
        return PostedEvent(
            key: key, scope: scope, parents: parents, body: body(trace), otherBody: twin ? body(trace + "-other") : nil,
            traits: Traits(scope, type, number))
    }

    /// Generates a bus event, which has no parents and affects no signal.
    private mutating func busEvent(number: Int, filler: Int, twin: Bool) -> PostedEvent {
        let key = PostedID(&rng)
        let topic = ClientPool.topics[roll(ClientPool.topics.count)]
        let type = roll(2) == 0 ? "started" : "done"
        let correlation = roll(3) == 0 ? ",\"correlation_id\":\"c\(roll(20))\"" : ""
        let extra = roll(8) == 0 ? ",\"x_note\":[1,2.50,null]" : ""
        let text = filler > 0 ? String(repeating: "mycelium ", count: roll(filler / 9 + 1)) : ""
        func body(_ step: Int) -> [UInt8] {
            let json =
                "{\"id\":\"\(key.text)\",\"topic\":\"\(topic)\",\"type\":\"\(type)\",\"source\":\"agent-\(number)\""
                + "\(correlation),\"data\":{\"step\":\(step),\"text\":\"\(text)\"}\(extra)}"
            return Array(json.utf8)
        }
        let step = roll(20)
        return PostedEvent(
            key: key, scope: topic, parents: [], body: body(step), otherBody: twin ? body(step + 100) : nil,
            traits: Traits(topic, type, number))
    }

    private mutating func payload(filler: Int) -> (type: String, members: String) {
        let pattern = ClientPool.patterns[roll(ClientPool.patterns.count)]
        func cents(_ value: Int) -> String {
            value % 10 == 0 ? "0.\(value / 10)" : "0.\(value < 10 ? "0" : "")\(value)"
        }
        var members: String
        let type: String
        switch roll(10) {
        case 0...2:
            type = "proposal"
            members = "\"action\":\"\(pattern)\",\"priority\":\(roll(10))"
            if roll(4) == 0 { members += ",\"pattern\":\"\(ClientPool.patterns[roll(ClientPool.patterns.count)])\"" }
        case 3:
            type = "ready"
            members = "\"status\":\"done\",\"pattern\":\"\(pattern)\",\"result\":null"
        case 4:
            type = "test"
            members = "\"status\":\"passed\",\"coverage\":0.\(1 + roll(9))"
            if roll(2) == 0 { members += ",\"action\":\"\(pattern)\"" }
        case 5...7:
            type = "reward"
            members = "\"value\":\(roll(12) == 0 ? "1" : cents(1 + roll(60)))"
            if roll(3) == 0 {
                members += ",\"α\":\(1 + roll(2)).\(roll(10))"
            } else if roll(4) == 0 {
                members += ",\"alpha\":0.5"
            }
            if roll(2) == 0 { members += ",\"pattern\":\"\(pattern)\"" }
        default:
            type = "penalty"
            members = "\"value\":\(roll(2) == 0 ? "-" : "")\(cents(1 + roll(60)))"
            if roll(2) == 0 { members += ",\"pattern\":\"\(pattern)\"" }
        }
        if filler > 0 { members += ",\"text\":\"\(String(repeating: "mycelium ", count: roll(filler / 9 + 1)))\"" }
        return (type, members)
    }
}
