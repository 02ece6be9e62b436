import CRDT
import Engine
import Gossip
import NodeCore

/// The target for the parsers of the peer protocol, and for the code that applies what they find.
///
/// An input is a sequence of records that one node receives: a kind (0 a frame, 1 a datagram, 2 time passes), a length of two
/// bytes, and the message without its checksum. The target adds the checksum, which no fuzzer could guess.
enum PeerTraffic {
    static func run(_ input: [UInt8]) {
        var pair = Pair()
        pair.isAlone = true
        var rest = input[...]
        while rest.count >= 3 {
            let (kind, length) = (rest.removeFirst() % 3, Int(rest.removeFirst()) | Int(rest.removeFirst()) << 8)
            let body = Array(rest.prefix(length))
            rest = rest.dropFirst(length)
            var message: [UInt8] = []
            message.append(littleEndian: UInt32(truncatingIfNeeded: XXH64.hash(body.span.bytes)))
            message += body
            pair.connect()
            switch kind {
            case 0: if let link = pair.link { pair.feed(.linkFrame(link), message, to: 0) }
            case 1: pair.feed(.datagram(from: Pair.address(1)), message, to: 0)
            default: pair.pass(milliseconds: UInt64(body.first ?? 0) * 100)
            }
        }
        pair.pass(milliseconds: 100)
    }

    /// The traffic of a real peer while it serves all clients of a scenario.
    static var seeds: [[UInt8]] {
        Script.scenarios.map { scenario in
            let lines = (Script.introduction + scenario).split(separator: "\n").map { "1" + $0.dropFirst() }
            return Script.run(Array(lines.joined(separator: "\n").utf8)).traffic.prefix(60).flatMap {
                isDatagram, message in
                let body = message.dropFirst(4).prefix(0xffff)
                return [isDatagram ? 1 : 0, UInt8(body.count & 0xff), UInt8(body.count >> 8)] + body
            }
        }
    }
}
