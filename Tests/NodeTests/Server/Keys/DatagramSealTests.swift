import CRDT
import Soak
import Testing
import Transport

@testable import Gossip
@testable import Server

/// Nodes that send each other datagrams, with the ciphers that a node uses.
private struct Ends {
    static let key = ClusterKey(random: [UInt8](repeating: 5, count: 36), createdMs: 0)
    static let other = ClusterKey(random: [UInt8](repeating: 6, count: 36), createdMs: 1)
    static let third = ClusterKey(random: [UInt8](repeating: 7, count: 36), createdMs: 2)
    let cipher: SystemCipher
    var now = Instant(milliseconds: 5_000_000)

    init() throws { cipher = SystemCipher(library: try OpenSSL.shared.get()) }

    func seal(_ keys: [ClusterKey] = [key]) -> DatagramSeal {
        DatagramSeal(cipher, keys, sealing: keys[0].id, profile: .lan)
    }

    /// The keys of a node that has dropped `dropped`, in the form that `DatagramSeal` takes.
    func ring(_ live: [ClusterKey], dropped: [ClusterKey] = []) -> [ClusterKey] {
        var ring = KeyRing(live + dropped)
        ring.prepareContents(cipher)
        for key in dropped { ring.drop(key.id) }
        return ring.ordered
    }

    /// The response of a peer that has replaced `key` with `other` to a datagram under `key`; empty if there is none.
    func refusal(to sender: inout DatagramSeal, textBytes: Int = 44, isConfirmed: Bool = true) -> [UInt8] {
        var peer = seal(ring([Self.other], dropped: [Self.key]))
        if isConfirmed { peer.confirmDrops() }
        var bytes: [UInt8] = []
        let text = [UInt8](repeating: 1, count: textBytes)
        let copies = sender.seal(text.span.bytes, to: Self.address(2), isAway: true, now: now, into: &bytes)
        // The copy under the oldest key comes last.
        let datagram = Array(bytes[copies[copies.count - 1]])
        guard case .response(let reply, _) = peer.open(datagram.span.bytes, from: Self.address(1), now: now) else {
            return []
        }
        return reply
    }

    static func address(_ host: UInt32) -> Address { Address(ipv4: 0x0a00_0000 + host, port: 7946) }

    /// What `receiver` reads of a datagram from host 1; `sender` answers a challenge.
    func pass(_ text: [UInt8], from sender: inout DatagramSeal, to receiver: inout DatagramSeal) -> [UInt8]? {
        var bytes: [UInt8] = []
        sender.seal(text.span.bytes, to: Self.address(2), isAway: false, now: now, into: &bytes)
        return read(bytes, &receiver, answeredBy: &sender)
    }

    func read(_ bytes: [UInt8], _ receiver: inout DatagramSeal, answeredBy sender: inout DatagramSeal) -> [UInt8]? {
        switch receiver.open(bytes.span.bytes, from: Self.address(1), now: now) {
        case .datagram(let text):
            receiver.endResponse()
            return text
        case .response(let challenge, provesKey: false):
            #expect(challenge.count == 54)
            if case .response(let proof, provesKey: true) = sender.open(
                challenge.span.bytes, from: Self.address(2), now: now)
            {
                _ = receiver.open(proof.span.bytes, from: Self.address(1), now: now)
            }
            return nil
        default: return nil
        }
    }
}

@Suite("Sealed datagrams")
struct DatagramSealTests {
    @Test("An unknown sender with the key answers a challenge, and is accepted from then on")
    func proof() throws {
        let ends = try Ends()
        var (a, b) = (ends.seal(), ends.seal())
        #expect(ends.pass([1, 2, 3], from: &a, to: &b) == nil)
        #expect(ends.pass([1, 2, 3], from: &a, to: &b) == [1, 2, 3])
        #expect(b.counters.challenged == 1)
        var c = ends.seal()
        c.introduce(a.salt, after: a.counter(at: ends.now), now: ends.now)
        #expect(ends.pass([4], from: &a, to: &c) == [4], "its salt came over a link")
    }

    @Test("A datagram with any changed bit is refused")
    func bits() throws {
        let ends = try Ends()
        var (a, b) = (ends.seal(), ends.seal())
        b.introduce(a.salt, after: 0, now: ends.now)
        var bytes: [UInt8] = []
        a.seal(([1, 2, 3] as [UInt8]).span.bytes, to: Ends.address(2), isAway: false, now: ends.now, into: &bytes)
        for bit in 0..<bytes.count * 8 {
            var changed = bytes
            changed[bit / 8] ^= 1 << UInt8(bit % 8)
            #expect(ends.read(changed, &b, answeredBy: &a) == nil, "bit \(bit)")
        }
        #expect(ends.read(bytes, &b, answeredBy: &a) == [1, 2, 3])
    }

    @Test("A replayed datagram is refused: at once, after the receiver's restart, and after the sender's")
    func replays() throws {
        var ends = try Ends()
        var (a, b) = (ends.seal(), ends.seal())
        b.introduce(a.salt, after: 0, now: ends.now)
        var recorded: [[UInt8]] = []
        for number in 0..<100 {
            recorded.append([])
            a.seal(
                [UInt8(number)].span.bytes, to: Ends.address(2), isAway: false, now: ends.now, into: &recorded[number])
            #expect(ends.read(recorded[number], &b, answeredBy: &a) == [UInt8(number)])
        }
        var nobody = ends.seal([Ends.other])
        for datagram in recorded { #expect(ends.read(datagram, &b, answeredBy: &nobody) == nil) }
        #expect(b.counters.replayed == 100)
        // The receiver starts again: nobody answers its challenges.
        b = ends.seal()
        for datagram in recorded { #expect(ends.read(datagram, &b, answeredBy: &nobody) == nil) }
        // After a restart the sender has a new salt, and its challenge responses are not valid for the old one.
        var later = ends.seal()
        #expect(ends.pass([7], from: &later, to: &b) == nil)
        #expect(ends.pass([7], from: &later, to: &b) == [7])
        for datagram in recorded { #expect(ends.read(datagram, &b, answeredBy: &nobody) == nil) }
        ends.now = ends.now.advanced(milliseconds: 3_600_000)
        for datagram in recorded { #expect(ends.read(datagram, &b, answeredBy: &nobody) == nil) }
    }

    @Test("A sender whose clock has fallen behind answers a challenge, and is accepted again")
    func slowClock() throws {
        var ends = try Ends()
        var (a, b, bytes) = (ends.seal(), ends.seal(), [UInt8]())
        let stopped = ends.now
        b.introduce(a.salt, after: a.counter(at: stopped), now: ends.now)
        ends.now = ends.now.advanced(milliseconds: 4_000)
        a.seal(([1] as [UInt8]).span.bytes, to: Ends.address(2), isAway: false, now: stopped, into: &bytes)
        guard
            case .response(let challenge, provesKey: false) = b.open(
                bytes.span.bytes, from: Ends.address(1), now: ends.now),
            case .response(let proof, provesKey: true) = a.open(
                challenge.span.bytes, from: Ends.address(2), now: stopped)
        else {
            Issue.record("no challenge, or no proof")
            return
        }
        _ = b.open(proof.span.bytes, from: Ends.address(1), now: ends.now)
        bytes = []
        a.seal(([2] as [UInt8]).span.bytes, to: Ends.address(2), isAway: false, now: stopped, into: &bytes)
        #expect(ends.read(bytes, &b, answeredBy: &a) == [2])
    }

    @Test("A recorded answer to a challenge is useless from another address or at a later time")
    func recordedProofs() throws {
        var ends = try Ends()
        var (a, b, bytes) = (ends.seal(), ends.seal(), [UInt8]())
        a.seal(([1] as [UInt8]).span.bytes, to: Ends.address(2), isAway: false, now: ends.now, into: &bytes)
        guard
            case .response(let challenge, provesKey: false) = b.open(
                bytes.span.bytes, from: Ends.address(1), now: ends.now),
            case .response(let proof, provesKey: true) = a.open(
                challenge.span.bytes, from: Ends.address(2), now: ends.now)
        else {
            Issue.record("no challenge, or no proof")
            return
        }
        _ = b.open(proof.span.bytes, from: Ends.address(9), now: ends.now)
        guard case .response = b.open(bytes.span.bytes, from: Ends.address(1), now: ends.now) else {
            Issue.record("a proof from another address counted")
            return
        }
        ends.now = ends.now.advanced(milliseconds: 180_000)
        _ = b.open(proof.span.bytes, from: Ends.address(1), now: ends.now)
        guard case .response = b.open(bytes.span.bytes, from: Ends.address(1), now: ends.now) else {
            Issue.record("a proof of three minutes ago counted")
            return
        }
    }

    @Test("A node whose key was dropped is notified, and a tampered refusal is ignored")
    func lockedOut() throws {
        let ends = try Ends()
        var evicted = ends.seal(ends.ring([Ends.key]))
        #expect(ends.refusal(to: &evicted, textBytes: 3).isEmpty, "a refusal is never longer than the datagram")
        let refusal = ends.refusal(to: &evicted)
        for at in refusal.indices {
            var changed = refusal
            changed[at] ^= 0x10
            _ = evicted.open(changed.span.bytes, from: Ends.address(2), now: ends.now)
        }
        #expect(!evicted.isLockedOut)
        _ = evicted.open(refusal.span.bytes, from: Ends.address(2), now: ends.now)
        #expect(evicted.isLockedOut)
    }

    @Test("A dropped key is not refused until a majority has confirmed the drop")
    func unconfirmedDrop() throws {
        let ends = try Ends()
        var node = ends.seal(ends.ring([Ends.key]))
        #expect(ends.refusal(to: &node, isConfirmed: false).isEmpty)
        #expect(!ends.refusal(to: &node).isEmpty)
    }

    @Test("A refusal locks a node out only if the peer accepts none of its other keys", arguments: [false, true])
    func otherKeys(isShared: Bool) throws {
        let ends = try Ends()
        var node = ends.seal(ends.ring([Ends.key, isShared ? Ends.other : Ends.third]))
        let refusal = ends.refusal(to: &node)
        #expect(!refusal.isEmpty)
        _ = node.open(refusal.span.bytes, from: Ends.address(2), now: ends.now)
        #expect(node.isLockedOut == !isShared)
    }

    @Test("A refusal under a key that the node has dropped has no effect, because an evicted machine can forge it")
    func refusalUnderDroppedKey() throws {
        let ends = try Ends()
        var node = ends.seal(ends.ring([Ends.key]))
        let refusal = ends.refusal(to: &node)
        _ = node.open(refusal.span.bytes, from: Ends.address(2), now: ends.now)
        #expect(node.isLockedOut)
        node.use(ends.ring([Ends.third], dropped: [Ends.key]), sealing: Ends.third.id)
        _ = node.open(refusal.span.bytes, from: Ends.address(2), now: ends.now)
        #expect(!node.isLockedOut)
    }

    @Test("An unknown key is refused, any known key is accepted, and the reply uses the same key")
    func keys() throws {
        let ends = try Ends()
        var (a, b) = (ends.seal([Ends.other]), ends.seal([Ends.key]))
        b.introduce(a.salt, after: 0, now: ends.now)
        #expect(ends.pass([1], from: &a, to: &b) == nil)
        #expect(b.counters.refused == 1)
        b.use([Ends.key, Ends.other], sealing: Ends.key.id)
        var (bytes, answer) = ([UInt8](), [UInt8]())
        a.seal(([2] as [UInt8]).span.bytes, to: Ends.address(2), isAway: false, now: ends.now, into: &bytes)
        guard case .datagram = b.open(bytes.span.bytes, from: Ends.address(1), now: ends.now) else {
            Issue.record("the second key was refused")
            return
        }
        b.seal(([3] as [UInt8]).span.bytes, to: Ends.address(1), isAway: false, now: ends.now, into: &answer)
        #expect(answer[1] == UInt8(truncatingIfNeeded: Ends.other.id.rawValue))
        b.endResponse()
        answer = []
        b.seal(([3] as [UInt8]).span.bytes, to: Ends.address(1), isAway: false, now: ends.now, into: &answer)
        #expect(answer[1] == UInt8(truncatingIfNeeded: Ends.key.id.rawValue))
    }

    @Test("A node that was away can read every datagram, whichever valid key it has")
    func away() throws {
        let ends = try Ends()
        var sender = ends.seal([Ends.other, Ends.key])
        for key in [Ends.key, Ends.other] {
            var (receiver, bytes) = (ends.seal([key]), [UInt8]())
            receiver.introduce(sender.salt, after: 0, now: ends.now)
            let text: [UInt8] = [1]
            let copies = sender.seal(text.span.bytes, to: Ends.address(2), isAway: true, now: ends.now, into: &bytes)
            var received: [[UInt8]] = []
            for copy in copies {
                if let read = ends.read(Array(bytes[copy]), &receiver, answeredBy: &sender) { received.append(read) }
            }
            #expect(received == [text])
        }
    }

    @Test("A flood of unknown salts is dropped unread, and known peers are served meanwhile")
    func flood() throws {
        let ends = try Ends()
        var (a, b) = (ends.seal(), ends.seal())
        b.introduce(a.salt, after: 0, now: ends.now)
        for _ in 0..<1_000 {
            _ = b.open(([0x68] + SystemCipher.randomBytes(100)).span.bytes, from: Ends.address(7), now: ends.now)
        }
        #expect(b.counters.skipped == 1_000 - DatagramSeal.unknownSaltsPerSecond)
        #expect(ends.pass([1], from: &a, to: &b) == [1])
    }

    @Test("Two starts from copies of one data directory never seal two datagrams alike")
    func copies() throws {
        let ends = try Ends()
        // Counters increase strictly for each salt, so none is used twice.
        var last: [Salt: UInt64] = [:]
        var (bytes, repeated) = ([UInt8](), 0)
        let (text, address) = ([1] as [UInt8], Ends.address(2))
        let count = Soak.share(10_000, of: 500_000)
        for _ in 0..<2 {
            var seal = ends.seal()
            for number in 0..<count {
                if number == count / 2 { seal.renew() }
                bytes.removeAll(keepingCapacity: true)
                seal.seal(text.span.bytes, to: address, isAway: false, now: ends.now, into: &bytes)
                let (salt, counter) = bytes.withUnsafeBytes {
                    (
                        Salt(
                            high: $0.loadUnaligned(fromByteOffset: 2, as: UInt64.self),
                            low: $0.loadUnaligned(fromByteOffset: 10, as: UInt32.self)),
                        $0.loadUnaligned(fromByteOffset: 14, as: UInt64.self)
                    )
                }
                if let before = last.updateValue(counter, forKey: salt), before >= counter { repeated += 1 }
            }
        }
        #expect(last.count == 4 && repeated == 0)
    }

    private struct Salt: Hashable {
        let high: UInt64
        let low: UInt32
    }
}

@Suite("The replay window")
struct ReplayWindowTests {
    @Test("accepts each counter once, and none that is too old", arguments: 0..<20 as Range<UInt64>)
    func model(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        let (start, now) = (rng.below(200), Instant(microseconds: 0))
        var (window, newest) = (ReplayWindow(after: start, now: now), start)
        var seen = Set(0...start)
        for _ in 0..<1_000 {
            let counter = rng.below(20) == 0 ? newest + rng.below(50) : newest + 3 - min(newest, rng.below(40))
            let expected = !seen.contains(counter) && seen.count { $0 > counter } < 16
            #expect(window.isNew(counter) == expected, "\(counter) after \(newest)")
            guard expected else { continue }
            window.note(counter, now: now)
            seen.insert(counter)
            newest = max(newest, counter)
        }
    }
}

@Suite("Key rings")
struct KeyRingTests {
    private func ring(_ rng: inout SeededRandom) -> KeyRing {
        var ring = KeyRing()
        for _ in 0..<rng.below(5) {
            let number = UInt8(rng.below(6))
            ring.add(ClusterKey(random: [UInt8](repeating: number, count: 36), createdMs: rng.below(3)))
            if rng.below(4) == 0, let key = ring.keys.first { ring.drop(key.id) }
            if rng.below(4) == 0 { ring.evict(ReplicaID(rng.below(3) + 1)) }
        }
        return ring
    }

    @Test("merge to the same ring in any order, and a dropped key never returns", arguments: 0..<200 as Range<UInt64>)
    func merging(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        let (a, b, c) = (ring(&rng), ring(&rng), ring(&rng))
        func merged(_ rings: KeyRing...) -> KeyRing { rings.reduce(into: KeyRing()) { $0.merge($1) } }
        #expect(merged(a, b, c) == merged(c, b, a))
        #expect(merged(a, b, b) == merged(a, b))
        for key in a.keys where key.isDropped { #expect(merged(b, a, c)[key.id]?.isDropped == true) }
        var bytes: [UInt8] = []
        a.encode(into: &bytes)
        var cursor = ByteCursor(bytes.span.bytes)
        #expect((try? KeyRing(&cursor, bytes.span.bytes)) == a)
    }

    @Test("encode keys as text, and refuse any other text")
    func text() {
        let key = ClusterKey(random: SystemCipher.randomBytes(36), createdMs: 0)
        #expect(ClusterKey(key.text) == key)
        #expect(key.text.utf8.count == 53)
        for bad in ["", "hyk1_", String(key.text.dropLast()), key.text + "A", "hyk2_" + key.text.dropFirst(5)] {
            #expect(ClusterKey(bad) == nil, "\(bad)")
        }
        #expect(ClusterKey.ID(key.id.description) == key.id)
    }
}
