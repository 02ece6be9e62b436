import CRDT
import Testing

@testable import Gossip

/// These tests send no datagrams.
private struct NoCipher: DatagramCipher, SenderKey {
    func random(_ count: Int) -> [UInt8] { [UInt8](repeating: 1, count: count) }
    func senderKey(_ secret: [UInt8], salt: DatagramSalt) -> any SenderKey { self }
    func mac(_ secret: [UInt8], _ message: [UInt8]) -> [UInt8] { random(16) }
    func authority(of key: ClusterKey) -> [UInt8] { random(36) }
    func seal(_ bytes: inout [UInt8], from start: Int, counter: UInt64) {}
    func open(_ datagram: RawSpan, counter: UInt64) -> [UInt8]? { nil }
}

private func key(_ number: UInt8) -> ClusterKey {
    ClusterKey(random: [UInt8](repeating: number, count: 36), createdMs: UInt64(number))
}

/// The transport of these tests accepts dropped keys, as a real one does until it is notified of the drop.
@Suite("Eviction")
struct EvictionTests {
    /// Nodes 0 to 2 are linked. Node 3 has the key, too.
    private static func world() -> LinkWorld {
        var world = LinkWorld(0)
        world.secrets = Cluster.Secrets(KeyRing([key(1)]), sealing: key(1).id, cipher: NoCipher())
        for replica in 1...4 as ClosedRange<UInt64> { world.add(ReplicaID(replica)) }
        for (a, b) in [(0, 1), (0, 2), (1, 2)] { world.connect(a, b) }
        world.settle()
        return world
    }

    @Test("An evicted member can add no key, and neither gets nor sends entries")
    func evicted() {
        var world = Self.world()
        world.rotate(0, to: key(2), evicting: ReplicaID(3))
        world.settle()
        world.rotate(2, to: key(3))
        world.write(0, "secret")
        world.write(2, "forged")
        world.settle()
        for i in 0...1 { #expect(world.clusters[i].keys.map(\.key.id) == [key(2).id]) }
        #expect(world.states[...2] == [["secret"], [], ["forged"]])
    }

    @Test("A peer that has a key's id with another secret does not count as its holder")
    func damagedKey() {
        var world = Self.world()
        for i in 0...1 { world.rotate(i, to: key(2)) }
        world.rotate(2, to: ClusterKey(id: key(2).id, secret: key(3).secret, createdMs: 2))
        world.settle()
        #expect(world.clusters[0].keys.map(\.holders) == [[ReplicaID(2)], [ReplicaID(2), ReplicaID(3)]])
    }

    @Test("The newest evictions are remembered, whatever their ids, and a merge does not restore older ones")
    func manyEvictions() {
        var ring = KeyRing()
        let members = (1...UInt64(KeyRing.maximumEvictions + 1)).reversed().map { ReplicaID($0) }
        ring.evict(members[0])
        let early = ring
        for member in members[1...] { ring.evict(member) }
        ring.merge(early)
        #expect(ring.evicted == Array(members[1...]))
    }

    @Test("A link that opens under a dropped key is closed before its hello", arguments: [(0, 3), (3, 0)])
    func lateLink(dialler: Int, other: Int) {
        var world = Self.world()
        world.rotate(0, to: key(2), evicting: ReplicaID(3))
        world.rotate(3, to: key(3))
        world.connect(dialler, other)
        world.settle()
        #expect(!world.isLinked(0, 3) && !world.isLinked(3, 0))
        #expect(world.clusters[0].keys.map(\.key.id) == [key(2).id])
    }

    @Test("A link that holds back its hello until after an eviction neither gets the new key nor adds one")
    func lateHello() {
        var world = Self.world()
        world.rotate(3, to: key(3))
        world.connect(3, 0)
        world.rotate(0, to: key(2), evicting: ReplicaID(3))
        world.settle()
        #expect(world.clusters[0].keys.map(\.key.id) == [key(2).id])
        #expect(world.clusters[3].secrets?.ring[key(2).id] == nil)
    }
}
