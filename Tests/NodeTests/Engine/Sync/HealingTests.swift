import CRDT
import Foundation
import Gossip
import Testing
@testable import Graph
@testable import JSON

@testable import Access
@testable import Chats
@testable import Engine
@testable import Events
@testable import NodeCore
@testable import ServiceKit

@Suite("Reports after a partition") struct HealingTests {
    /// Three nodes, the third of which was partitioned until each side declared the other dead.
    private func divided(durable: Bool = false) -> (NodeWorld, node: String) {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 3_000)
        let node = world.send(0, .post("/api/graph/nodes"), #"{"type":"plan","data":{"a":1,"b":1}}"#).id
        world.run(milliseconds: 500)
        world.cutOff = [2]
        world.run(milliseconds: 6_000)
        for i in 0..<2 { #expect(world.nodes[i].engine.partitions.separations.count == 1) }
        #expect(world.nodes[2].engine.partitions.separations.count == 2)
        return (world, node)
    }

    private func heal(_ world: inout NodeWorld) {
        world.cutOff = []
        world.run(milliseconds: 6_000)
    }

    /// The data of a node's events about healed partitions, newest first.
    private func healed(_ world: inout NodeWorld, _ i: Int) -> [[String: Any]] {
        world.send(i, .get("/api/events/topic/hypha.cluster?limit=100")).list
            .filter { $0["type"] as? String == "cluster.healed" }.compactMap { $0["data"] as? [String: Any] }
    }

    private func conflicts(_ heal: [String: Any]) -> [[String: Any]] { heal["conflicts"] as? [[String: Any]] ?? [] }

    @Test("One node reports a heal once, to all nodes")
    func once() {
        var (world, _) = divided()
        heal(&world)
        for i in 0..<3 {
            let told = healed(&world, i)
            #expect(told.count == 1)
            #expect(told.first?["conflict_count"] as? Int == 0)
            #expect(told.first?["complete"] as? Bool == true)
            #expect(!world.nodes[i].engine.partitions.isWatching)
        }
        #expect(world.nodes.map { $0.engine.partitions.counters.reports } == [1, 0, 0])
        let sides = healed(&world, 1).first?["sides"] as? [[[String: String]]]
        #expect(sides?.map { $0.map { $0["name"] } } == [["n0", "n1"], ["n2"]])
    }

    @Test("A field written on both sides is reported with the winning and the losing value")
    func field() {
        var (world, node) = divided()
        _ = world.send(2, .patch("/api/graph/nodes/\(node)"), #"{"data":{"a":3,"c":3}}"#)
        world.run(milliseconds: 10)
        _ = world.send(1, .patch("/api/graph/nodes/\(node)"), #"{"data":{"a":2,"b":2}}"#)
        heal(&world)
        let told = healed(&world, 0)
        #expect(told.count == 1)
        let found = told.first.map(conflicts) ?? []
        #expect(found.count == 1)
        #expect(found.first?["kind"] as? String == "overwritten_field")
        #expect(found.first?["subject"] as? String == "node/\(node)")
        #expect(found.first?["detail"] as? String == "data/a")
        #expect(found.first?["kept"] as? String == "2")
        #expect(found.first?["lost"] as? String == "3")
    }

    @Test("Writes of a caller whose last token the other side had revoked are reported", arguments: [0, 2])
    func revoked(at side: Int) {
        var (world, _) = divided()
        let digest = [UInt8](repeating: 7, count: 32)
        for (id, subject) in [("t1", "ada"), ("t2", "bob"), ("t3", "bob")] {
            let token = NewToken(id: id, text: id, digest: digest)
            #expect(
                world.send(0, .post("/api/access/tokens").attaching(token), #"{"subject":"\#(subject)"}"#).status == 201
            )
        }
        heal(&world)
        world.cutOff = [2]
        world.run(milliseconds: 6_000)
        for id in ["t1", "t2"] { #expect(world.send(side, .delete("/api/access/tokens/\(id)")).status == 204) }
        world.run(milliseconds: 100)
        for (id, name) in [("t1", "ada"), ("t3", "bob")] {
            let caller = Credential(nil, .token(id, digest: digest))
            let body = #"{"topic":"jobs","type":"t","source":"\#(name)"}"#
            let response = world.feed(
                .request(RequestID(1), .post("/api/events"), by: caller), Array(body.utf8), to: 2 - side)
            #expect(response?.status == 201)
        }
        heal(&world)
        let found = healed(&world, 1).first.map(conflicts) ?? []
        #expect(found.map { $0["kind"] as? String } == ["wrote_after_revocation"])
        #expect(found.first?["detail"] as? String == "ada")
    }

    @Test("Sequential writes and concurrent writes of the same value are no conflicts", arguments: [false, true])
    func causes(isOld: Bool) {
        var (world, node) = divided()
        // The majority side writes twice. All nodes had read the third node's writes before the partition.
        _ = world.send(0, .patch("/api/graph/nodes/\(node)"), #"{"data":{"a":2}}"#)
        _ = world.send(1, .patch("/api/graph/nodes/\(node)"), #"{"data":{"a":3}}"#)
        // The other side writes the same value, which is not a conflict.
        if isOld { _ = world.send(2, .patch("/api/graph/nodes/\(node)"), #"{"data":{"a":3}}"#) }
        heal(&world)
        // Writes after the partition has healed are sequential, not concurrent.
        _ = world.send(2, .patch("/api/graph/nodes/\(node)"), #"{"data":{"a":4}}"#)
        world.run(milliseconds: 1_000)
        let told = healed(&world, 1)
        #expect(told.count == 1)
        #expect(told.first?["conflict_count"] as? Int == 0)
    }

    @Test("A conflict names the last value of each side", arguments: [0, 2])
    func lastValues(first: Int) {
        var (world, node) = divided()
        for (i, value) in [(first, 2), (2 - first, 3), (2 - first, 4)] {
            _ = world.send(i, .patch("/api/graph/nodes/\(node)"), #"{"data":{"a":\#(value)}}"#)
            world.run(milliseconds: 10)
        }
        heal(&world)
        let found = healed(&world, 1).flatMap(conflicts)
        #expect(found.map { [$0["kept"] as? String, $0["lost"] as? String] } == [["4", "2"]])
    }

    @Test("A document removed on one side and written on the other is a conflict")
    func removed() {
        var (world, node) = divided()
        _ = world.send(0, .patch("/api/graph/nodes/\(node)"), #"{"data":{"a":2}}"#)
        world.run(milliseconds: 10)
        _ = world.send(2, .delete("/api/graph/nodes/\(node)"))
        heal(&world)
        let found = healed(&world, 0).first.map(conflicts) ?? []
        #expect(found.map { $0["detail"] as? String } == ["data/a"])
        #expect(found.first?["kept"] as? String == "removed")
    }

    @Test("If the reporting node is gone, the next one reports")
    func succession() {
        var (world, _) = divided()
        world.cutOff = []
        world.run(milliseconds: 50)
        // Hold back all frames from node 0.
        world.silent = [0]
        world.run(milliseconds: 6_000)
        #expect(healed(&world, 2).count >= 1)
        #expect(
            world.nodes[1].engine.partitions.counters.reports + world.nodes[2].engine.partitions.counters.reports >= 1)
    }

    @Test("Another node's report replaces only the conflicts that it lists", arguments: 0...2)
    func overlappingReports(listedCount: Int) {
        let (me, peer) = (ReplicaID(1), ReplicaID(2))
        var tracker = PartitionTracker()
        for state in [MemberState.dead, .alive] {
            let member = Member(
                replica: peer, name: "peer", gossip: Address(ipv4: 0x0a00_0002, port: 7946),
                incarnation: Incarnation(epoch: 1), state: state)
            tracker.follow([member], me: me, nowMs: 0, now: Instant(milliseconds: 0), known: VersionVector()) { _ in
                VersionVector()
            }
        }
        let found = ["a", "b"].map {
            Conflict(kind: .overwrittenField, subject: "context/global", detail: $0, kept: "1", lost: "2")
        }
        for conflict in found { tracker.note(conflict) }
        tracker.reported([me, peer], listing: found.prefix(listedCount).compactMap { Conflict(json: $0.json) })
        #expect(tracker.takeReport()?.conflicts == (listedCount == 2 ? nil : Array(found[listedCount...])))
    }

    @Test("Clients cannot publish on system topics, assigned or not")
    func reserved() {
        var world = NodeWorld()
        for topic in [
            "hypha.cluster", "AgentLifecycle", "Messages", "hypha.context.a", "hypha.tasks", "hypha.tasks.t",
            "hypha.tasks.t.output", "hypha.tasks.t.u.input", "hypha.direct_messages", "hypha.replies",
            "hypha.unassigned",
            #"\u0068ypha.audit.x"#,
        ] {
            let response = world.post(0, #"{"topic":"\#(topic)","type":"t","source":"s"}"#)
            #expect(response.status == 400)
            #expect(response.message.contains("only nodes may publish on system topics"))
        }
        for topic in ["hypha.tasks.t.input", "hypha.replies.r", "hypha.dead_letters.a.b", "hypha", "hyphae.audit"] {
            #expect(world.post(0, #"{"topic":"\#(topic)","type":"t","source":"s"}"#).status == 201)
        }
    }
}
