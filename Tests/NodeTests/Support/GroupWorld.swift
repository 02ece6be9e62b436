import Foundation
import Gossip
import Testing

@testable import Chats
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit

/// One delivery of an event to a consumer.
struct ReceivedEvent: Equatable {
    let node: Int
    let session: UInt64
    let id: String
    let attempt: Int
}

/// A connected cluster with queue group consumers. By default, consumers acknowledge every event at once.
struct GroupWorld {
    var world = NodeWorld(clocksAheadMs: [])
    /// All deliveries, in order.
    private(set) var deliveries: [ReceivedEvent] = []
    /// Sessions that acknowledge nothing.
    var silent: Set<UInt64> = []
    /// Nodes whose consumers no longer read or acknowledge anything.
    var dead: Set<Int> = []
    private var seen: [Int] = []
    private(set) var posted: [String] = []
    /// The messages to consumers that are not events.
    private(set) var notices: [String] = []

    /// Starts the nodes and waits until they form a full mesh.
    init(nodes: Int, replication: Replication.Settings = .init()) {
        world.hasNetwork = true
        for _ in 0..<nodes { world.add(replication: replication, profile: .fast) }
        seen = Array(repeating: 0, count: nodes)
        run(3_000)
        for i in 0..<nodes { #expect(world.nodes[i].engine.kernel.cluster.mesh.linkedPeers.count == nodes - 1) }
    }

    static let topic = #"{"topic":"work.>"}"#

    /// Connects a consumer. `options` are extra JSON fields for its `subscribe` command.
    mutating func consume(
        _ session: UInt64, at node: Int, _ group: String = "g", filter: String = GroupWorld.topic,
        options: String = ""
    ) {
        world.open(session, at: node)
        world.sendText(
            session, #"{"type":"subscribe","group":"\#(group)","filter":\#(filter),"ref":1\#(options)}"#, to: node)
        work()
    }

    static func event(_ number: Int, topic: String = "work.a") -> String {
        #"{"id":"\#(NodeTests.id(number))","topic":"\#(topic)","type":"t","source":"s","data":{"n":\#(number)}}"#
    }

    mutating func post(_ number: Int, at node: Int, topic: String = "work.a") {
        let response = world.post(node, Self.event(number, topic: topic))
        #expect(response.status == 201, "\(response.text)")
        posted.append(NodeTests.id(number))
        work()
    }

    mutating func acknowledge(_ id: String, session: UInt64, at node: Int, _ group: String = "g", nack: Int? = nil) {
        let type = nack == nil ? "ack" : "nack"
        let delay = nack.map { ",\"delay_ms\":\($0)" } ?? ""
        world.sendText(session, #"{"type":"\#(type)","group":"\#(group)","id":"\#(id)"\#(delay)}"#, to: node)
    }

    /// Lets the consumers read and acknowledge events until no more arrive.
    mutating func work() {
        var isBusy = true
        while isBusy {
            isBusy = false
            world.deliver()
            for node in seen.indices where !dead.contains(node) {
                let frames = world.sent[node][seen[node]...]
                seen[node] = world.sent[node].count
                for frame in frames {
                    let object =
                        (try? JSONSerialization.jsonObject(with: Data(frame.text.utf8))) as? [String: Any] ?? [:]
                    guard object["type"] as? String == "event", let group = object["group"] as? String else {
                        notices.append(frame.text)
                        continue
                    }
                    let id = (object["data"] as? [String: Any])?["id"] as? String ?? ""
                    let session = frame.session.rawValue
                    deliveries.append(
                        ReceivedEvent(node: node, session: session, id: id, attempt: object["attempt"] as? Int ?? 0))
                    if !silent.contains(session) { acknowledge(id, session: session, at: node, group) }
                    isBusy = true
                }
            }
        }
    }

    mutating func run(_ milliseconds: UInt64) {
        for _ in 0..<max(1, milliseconds / 10) {
            world.run(milliseconds: min(10, milliseconds))
            work()
        }
    }

    /// The number of deliveries of each event id.
    var counts: [String: Int] { Dictionary(deliveries.map { ($0.id, 1) }, uniquingKeysWith: +) }
    /// Duplicate deliveries that are not marked as such: the same event arrived more than once as attempt 1.
    var unexplained: [ReceivedEvent] {
        deliveries.filter { counts[$0.id]! > 1 && $0.attempt == 1 }.filter { first in
            deliveries.contains { $0.id == first.id && $0 != first && $0.attempt == 1 }
        }
    }

    mutating func group(_ node: Int, _ name: String = "g") -> [String: Any] {
        world.send(node, .get("/api/groups/\(name)")).object
    }

    /// The `open` count of the group `g`, as one node reports it.
    mutating func open(_ node: Int) -> Int { group(node)["open"] as? Int ?? -1 }
}
