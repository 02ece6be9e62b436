// This file must use only public declarations, as a package that depends on the library would.
import CRDT
import Gossip
import Testing

/// `GossipNode` values on a virtual network that delivers instantly, in steps of 10 ms.
private struct Network {
    var nodes: [GossipNode<DocumentMap>] = []
    /// One side of a partition.
    var isolated: Set<Int> = []
    /// Every n-th datagram is lost.
    var lossPeriod = Int.max
    private(set) var sent: [[UInt8]] = []
    /// The membership changes that node 0 has reported.
    private(set) var changes: [String] = []
    private(set) var now = Instant(milliseconds: 1_000)

    init(_ size: Int) {
        for _ in 0..<size { add() }
        run(milliseconds: 1_000)
    }

    static func address(_ i: Int) -> Address { Address(ipv4: 0x7f00_0001, port: UInt16(7_000 + i)) }

    mutating func add(cluster: String = "test") {
        let i = nodes.count
        let configuration = SWIM.Configuration(
            id: ReplicaID(UInt64(i + 1)), name: "n\(i)", address: Self.address(i), seeds: [Self.address(0)],
            cluster: cluster, profile: .fast)
        nodes.append(GossipNode(configuration, state: DocumentMap(), randomSeed: UInt64(i), now: now))
    }

    mutating func write(_ change: DocumentMap.Change, at i: Int) throws {
        now = now.advanced(milliseconds: 1)
        var put: [UInt8] = []
        DocumentMap.encode("map", [.create, change], into: &put)
        let stamp = HybridTimestamp(milliseconds: now.milliseconds, replica: ReplicaID(UInt64(i + 1)))
        try nodes[i].state.apply(put.span.bytes, at: stamp)
    }

    mutating func run(milliseconds: UInt64) {
        for _ in 0..<milliseconds / 10 {
            now = now.advanced(milliseconds: 10)
            for i in nodes.indices where nodes[i].nextTick.map({ $0 <= now }) ?? false {
                perform(nodes[i].tick(now: now), from: i)
            }
        }
    }

    mutating func perform(_ effects: [SWIM.Effect], from i: Int) {
        for effect in effects {
            switch effect {
            case .send(let bytes, let address):
                sent.append(bytes)
                let to = Int(address.port) - 7_000
                guard isolated.contains(i) == isolated.contains(to), sent.count % lossPeriod != 0 else { continue }
                perform(nodes[to].receive(bytes.span.bytes, from: Self.address(i), now: now), from: to)
            case .memberChanged(let member, _): if i == 0 { changes.append("\(member.name) \(member.state)") }
            case .log, .left: break
            }
        }
    }

    func values(of field: String) -> [[UInt8]?] { nodes.map { $0.state.value(of: field, in: "map") } }
}

@Suite("The public API of Gossip")
struct GossipNodeTests {
    @Test("Members are reported as they join, leave and die")
    func membership() {
        var network = Network(3)
        #expect(network.nodes.allSatisfy { $0.members.map(\.state) == [.alive, .alive, .alive] })
        network.perform(network.nodes[1].leave(now: network.now), from: 1)
        network.run(milliseconds: 40)
        #expect(network.nodes[1].nextTick == nil)
        network.isolated = [2]
        network.run(milliseconds: 3_000)
        #expect(network.changes == ["n1 alive", "n2 alive", "n1 left", "n2 suspect", "n2 dead"])
    }

    @Test("After a partition heals, all nodes have the later write and the removal")
    func partition() throws {
        var network = Network(5)
        try network.write(.set(field: "removed", value: [1]), at: 0)
        network.run(milliseconds: 500)
        network.isolated = [3, 4]
        try network.write(.set(field: "color", value: [1]), at: 0)
        try network.write(.set(field: "color", value: [2]), at: 4)
        try network.write(.unset(field: "removed"), at: 1)
        network.run(milliseconds: 10_000)
        #expect(network.values(of: "color") == [[1], [1], [1], [2], [2]])
        #expect(network.values(of: "removed") == [nil, nil, nil, [1], [1]])
        network.isolated = []
        network.run(milliseconds: 2_000)
        #expect(network.values(of: "color").allSatisfy { $0 == [2] })
        #expect(network.values(of: "removed").allSatisfy { $0 == nil })
    }

    @Test("A state of more than 32 fragments reaches a new node despite loss, and then only digests are sent")
    func largeState() throws {
        var network = Network(1)
        for i in 0..<200 { try network.write(.set(field: "\(i)", value: Array(repeating: 7, count: 400)), at: 0) }
        #expect(network.nodes[0].state.fragments(maxBytes: 1_400).count > 32)
        network.lossPeriod = 7
        network.add()
        network.run(milliseconds: 2_000)
        #expect(network.nodes[1].state == network.nodes[0].state)
        #expect(network.sent.allSatisfy { $0.count <= 1_400 })
        let before = network.sent.count
        network.run(milliseconds: 500)
        #expect(network.sent[before...].allSatisfy { $0.count < 400 })
    }

    @Test("A node of another cluster does not join, and receives no state")
    func otherCluster() throws {
        var network = Network(1)
        try network.write(.set(field: "color", value: [1]), at: 0)
        network.add(cluster: "other")
        network.run(milliseconds: 1_000)
        #expect(network.nodes.map(\.members.count) == [1, 1] && network.values(of: "color") == [[1], nil])
    }

    @Test("A fragment is ignored if it is truncated, corrupt, or not from a member")
    func invalidFragments() throws {
        var network = Network(2)
        var receiver = network.nodes[1]
        try network.write(.set(field: "color", value: [1]), at: 0)
        network.run(milliseconds: 100)
        let fragment = try #require(network.sent.last { $0[4...5] == ArraySlice("Hs".utf8) })
        func isMerged(_ bytes: [UInt8], from sender: Int = 0) -> Bool {
            _ = receiver.receive(bytes.span.bytes, from: Network.address(sender), now: network.now)
            return receiver.state.exists("map")
        }
        for i in fragment.indices {
            var corrupt = fragment
            corrupt[i] ^= 1
            #expect(!isMerged(corrupt) && !isMerged(Array(fragment[..<i])))
        }
        #expect(!isMerged(fragment, from: 9))
        #expect(isMerged(fragment))
    }
}
