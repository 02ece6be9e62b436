import CRDT
import Testing

@testable import Engine
@testable import Gossip
@testable import NodeCore
@testable import ServiceKit

extension NodeWorld {
    /// A network of empty nodes. Each element of `seeds` has the indexes of one node's seeds.
    fileprivate init(_ founding: Founding, size: Int = 1, seeds: [[Int]]) {
        self.init(clocksAheadMs: [])
        hasNetwork = true
        for list in seeds { add(founding, size: size, seeds: list) }
    }

    /// Later nodes get lower ids, so that the first is not the founder by chance.
    fileprivate mutating func add(_ founding: Founding, size: Int = 1, seeds: [Int]) {
        add(replica: ReplicaID(0xff - UInt64(nodes.count))) {
            $0.seeds = seeds.map { Address(ipv4: 0x7f00_0001 + UInt32($0), port: 7946) }
            ($0.founding, $0.clusterSize, $0.joins) = (founding, size, !seeds.isEmpty)
        }
    }

    fileprivate var ids: [ClusterID?] { nodes.map { $0.engine.kernel.cluster.id } }
    fileprivate var admissions: [Admission] { nodes.map { $0.engine.kernel.admission } }

    fileprivate var isOneCluster: Bool {
        Set(ids).count == 1 && nodes.allSatisfy { $0.engine.kernel.cluster.roster.voters.count == nodes.count }
            && admissions.allSatisfy { $0 == .voter }
    }

    fileprivate mutating func found(_ i: Int) throws {
        try act(i) { core, reaction in _ = try core.engine.found(&reaction) }
    }
}

@Suite("Founding and joining a cluster")
struct JoiningTests {
    @Test("Empty nodes on a network refuse requests until an operator founds their cluster")
    func onRequest() throws {
        var world = NodeWorld(.onRequest, seeds: [[], [0], [0, 1]])
        world.run(milliseconds: 30_000)
        #expect(world.ids == [nil, nil, nil])
        let refusal = world.post(0, #"{"topic":"a","type":"b","source":"c"}"#)
        #expect(refusal.status == 503 && refusal.message.contains("hypha init"))
        try world.found(1)
        world.run(milliseconds: 10_000)
        #expect(world.isOneCluster)
        #expect(throws: (any Error).self) { try world.found(0) }
    }

    @Test(
        "As many empty nodes as the cluster size found one cluster, whatever their seeds",
        arguments: [[[], [0], [0]], [[1, 2], [0, 2], [0, 1]], [[1], [0], [0]], [[], [0], [1], [2], [3]]])
    func bySize(seeds: [[Int]]) {
        var world = NodeWorld(.onRequest, size: 3, seeds: seeds)
        world.run(milliseconds: 20_000)
        #expect(world.isOneCluster)
    }

    @Test("Fewer nodes than the cluster size found none")
    func tooFew() {
        var world = NodeWorld(.onRequest, size: 3, seeds: [[], [0]])
        world.run(milliseconds: 30_000)
        #expect(world.ids == [nil, nil])
    }

    @Test("On loopback, empty nodes found a cluster only if no seed of any of them is silent")
    func silentSeed() {
        var world = NodeWorld(.local, seeds: [[], [0, 2], [1]])
        world.cutOff = [0]
        world.run(milliseconds: 30_000)
        #expect(world.ids.dropFirst() == [nil, nil])
        world.cutOff = []
        world.run(milliseconds: 30_000)
        #expect(world.isOneCluster)

        var mutual = NodeWorld(.local, seeds: [[1], [0]])
        mutual.run(milliseconds: 10_000)
        #expect(mutual.isOneCluster)
    }

    @Test("Two clusters of one name stay apart, also through an empty node that calls both")
    func apart() throws {
        var world = NodeWorld(.onRequest, seeds: [[], [0]])
        try world.found(0)
        try world.found(1)
        world.add(.onRequest, seeds: [0, 1])
        world.run(milliseconds: 30_000)
        #expect(world.ids[0] != world.ids[1] && world.admissions[2] == .voter)
        for node in world.nodes {
            let members = node.engine.kernel.cluster.roster.members.map(\.replica)
            let alike = world.nodes.filter { $0.engine.kernel.cluster.id == node.engine.kernel.cluster.id }.map {
                $0.engine.kernel.replica
            }
            #expect(members == alike.sorted())
        }
        #expect(world.lines[1].contains { $0.contains("belongs to the cluster") })
    }

    @Test("An empty node does not join a caller that is not among its seeds")
    func unexpectedCaller() throws {
        var world = NodeWorld(.onRequest, seeds: [[], [0], [1]])
        world.cutOff = [0]
        try world.found(2)
        world.run(milliseconds: 30_000)
        #expect(world.ids[1] == nil)
    }

    @Test("A node without a disk does not replace a member with one")
    func withoutDisk() {
        func member(_ id: UInt64, isDurable: Bool) -> Member {
            Member(
                replica: ReplicaID(id), name: "a", gossip: Address(ipv4: 1, port: 1),
                incarnation: Incarnation(epoch: 1),
                isDurable: isDurable)
        }
        #expect(!member(2, isDurable: false).replaces(member(1, isDurable: true), isNameShared: false))
        #expect(member(2, isDurable: true).replaces(member(1, isDurable: true), isNameShared: false))
    }
}
