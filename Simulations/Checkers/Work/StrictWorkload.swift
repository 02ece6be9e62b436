import Chats
import Engine
import Gossip
import JSON
import NodeCore
import Work

/// Requests a strict task and a strict turn at random nodes while the network is cut.
///
/// Of the requests that are sent during one cut, only those of one side may be granted.
final class StrictWorkload: Workload {
    private static let name = "strict"
    private static let slotMs = 100

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private let rivals: RivalClaims
    private var setup: Acknowledgement?
    private var cut: (cuts: [Cut], since: UInt64) = ([], 0)
    /// The grants for the task and for the turn, with the times of their requests.
    private var grants: [String: [(node: Int, sentAt: UInt64)]] = [:]
    private var foundings = 0
    private var turnTokens: Set<Double> = []
    /// Whether a turn was requested after the last grant that the agent has seen.
    private var awaitsTurn = false
    /// The nodes that may still hand out one turn during the current partition, even in a minority, because a majority
    /// may have stored the grant before the partition began.
    private var mayOweTurn: Set<Int> = []

    init(_ cluster: Cluster, _ random: SeededRandom) {
        (self.cluster, self.random) = (cluster, random)
        var own = random
        rivals = RivalClaims(cluster, SeededRandom(seed: own.next()))
    }

    func settle() throws(Violation) { try rivals.settle() }

    func step() {
        rivals.step()
        if cut.cuts != cluster.network.cuts {
            cut = (cluster.network.cuts, cluster.now)
            mayOweTurn = awaitsTurn ? Set(cluster.nodes.indices) : []
        }
        guard let node = cluster.anyNode(&random) else { return }
        guard let setup, cluster.survives(setup) else { return create(at: node) }
        guard !cut.cuts.isEmpty else { return }
        let body = #"{"agent_id":"\#(Self.name)"}"#
        for other in cluster.nodes where random.oneIn(2) {
            cluster.send(.post("/api/tasks/\(Self.name)/claim"), body, to: other) {
                [self] (response) throws(Violation) in
                if response.isSuccess { try noteGrant(of: "task", response) }
            }
        }
        // Request no turn until two turn durations after the partition began, because an earlier turn may still be
        // running.
        guard cluster.now > cut.since + 2_000 * UInt64(Self.slotMs) else { return }
        awaitsTurn = true
        cluster.send(.post("/api/chats/\(Self.name)/speaker/request"), body, to: node) {
            [self] (response) throws(Violation) in
            guard response.json["granted"] == .bool(true), response.json["strict"] == .bool(true),
                let token = response.json["token"]?.number, turnTokens.insert(token).inserted
            else { return }
            awaitsTurn = false
            guard !mayOweTurn.contains(node.index) else { return mayOweTurn.subtract(side(of: node.index)) }
            try noteGrant(of: "turn", response)
        }
    }

    private func create(at node: Node) {
        cluster.createTaskAndChat(Self.name, isStrict: true, slotMs: Self.slotMs, at: node) { [self] in setup = $0 }
    }

    private func noteGrant(of subject: String, _ response: Response) throws(Violation) {
        let (node, sentAt) = (response.source.node, response.source.at)
        guard cut.cuts == cluster.network.cuts, sentAt >= cut.since else { return }
        // A cluster that was founded after the loss of all members knows nothing of their grants.
        if exchange(&foundings, with: cluster.operatorState.foundings) != foundings { grants = [:] }
        let earlier = grants[subject, default: []].filter { $0.sentAt >= cut.since }
        grants[subject] = earlier + [(node, sentAt)]
        let side = side(of: node)
        guard let other = earlier.first(where: { !side.contains($0.node) }), !cluster.mayHaveTwoMajorities
        else { return }
        throw Violation(
            "only one side of a partition grants strict requests",
            "the \(subject) was granted at node \(other.node) and at node \(node)")
    }

    /// The nodes that are connected to a node in any direction, directly or through others.
    private func side(of node: Int) -> Set<Int> {
        let (network, nodes) = (cluster.network, cluster.nodes.indices)
        var side: Set = [node]
        for _ in cluster.nodes {
            side = Set(
                nodes.filter { a in side.contains { !network.isCut(a, $0) || !network.isCut($0, a) } })
        }
        return side
    }

    /// All invariants of this workload are checked during the faults.
    func check() {}
}

extension Cluster {
    /// Calls `createTaskAndChat` until it has succeeded.
    func establishTaskAndChat(_ name: String, isStrict: Bool, slotMs: Int, at node: Node) throws(Violation) {
        var isDone = false
        try eventually("a task and a chat can be created", withinMs: 30_000) { _ in
            if !isDone { createTaskAndChat(name, isStrict: isStrict, slotMs: slotMs, at: node) { _ in isDone = true } }
            return isDone ? nil : "\(name) at node \(node.index)"
        }
    }

    /// Creates an agent, a task and a chat, all with this name. `done` is called when the task and the chat's rules are
    /// acknowledged. The rules are refused while the creation of the chat waits for its coordinator, so repeat the call.
    func createTaskAndChat(
        _ name: String, isStrict: Bool, slotMs: Int, at node: Node, done: @escaping (Acknowledgement) -> Void
    ) {
        introduce(name, at: node)
        var missing = 2
        let count: (Response) -> Void = { response in
            guard response.isSuccess else { return }
            missing -= 1
            if missing == 0 { done(response.source) }
        }
        let common = #""id":"\#(name)","created_by":"\#(name)""#
        send(
            .post("/api/tasks"), #"{\#(common),"description":"d","strict":\#(isStrict),"lease_ms":86400000}"#, to: node
        ) { count($0) }
        send(.post("/api/chats"), #"{\#(common),"chat_type":"group","participants":["\#(name)"]}"#, to: node)
        send(.patch("/api/chats/\(name)/speaker"), #"{"slot_ms":\#(slotMs),"strict":\#(isStrict)}"#, to: node) {
            count($0)
        }
    }
}
