import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore

@Suite("An id that two topics use")
struct EventKeyTests {
    @Test("names two events after a partition", arguments: [false, true])
    func partition(healsBySnapshot: Bool) {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 3_000)
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        for (node, topic) in [(0, "harmless"), (2, "orders")] {
            #expect(world.post(node, GroupWorld.event(1, topic: topic)).status == 201)
        }
        if healsBySnapshot { world.healByMerging() } else { world.cutOff = [] }
        world.run(milliseconds: 20_000)
        for node in 0..<3 {
            for topic in ["harmless", "orders"] {
                #expect(world.send(node, .get("/api/events/topic/\(topic)")).list.count == 1)
                #expect(world.post(node, GroupWorld.event(1, topic: topic)).status == 200)
            }
        }
    }

    @Test("is in flight once in a group, so an acknowledgement finishes one event")
    func group() {
        var it = GroupWorld(nodes: 1)
        it.consume(1, at: 0, filter: #"{"topic":"work.*"}"#)
        it.silent = [1]
        it.post(1, at: 0, topic: "work.a")
        it.post(1, at: 0, topic: "work.b")
        for count in 1...2 {
            it.run(200)
            #expect(it.deliveries.map(\.attempt) == Array(repeating: 1, count: count))
            it.acknowledge(id(1), session: 1, at: 0)
        }
        it.run(200)
        #expect(it.open(0) == 0)
    }
}
