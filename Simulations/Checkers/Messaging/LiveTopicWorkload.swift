import Access
import Engine
import Gossip
import JSON
import NodeCore

/// Publishes on live topics at random nodes, where subscribers with and without full rights come and go.
///
/// Under any fault, a subscriber receives only what it may read, no event twice, and the events of each publisher in
/// order. Without faults, it receives all of them.
final class LiveTopicWorkload {
    private final class Subscriber {
        let socket: Worker
        let isRestricted: Bool
        var ids: Set<String> = []
        /// The number of the last event from each publisher.
        var lastNumbers: [String: Int] = [:]

        init(_ socket: Worker, isRestricted: Bool) { (self.socket, self.isRestricted) = (socket, isRestricted) }
    }

    /// The restricted token may use only the first.
    private static let openTopic = "live.open", secretTopic = "live.secret"
    private static let digest = [UInt8](repeating: 7, count: 32)
    private static let restricted = Credential(nil, .token("guest", digest: digest))

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var subscribers: [Subscriber] = []
    private var lastNumber = 0
    /// The topics of the events that a publisher with the right to do so has sent, by id.
    private var topics: [String: String] = [:]

    /// Makes the topics live and creates the token, in a cluster without faults.
    init(_ cluster: Cluster, _ random: SeededRandom) throws(Violation) {
        (self.cluster, self.random) = (cluster, random)
        try cluster.submit(.put("/api/retention/live.%3E"), #"{"live":true}"#)
        let body = #"{"subject":"guest","grants":["read topic \#(Self.openTopic)","write topic \#(Self.openTopic)"]}"#
        try cluster.expect(
            201..<202, "an operator can create a token",
            .post("/api/access/tokens").attaching(NewToken(id: "guest", text: "hyt_guest_secret", digest: Self.digest)),
            by: cluster.nodes[0].operatorCredential, Array(body.utf8), at: 0)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        // A power loss must not take the policy from a node.
        try cluster.run(milliseconds: 2_000)
    }

    func run(untilUs end: UInt64) throws(Violation) {
        while cluster.now < end {
            if let node = cluster.anyNode(&random) { act(at: node) }
            try cluster.run(milliseconds: 1 + random.below(40))
            try checkDeliveries()
        }
    }

    /// Checks that new subscribers at all nodes receive the events of all nodes, and that no node has stored any.
    func checkWithoutFaults() throws(Violation) {
        for subscriber in exchange(&subscribers, with: []) { cluster.closeSocket(subscriber.socket) }
        for node in cluster.running { for isRestricted in [false, true] { subscribe(at: node, isRestricted) } }
        try cluster.run(milliseconds: 2_000)
        let open = cluster.running.map { publish(Self.openTopic, at: $0) }
        let secret = cluster.running.map { publish(Self.secretTopic, at: $0) }
        try cluster.run(milliseconds: 2_000)
        try checkDeliveries()
        for subscriber in subscribers where subscriber.ids != Set(open + (subscriber.isRestricted ? [] : secret)) {
            throw Violation("without faults, every live event arrives", "\(subscriber.ids.count) events")
        }
        for topic in [Self.openTopic, Self.secretTopic] {
            try cluster.everywhere("no live event is stored", .get("/api/events/topic/\(topic)")) { $1 == .array([]) }
        }
    }

    private func act(at node: Node) {
        switch random.below(40) {
        case 0, 1: subscribe(at: node, random.oneIn(2))
        case 2:
            if subscribers.count > cluster.nodes.count { cluster.closeSocket(subscribers.removeFirst().socket) }
        case 3: trespass(at: node)
        default:
            for _ in 0...random.below(4) {
                let topic = random.oneIn(2) ? Self.openTopic : Self.secretTopic
                let id = publish(topic, at: node)
                // A client that has got no response sends its event again, to any node.
                if random.oneIn(10), let other = cluster.anyNode(&random) { publish(topic, id: id, at: other) }
            }
        }
    }

    private func subscribe(at node: Node, _ isRestricted: Bool) {
        let socket = cluster.openSocket(
            at: node.index, as: isRestricted ? Self.restricted : node.operatorCredential,
            #"{"type":"subscribe","filter":{"topic":"live.>"}}"#)
        socket.readsBroadcasts = true
        subscribers.append(Subscriber(socket, isRestricted: isRestricted))
    }

    /// Each process of a node has one publisher. Returns the event's id.
    @discardableResult
    private func publish(_ topic: String, id: String? = nil, at node: Node) -> String {
        let id = id ?? PostedID(&random).text
        topics[id] = topic
        cluster.send(.post("/api/events"), event(id, topic, at: node), to: node) { (response) throws(Violation) in
            guard response.isSuccess, response.json["seq"] != .number(0) else { return }
            throw Violation("no live event is stored", "\(response.status) at node \(node.index)")
        }
        return id
    }

    private func trespass(at node: Node) {
        let body = event(PostedID(&random).text, Self.secretTopic, at: node)
        cluster.send(.post("/api/events"), body, by: Self.restricted, to: node) { (response) throws(Violation) in
            if response.isSuccess { throw Violation("a live event needs a grant", "accepted at node \(node.index)") }
        }
    }

    private func event(_ id: String, _ topic: String, at node: Node) -> String {
        lastNumber += 1
        return #"{"id":"\#(id)","topic":"\#(topic)","type":"token","source":"guest","#
            + #""data":{"publisher":"\#(node.index).\#(node.life)","number":\#(lastNumber)}}"#
    }

    private func checkDeliveries() throws(Violation) {
        for subscriber in subscribers {
            for frame in exchange(&subscriber.socket.frames, with: []) where frame["type"] == .string("event") {
                try check(frame["data"] ?? .null, at: subscriber)
            }
        }
    }

    private func check(_ event: JSON, at subscriber: Subscriber) throws(Violation) {
        guard let id = event["id"]?.text, let topic = topics[id], let publisher = event["data"]?["publisher"]?.text,
            let number = event["data"]?["number"]?.number.map({ Int($0) })
        else { throw Violation("only posted events are delivered", "\(event)") }
        if subscriber.isRestricted, topic != Self.openTopic {
            throw Violation("a subscriber receives only the live events that it may read", "\(event)")
        }
        guard subscriber.ids.insert(id).inserted else {
            throw Violation("no subscriber sees an event twice", "\(event)")
        }
        if let last = subscriber.lastNumbers.updateValue(number, forKey: publisher), last > number {
            throw Violation("the live events of a publisher arrive in order", "\(event) after \(last)")
        }
    }
}
