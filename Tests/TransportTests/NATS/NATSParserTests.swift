import Testing

@testable import Transport

/// Parses `text` in reads of `pieces` bytes, and describes each operation and any final error.
private func read(_ text: String, pieces: Int = .max) -> [String] {
    let all = Array(text.utf8)
    var (found, given, used) = ([String](), 0, 0)
    while given < all.count {
        given = min(all.count, given + min(pieces, all.count))
        let bytes = Array(all[used..<given])
        func word(_ range: Range<Int>) -> String { String(decoding: bytes[range], as: UTF8.self) }
        var at = 0
        reading: while true {
            switch NATSParser.read(bytes.span.bytes, from: at) {
            case .needMore: break reading
            case .failed(let failure): return found + [failure.rawValue]
            case .operation(let operation, let end):
                at = end
                switch operation {
                case .connect(let options): found.append("connect \(word(options))")
                case .ping: found.append("ping")
                case .pong: found.append("pong")
                case .publish(let subject, let reply, let headers, let payload):
                    found.append([subject, reply, headers, payload].map(word).joined(separator: "|"))
                case .subscribe(let subject, let queue, let id):
                    found.append("sub " + [subject, queue, id].map(word).joined(separator: "|"))
                case .unsubscribe(let id, let after): found.append("unsub \(word(id)) \(after)")
                }
            }
        }
        used += at
    }
    return found
}

@Suite("The NATS protocol")
struct NATSParserTests {
    @Test(
        "is parsed whole and in pieces of any size",
        arguments: [
            ("CONNECT {\"a\": 1}\r\nPING\r\nPONG\r\n", ["connect {\"a\": 1}", "ping", "pong"]),
            ("PUB a.b 2\r\nhi\r\nPub a  r 0\r\n\r\n", ["a.b|||hi", "a|r||"]),
            ("HPUB a r 16 18\r\nNATS/1.0\r\na:b\r\n\r\n", []),
            ("HPUB a 12 14\r\nNATS/1.0\r\n\r\nhi\r\n", ["a||NATS/1.0\r\n\r\n|hi"]),
            (
                "SUB a.> 1\r\nsub\ta  q  2\nUNSUB 1\r\nUNSUB 2 5\r\n",
                ["sub a.>||1", "sub a|q|2", "unsub 1 0", "unsub 2 5"]
            ),
            ("PUB a 2\r\nhi", []),
        ])
    func whole(text: String, expected: [String]) {
        #expect(read(text) == expected)
        for pieces in 1..<min(8, text.utf8.count) { #expect(read(text, pieces: pieces) == expected) }
    }

    @Test(
        "is rejected with the error messages that NATS clients expect",
        arguments: [
            ("GET / HTTP/1.1\r\n", "Unknown Protocol Operation"), ("\r\n", "Unknown Protocol Operation"),
            ("PUB a\r\n", "Parser Error"), ("PUB a b c 1\r\n", "Parser Error"), ("PUB a 1x\r\n", "Parser Error"),
            ("PUB a 1\r\nabc\r\n", "Parser Error"), ("HPUB a 3 2\r\nab\r\n", "Parser Error"),
            ("SUB a\r\n", "Parser Error"), ("UNSUB\r\n", "Parser Error"), ("CONNECT\r\n", "Parser Error"),
            ("PUB a 1048577\r\n", "Maximum Payload Violation"),
            (String(repeating: "a", count: 5_000), "Maximum Control Line Exceeded"),
        ])
    func refused(text: String, reason: String) { #expect(read(text) == [reason]) }
}
