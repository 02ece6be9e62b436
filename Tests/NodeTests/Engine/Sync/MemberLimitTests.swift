import CRDT
import Testing

@testable import Engine
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

extension NodeWorld {
    /// A cluster of this size, with a limit of three members.
    fileprivate init(members: Int) {
        self.init(clocksAheadMs: [])
        hasNetwork = true
        for _ in 0..<members { join(seeds: nodes.isEmpty ? [] : [0]) }
    }

    /// Starts an empty node, and gives it time to join.
    fileprivate mutating func join(seeds: [Int], as name: String? = nil, size: Int = 1) {
        add {
            $0.seeds = seeds.map { Address(ipv4: 0x7f00_0001 + UInt32($0), port: 7946) }
            ($0.founding, $0.joins, $0.clusterSize, $0.limits.roster) = (.local, !seeds.isEmpty, size, 3)
            $0.name = name ?? $0.name
        }
        run(milliseconds: 20_000)
    }

    fileprivate func rosterSize(at i: Int) -> Int { nodes[i].engine.kernel.cluster.roster.members.count }
    fileprivate func hasJoined(_ i: Int) -> Bool { nodes[i].engine.kernel.admission.isComplete }
}

@Suite("The limit on members")
struct MemberLimitTests {
    @Test("A further node is refused with advice, and joins once a former member is removed")
    func refused() {
        var world = NodeWorld(members: 3)
        world.cutOff = [2]
        world.run(milliseconds: 20_000)
        world.join(seeds: [0, 1])
        #expect(!world.hasJoined(3) && (0...1).allSatisfy { world.rosterSize(at: $0) == 3 })
        for i in [0, 3] { #expect(world.lines[i].contains { $0.contains("n3 cannot join, because the cluster has") }) }
        let refusal = world.post(3, #"{"topic":"a","type":"b","source":"c"}"#)
        #expect(refusal.status == 503 && refusal.message.contains("hypha member remove"))

        world.begin(.delete("/api/cluster/members/n2"), at: 0)
        world.run(milliseconds: 120_000)
        #expect(world.hasJoined(3) && world.rosterSize(at: 0) == 3)
    }

    @Test("An empty node takes the place of the member that it replaces")
    func replacing() {
        var world = NodeWorld(members: 3)
        world.cutOff = [2]
        world.join(seeds: [0], as: "n2")
        #expect(world.hasJoined(3) && world.rosterSize(at: 0) == 3)
        #expect(!world.lines.joined().contains { $0.contains("cannot join") })
    }

    @Test("Members from both sides of a partition stay, beyond the limit, and no further one is admitted")
    func healed() {
        var world = NodeWorld(members: 2)
        world.cutOff = [1, 3]
        world.join(seeds: [0])
        world.join(seeds: [1])
        world.cutOff = []
        world.run(milliseconds: 60_000)
        world.join(seeds: [0, 1, 2, 3])
        for i in 0..<4 {
            #expect(world.nodes[i].engine.kernel.admission == .voter && world.rosterSize(at: i) == 4)
            #expect(world.nodes[i].engine.kernel.cluster.mesh.linkedPeers.count == 3)
        }
        #expect(!world.hasJoined(4))
    }

    @Test("Refused nodes do not found a cluster among themselves")
    func noFounding() {
        var world = NodeWorld(members: 3)
        world.join(seeds: [0], size: 2)
        world.join(seeds: [0, 3], size: 2)
        world.run(milliseconds: 60_000)
        #expect(world.rosterSize(at: 0) == 3 && world.rosterSize(at: 3) == 2)
        #expect(world.nodes[3...].allSatisfy { $0.engine.kernel.admission == .joining })
    }

    @Test("A roster of any size fits into a hello, and lists the present members")
    func longRoster() throws {
        let members = (1...5_000 as ClosedRange<UInt32>).map { number in
            var member = Member(
                replica: ReplicaID(UInt64(number)), name: "\(number)" + String(repeating: "n", count: Member.nameLimit),
                gossip: Address(ipv4: number, port: 7946), incarnation: Incarnation(epoch: 1),
                state: number == 4_000 ? .alive : .dead)
            member.admission = .joining
            return member
        }
        var bytes: [UInt8] = []
        FullRoster(members).encode(into: &bytes)
        var cursor = ByteCursor(bytes.span.bytes)
        let read = try FullRoster(&cursor, bytes.span.bytes)
        #expect(bytes.count < 24 << 10 && !read.refuses(members[3_999]))
    }
}
