import CRDT
import Testing

@testable import Gossip

/// Its random bytes all have one value.
private struct FixedCipher: DatagramCipher {
    var value: UInt8 = 0

    func random(_ count: Int) -> [UInt8] { [UInt8](repeating: value, count: count) }
    func senderKey(_ secret: [UInt8], salt: DatagramSalt) -> any SenderKey { preconditionFailure("no datagrams") }
    func mac(_ secret: [UInt8], _ message: [UInt8]) -> [UInt8] { Array(secret.prefix(16)) }
    func authority(of key: ClusterKey) -> [UInt8] { [0, 0, 0, 0] + key.secret }
}

private func key(_ number: Int) -> ClusterKey {
    let id: [UInt8] = [0, 0, UInt8(number / 256), UInt8(number % 256)]
    return ClusterKey(random: id + [UInt8](repeating: id[3], count: 32), createdMs: UInt64(number))
}

extension KeyRing {
    /// The ring of a node that has only this key, and has created a keyset from it.
    fileprivate init(adopting number: Int, atMs: UInt64) {
        self.init([key(number)])
        prepareContents(FixedCipher())
        createKeyset(authorities: [FixedCipher().authority(of: key(number))], dataKey: key(number).id, nowMs: atMs)
    }

    fileprivate func rotated(to number: Int) -> KeyRing {
        var ring = self
        ring.add(key(number))
        ring.prepareContents(FixedCipher())
        ring.passKeyset(to: key(number), FixedCipher(value: UInt8(number)))
        return merging(ring)
    }

    fileprivate func revoked(for number: Int) -> KeyRing {
        var ring = self
        for old in live { ring.drop(old.id) }
        ring.add(key(number))
        ring.replaceKeyset(for: key(number), FixedCipher(value: UInt8(number)))
        return merging(ring)
    }

    fileprivate func merging(_ other: KeyRing) -> KeyRing {
        var ring = self
        ring.merge(other)
        return ring
    }
}

@Suite("Keysets")
struct KeysetTests {
    private static let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]]
    private let first = KeyRing(adopting: 1, atMs: 100)

    /// Checks that every order of merging has the same result, and returns it.
    private func merged(_ rings: [KeyRing]) -> KeyRing {
        let results = Self.orders.map { rings[$0[0]].merging(rings[$0[1]]).merging(rings[$0[2]]) }
        for result in results { #expect(result == results[0]) }
        return results[0]
    }

    @Test("Concurrent rotations keep the authority and all data keys, also against a node whose clock is behind")
    func concurrentRotations() {
        let rings = [first.rotated(to: 2), first.rotated(to: 3), KeyRing(adopting: 2, atMs: 0)]
        let result = merged(rings)
        #expect(result.keyset?.authorities == first.keyset?.authorities)
        #expect(result.dataKeys.count == 4 && result.live.count == 3)
    }

    @Test("An eviction ends the key of a concurrent rotation, which the evicted member may have")
    func rotationDuringEviction() throws {
        let evicted = first.rotated(to: 3)
        let result = merged([first, first.revoked(for: 2), evicted])
        let keyset = try #require(result.keyset)
        #expect(result.live.map(\.id) == [key(2).id])
        #expect(keyset.authorities != evicted.keyset?.authorities && evicted.dataKey(keyset.dataKey) == nil)
        for old in evicted.dataKeys { #expect(result.dataKey(old.id) == old) }
    }

    @Test("An eviction at a node that has no keyset yet ends the keyset of the others")
    func evictionWithoutKeyset() {
        let result = merged([first, KeyRing(adopting: 1, atMs: 200), KeyRing([key(1)]).revoked(for: 2)])
        #expect(result.keyset == nil)
    }

    @Test("A cut-off outlives a keyset that 0.3.0 has stored without it, and is stored with the keyset")
    func cutoff() throws {
        let revoked = first.revoked(for: 2)
        let cutoff = try #require(revoked.keyset?.cutoff)
        var earlierRelease = revoked.rotated(to: 3)
        earlierRelease.keyset?.cutoff = nil
        let result = merged([first, revoked, earlierRelease])
        #expect(result.keyset?.cutoff == cutoff)

        var read = KeyRing(result.keys)
        let bytes = result.storedKeyset
        try read.mergeStoredKeyset(bytes.span.bytes, isCurrent: true)
        #expect(read.keyset == result.keyset)
    }

    @Test("Rotations add one data key in all, and the first one outlives its forgotten cluster key")
    func manyRotations() {
        var ring = first
        for number in 2...70 {
            ring = ring.rotated(to: number)
            ring.drop(key(number - 1).id)
        }
        #expect(ring[key(1).id] == nil && ring.dataKey(key(1).id) != nil && ring.dataKeys.count == 2)
        #expect(ring.keyset?.authorities == first.keyset?.authorities)
    }

    @Test("At the limit, the oldest data key is forgotten unless it is in use")
    func limit() {
        var other = KeyRing()
        other.dataKeys = (2...KeyRing.maximumDataKeys + 1).map(key).map {
            DataKey(id: $0.id, secret: $0.secret, createdMs: $0.createdMs)
        }
        let ring = first.merging(other)
        #expect(ring.dataKeys.count == KeyRing.maximumDataKeys)
        #expect(ring.dataKey(key(1).id) != nil && ring.dataKey(key(2).id) == nil)
    }

    @Test("A stored keyset is read whole or not at all")
    func stored() throws {
        let ring = first.rotated(to: 2)
        let bytes = ring.storedKeyset
        var read = KeyRing(ring.keys)
        for count in 0..<bytes.count {
            let cut = Array(bytes[..<count])
            try? read.mergeStoredKeyset(cut.span.bytes, isCurrent: true)
        }
        #expect(read.dataKeys.isEmpty)
        try read.mergeStoredKeyset(bytes.span.bytes, isCurrent: false)
        #expect(read.keyset == nil && read.dataKeys == ring.dataKeys)
        try read.mergeStoredKeyset(bytes.span.bytes, isCurrent: true)
        #expect(read == ring)
    }
}
