import CRDT
import JSON
import Testing

@testable import Engine
@testable import Events
@testable import Gossip
@testable import NodeCore
@testable import ServiceKit

extension NodeWorld {
    /// Three nodes that have found each other.
    fileprivate static func three(withStores: Bool = false) throws -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<3 {
            if withStores { try world.addWithStore(profile: .fast) } else { world.add(profile: .fast) }
        }
        world.run(milliseconds: 2_000)
        return world
    }

    /// The status code and the `status` field of each node's `/health`.
    fileprivate mutating func health() -> [String] {
        nodes.indices.map { i in
            let response = send(i, .get("/health"))
            return "\(response.status) \(response.object["status"] as? String ?? "")"
        }
    }

    fileprivate func roster(at i: Int) -> [String] {
        nodes[i].engine.kernel.cluster.roster.members.map(\.name).sorted()
    }

    /// Whether, as node `i` sees it, a node coordinates any of 50 keys that prefer it.
    fileprivate func coordinates(_ node: Int, at i: Int) -> Bool {
        let id = nodes[node].engine.kernel.replica
        return (0..<50).contains {
            nodes[i].engine.handover.coordinator(of: [UInt8($0)], preferred: id, nodes[i].engine.kernel) == id
        }
    }
}

@Suite("The roster and health of a node")
struct HealthTests {
    @Test("A node that is alone stays healthy, and never becomes a majority")
    func alone() throws {
        var world = try NodeWorld.three()
        world.cutOff = [2]
        world.run(milliseconds: 45_000)
        #expect(world.nodes[2].engine.kernel.cluster.membership.members.count == 1)
        #expect(world.nodes[2].engine.kernel.majority == Majority(reachable: 1, needed: 2))
        #expect(world.nodes[0].engine.kernel.majority == Majority(reachable: 2, needed: 2))
        #expect(world.health() == ["200 ok", "200 ok", "200 ok"])
    }

    @Test("A removal replicates; the removed node's earlier writes are merged and its later ones get 503")
    func removal() throws {
        var world = try NodeWorld.three()
        world.cutOff = [2]
        #expect(world.post(2, event(1)).status == 201)
        world.run(milliseconds: 45_000)
        #expect(world.roster(at: 1) == ["n0", "n1", "n2"])
        #expect(world.send(0, .delete("/api/cluster/members/n2")).status == 204)
        world.run(milliseconds: 1_000)
        #expect(world.roster(at: 1) == ["n0", "n1"])

        world.cutOff = []
        world.run(milliseconds: 20_000)
        #expect((0..<3).allSatisfy { world.roster(at: $0) == ["n0", "n1"] })
        #expect(world.send(0, .get("/api/events?limit=10")).text.contains(id(1)))
        let refusal = world.post(2, event(2))
        #expect(refusal.status == 503 && refusal.message.contains("removed"))
        #expect(world.health() == ["200 ok", "200 ok", "503 removed"])
        #expect(!world.coordinates(2, at: 0))
    }

    @Test("A removal without a majority needs force, and the majority cancels it without refusing a write")
    func forcedRemoval() throws {
        var world = try NodeWorld.three()
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        let refusal = world.send(2, .delete("/api/cluster/members/n0"))
        #expect(refusal.status == 409 && refusal.message.contains("--force"))
        #expect(world.send(2, .delete("/api/cluster/members/n0?force=true")).status == 204)
        #expect(world.roster(at: 2) == ["n1", "n2"])

        world.cutOff = []
        for _ in 0..<1_000 {
            world.run(milliseconds: 20)
            try #require(!world.nodes[0].engine.kernel.isRemoved && world.roster(at: 1).count == 3)
        }
        #expect(world.roster(at: 2) == ["n0", "n1", "n2"])
    }

    @Test("A node with a full disk coordinates nothing and serves no stale reads until it has space again")
    func fullDisk() throws {
        var world = try NodeWorld.three(withStores: true)
        #expect(world.coordinates(2, at: 0))
        world.fullDisks = [2]
        for number in 1...2 {
            _ = world.write(0, "local", event(number))
            world.run(milliseconds: 1_000)
        }
        #expect(world.health() == ["200 ok", "200 ok", "503 read-only"])
        #expect((0..<3).allSatisfy { !world.coordinates(2, at: $0) })
        #expect(world.send(2, .get("/api/events?limit=10")).status == 503)

        world.fullDisks = []
        world.run(milliseconds: 5_000)
        #expect(world.health() == ["200 ok", "200 ok", "200 ok"])
        #expect(world.coordinates(2, at: 0))
        #expect(world.send(2, .get("/api/events?limit=10")).list.count == 2)
    }

    @Test("A node that cannot apply its peers' writes is far behind until it catches up")
    func farBehind() throws {
        var world = try NodeWorld.three()
        world.lostFrames = [2: [.entries]]
        #expect(world.post(0, event(1)).status == 201)
        world.run(milliseconds: 2_000)
        #expect(world.health() == ["200 ok", "200 ok", "200 ok"])
        world.run(milliseconds: 6_000)
        #expect(world.health() == ["200 ok", "200 ok", "503 far behind"])
        #expect(!world.coordinates(2, at: 0))

        world.lostFrames = [:]
        for peer in 0..<2 { world.unlink(peer, 2) }
        world.run(milliseconds: 3_000)
        #expect(world.health() == ["200 ok", "200 ok", "200 ok"])
        #expect(world.coordinates(2, at: 0))
    }

    @Test("A node whose writes no peer applies is not replicating, and stops coordinating")
    func notReplicating() throws {
        var world = try NodeWorld.three()
        // The peers do not learn that they lack an entry, so they do not report being far behind.
        world.lostFrames = [1: [.entries, .have, .done], 2: [.entries, .have, .done]]
        #expect(world.post(0, event(1)).status == 201)
        world.run(milliseconds: 8_000)
        #expect(world.health() == ["503 not replicating", "200 ok", "200 ok"])
        #expect(!world.coordinates(0, at: 0))

        world.lostFrames = [:]
        for peer in 1...2 { world.unlink(0, peer) }
        world.run(milliseconds: 3_000)
        #expect(world.health() == ["200 ok", "200 ok", "200 ok"])
    }
}
