import Testing

import ServiceKit
@testable import Engine
@testable import Gossip
@testable import NodeCore

@Suite("A leaving node with NATS clients")
struct LameDuckTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    /// Links two nodes that accept NATS clients, and connects client 1 to node 0.
    init() {
        for i in 0..<2 { world.tamper(i) { $0.engine.kernel.settings.pubSubAddress = "10.0.0.\(i + 1):4222" } }
        world.link(0, 1)
        world.connect(1, at: 0) { $0.wantsUpdates = true }
    }

    private var isLeaving: Bool { world.nodes[0].engine.kernel.isLeaving }

    private mutating func leave(_ i: Int) {
        world.feed(.leave, [], to: i)
        world.deliver()
    }

    @Test("accepts their messages until the last one has moved, and is no longer advertised")
    mutating func moving() {
        world.connect(2, at: 1)
        world.subscribe(2, "jobs", queue: "q", at: 1)
        #expect(world.nodes[1].core.natsAddresses.count == 2)
        leave(0)
        #expect(world.nodes[1].core.natsAddresses == ["10.0.0.2:4222"])
        world.run(milliseconds: 1_000)
        #expect(!isLeaving)
        world.publish(1, "jobs", "last", isStored: true, at: 0)
        #expect(world.protocolLines(2, at: 1).count == 1)
        world.feed(.subjects(.closed(SessionID(1))), [], to: 0)
        #expect(isLeaving)
    }

    @Test("waits two seconds for a client that stays")
    mutating func staying() {
        leave(0)
        world.run(milliseconds: 1_900)
        #expect(!isLeaving)
        world.run(milliseconds: 200)
        #expect(isLeaving)
    }

    @Test("does not wait for a client that cannot receive the notice")
    mutating func withoutUpdates() {
        world.connect(1, at: 0)
        leave(0)
        #expect(isLeaving)
    }

    @Test("stops waiting when no other node is left to move to")
    mutating func allLeave() {
        leave(0)
        #expect(!isLeaving)
        leave(1)
        #expect(isLeaving)
    }
}
