import CRDT
import Soak
import Testing

@testable import Gossip

@Suite("Datagram encoding")
struct DatagramTests {
    private let cluster = XXH64.hash(Array("test".utf8).span.bytes)
    private let summary = Membership.Summary(digest: .max, clockMs: 1_732_000_000_000)

    private var messages: [Message] {
        let at = Address(high: 0x2001_0db8 << 32, low: 1, port: 7946)
        return [
            .ping(sequence: 1, target: ReplicaID(2), table: 3, summary),
            .ack(sequence: .max, of: ReplicaID(2), table: 4, summary),
            .pingRequest(sequence: 7, target: ReplicaID(.max), at: at), .nack(sequence: 9),
            .announce(you: at, wantsTable: true, summary), .welcome(you: at, summary), .gossip,
        ]
    }

    private var rumors: [Rumor] {
        MemberState.allCases.map { state in
            var member = peer(UInt64(state.rawValue) + 1, durable: state == .dead)
            member.state = state
            member.incarnation = Incarnation(epoch: 1 << 40, counter: .max)
            member.extra = state == .left ? [] : [1, 2, 3]
            let accuser = state == .alive ? member.replica : ReplicaID(77)
            return Rumor(member: member, accuser: accuser, ageMs: state >= .dead ? 123_456 : 0)
        }
    }

    private func encode(_ message: Message, _ rumors: [Rumor] = [], as cluster: UInt64? = nil, cookie: UInt64 = 0)
        -> [UInt8]
    {
        var bytes: [UInt8] = []
        Datagram.open(
            message, from: peer(5), cluster: cluster ?? self.cluster, cookie: cookie, into: &bytes)
        for rumor in rumors { rumor.encode(into: &bytes) }
        Datagram.seal(from: 0, &bytes)
        return bytes
    }

    private func read(_ bytes: [UInt8]) throws(DecodeError) -> Datagram.Reading {
        try Datagram.read(bytes.span.bytes, cluster: cluster)
    }

    /// Recomputes the checksum, so that decoding proceeds past it.
    private func resealed(_ bytes: [UInt8]) -> [UInt8] {
        var copy = bytes
        if copy.count >= 4 { Datagram.seal(from: 0, &copy) }
        return copy
    }

    @Test("Every message is encoded and decoded, with and without rumors")
    func roundTrip() throws {
        for message in messages {
            for attached in [[], rumors] {
                let expected = Datagram(
                    sender: ReplicaID(5), epoch: 1, start: 5, cookie: 9, message: message, rumors: attached)
                #expect(try read(encode(message, attached, cookie: 9)) == .datagram(expected))
            }
        }
    }

    @Test("The layout matches the documentation byte for byte")
    func layout() {
        let bytes = encode(.nack(sequence: 0x0403_0201), cookie: 9)
        let (lowest, highest) = (Frame.protocols.lowerBound, Frame.protocols.upperBound)
        let head: [UInt8] = [0x48, 0x79, lowest, lowest, highest, 1]
        #expect(Array(bytes[4..<10]) == head)
        #expect(Array(bytes[18..<26]) == [5, 0, 0, 0, 0, 0, 0, 0], "the sender")
        #expect(Array(bytes[34..<42]) == [9, 0, 0, 0, 0, 0, 0, 0], "the cookie")
        #expect(Array(bytes[42...]) == [4, 4, 1, 2, 3, 4], "type, length of the fields, sequence")
    }

    @Test("A datagram that is truncated or has an extra byte is refused")
    func cuts() {
        for message in messages {
            let whole = encode(message, rumors)
            for count in 0..<whole.count {
                let cut = Array(whole[..<count])
                #expect(throws: DecodeError.self) { try read(cut) }
                // With a valid checksum, the datagram is accepted only if the cut fell between two rumors.
                if case .datagram(let datagram) = try? read(resealed(cut)) {
                    #expect(datagram.rumors.count < rumors.count)
                }
            }
            #expect(throws: DecodeError.self) { try read(resealed(whole + [0])) }
        }
        #expect(throws: DecodeError.tooLong(limit: 1_400)) { try read(Array(repeating: 0, count: 1_401)) }
    }

    @Test("A flipped bit at any position is detected")
    func bits() {
        let whole = encode(messages[0], rumors)
        for bit in 0..<whole.count * 8 {
            var bad = whole
            bad[bit / 8] ^= 1 << UInt8(bit % 8)
            #expect(throws: DecodeError.badChecksum) { try read(bad) }
        }
    }

    @Test("A datagram in an earlier version is read if its sender has a version in common with this node")
    func earlierVersion() throws {
        var bytes = encode(.gossip)
        let earlier = Frame.protocols.lowerBound - 1
        bytes.replaceSubrange(6...8, with: [earlier, earlier, earlier])
        #expect(try read(resealed(bytes)) == .foreignVersion(from: ReplicaID(5), earlier...earlier))
        bytes[8] += 1
        guard case .datagram(let datagram) = try read(resealed(bytes)) else {
            Issue.record("the datagram was not read")
            return
        }
        #expect(datagram.message == .gossip)
    }

    @Test("A datagram that is not meant for this node is distinguished from a damaged one")
    func refusals() throws {
        var bytes = encode(.gossip)
        bytes[6] = 200
        #expect(throws: DecodeError.badValue(field: "version")) { try read(resealed(bytes)) }
        bytes[8] = 200
        #expect(try read(resealed(bytes)) == .foreignVersion(from: ReplicaID(5), Frame.protocols.lowerBound...200))
        bytes[7] = 201
        #expect(throws: DecodeError.badValue(field: "protocol range")) { try read(resealed(bytes)) }
        #expect(try read(encode(.gossip, as: 1)) == .foreignCluster)
        bytes = encode(.gossip)
        bytes[bytes.count - 2] = 200
        #expect(try read(resealed(bytes)) == .unknownType(200))
    }

    @Test("Fields and attributes from a newer peer are skipped, and those of a rumor are passed on")
    func newer() throws {
        var bytes = encode(.nack(sequence: 6))
        bytes[bytes.count - 5] += 3
        bytes += [9, 9, 9]
        guard case .datagram(let datagram) = try read(resealed(bytes)) else {
            Issue.record("not read")
            return
        }
        #expect(datagram.message == .nack(sequence: 6))
        var one = OneNode()
        var ada = peer(1)
        ada.extra = [42, 43]
        one.learn(ada)
        one.now = one.now.advanced(milliseconds: 10)
        one.give(.tick)
        #expect(one.sent.contains { $0.datagram.rumors.contains { $0.member.extra == [42, 43] } })
    }

    @Test("Hostile lengths in a rumor are refused before they are used")
    func hostileLengths() {
        let base = encode(.gossip)
        let good = encode(.gossip, [rumors[0]])
        for length in [0, 1, 513, 0xffff] {
            var bad = good
            bad[base.count] = UInt8(truncatingIfNeeded: length)
            bad[base.count + 1] = UInt8(truncatingIfNeeded: length >> 8)
            #expect(throws: DecodeError.self) { try read(resealed(bad)) }
        }
        // The name's length follows the id (8 bytes), incarnation (6 + 5), nonce (8), flags (1), versions (2) and
        // address (18).
        let nameAt = base.count + 2 + 8 + 6 + 5 + 8 + 1 + 2 + 18
        #expect(Int(good[nameAt]) == peer(1).name.utf8.count)
        for length in [65, 127] as [UInt8] {
            var bad = good
            bad[nameAt] = length
            #expect(throws: DecodeError.tooLong(limit: 64)) { try read(resealed(bad)) }
        }
    }

    @Test("The largest rumor fits its limit, and four of them fit into a datagram with its header")
    func largest() throws {
        var member = peer(.max, durable: true)
        member.name = String(repeating: "n", count: 64)
        member.http = String(repeating: "h", count: 128)
        member.extra = Array(repeating: 7, count: 128)
        member.state = .dead
        member.incarnation = Incarnation(epoch: .max, counter: .max)
        let rumor = Rumor(member: member, accuser: ReplicaID(.max), ageMs: .max)
        var bytes: [UInt8] = []
        rumor.encode(into: &bytes)
        #expect(bytes.count - 2 <= Rumor.sizeLimit)
        var head: [UInt8] = []
        let widest = Membership.Summary(digest: .max, clockMs: .max)
        Datagram.open(
            .announce(you: peer(1).gossip, wantsTable: true, widest), from: member, cluster: 1,
            into: &head)
        #expect(head.count <= Datagram.headLimit)
        #expect(head.count + 2 * bytes.count <= Datagram.sizeLimit, "an accusation and the accuser always fit")
    }

    @Test("Mutations of real datagrams cause no crash")
    func fuzz() {
        var rng = SeededRandom(seed: 20_261_121)
        var seeds = messages.map { encode($0, rumors) } + messages.map { encode($0) }
        var limits = Membership.Limits()
        limits.members = 40
        limits.gone = 10
        var one = OneNode(seeds: [peer(1).gossip], limits: limits)
        for i in 1...8 as ClosedRange<UInt64> { one.learn(peer(i)) }
        for state in MemberState.allCases {
            var me = one.swim.me
            me.state = state
            me.incarnation.counter = .max - 3
            seeds.append(encode(.gossip, [Rumor(member: me, accuser: ReplicaID(3), ageMs: .max)]))
        }
        var accepted = 0
        let rounds = Soak.share(10_000, of: 100_000)
        for round in 0..<rounds {
            if round % 1_000 == 0 {
                // Revive the sender, which mutated rumors may have removed. Datagrams from unknown senders reach less
                // of the code.
                var sender = peer(5)
                sender.incarnation.counter = UInt32(round) + 1
                one.learn(sender)
            }
            var bytes = seeds[Int(rng.below(UInt64(seeds.count)))]
            for _ in 0...rng.below(3) {
                let at = Int(rng.below(UInt64(max(1, bytes.count))))
                switch rng.below(6) {
                case 0 where !bytes.isEmpty: bytes[at] = UInt8(truncatingIfNeeded: rng.next())
                case 1 where !bytes.isEmpty: bytes[at] ^= 1 << UInt8(rng.below(8))
                case 2: bytes.removeLast(min(bytes.count, Int(rng.below(40))))
                case 3: bytes.insert(UInt8(truncatingIfNeeded: rng.next()), at: min(at, bytes.count))
                case 4 where !bytes.isEmpty: bytes[at] = 0xff
                default: bytes += seeds[Int(rng.below(UInt64(seeds.count)))].suffix(Int(rng.below(80)))
                }
            }
            if round % 8 != 0 { bytes = resealed(bytes) }
            if round % 16 == 1 {
                one.give(.table, Array(bytes.dropFirst(Int(rng.below(60)))))
            } else {
                one.give(.datagram(from: peer(rng.below(20)).gossip), bytes)
            }
            if round % 50 == 0 {
                one.now = one.now.advanced(milliseconds: rng.below(400))
                one.give(.tick)
            }
            for effect in one.effects.list {
                if case .datagram(_, let range) = effect, range.count > 1_400 { Issue.record("\(range.count) bytes") }
                if case .summary = effect { accepted += 1 }
            }
        }
        #expect(accepted > rounds / 100, "enough mutated datagrams pass validation: \(accepted)")
        #expect(one.swim.counters.malformed > rounds / 10)
        #expect(one.swim.me.state == .alive)
        #expect(one.swim.members.count <= one.swim.limits.members)
        #expect(one.swim.relays.count <= one.swim.limits.relays)
    }
}
