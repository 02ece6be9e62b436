import Testing

@testable import Transport

@Suite("A head that repeats the previous one")
struct PreviousHeadTests {
    private static let orders = [[0, 1, 2, 3], [3, 2, 0, 1], [2, 1, 3, 0], [1, 0], [0, 2]]

    private static func request(_ order: [Int], length: String = "5", clock: String = "abc") -> [UInt8] {
        let lines = ["Host: h", "Content-Length: \(length)", "Clock: \(clock)", "Content-Type: a/b"]
        let head = "POST /a?b HTTP/1.1\r\n" + order.map { lines[$0] + "\r\n" }.joined() + "\r\n"
        return Array((head + String(repeating: "x", count: 120)).utf8)
    }

    private static func fields(_ head: HTTPRequestHead) -> [Range<Int>] {
        [head.path, head.query, head.host, head.contentType, head.lines, head.lengthDigits].map(\.range)
            + [0..<Int(head.end), 0..<Int(head.contentLength), 0..<Int(head.flags.rawValue)]
    }

    /// Parses `bytes` after a request with these headers, and compares the result with that of a new parser. Returns
    /// whether the head was recognised.
    private static func isRecognised(_ bytes: [UInt8], after order: [Int]) -> Bool {
        var (parser, fresh) = (HTTPParser(), HTTPParser())
        let first = request(order)
        _ = parser.read(first.span.bytes)
        parser.keepHead(first.span.bytes, changing: "clock")
        parser.reset()
        let (step, expected) = (parser.read(bytes.span.bytes), fresh.read(bytes.span.bytes))
        #expect(step == expected && parser.hasHead == fresh.hasHead)
        guard parser.hasHead else { return false }
        #expect(fields(parser.head) == fields(fresh.head))
        return parser.head.shape != 0
    }

    @Test("is recognised with values of any length", arguments: orders)
    func otherValues(order: [Int]) {
        for (length, clock) in [("5", "abc"), ("120", ""), ("0", "a much longer clock"), ("07", "a\tb")] {
            #expect(Self.isRecognised(Self.request(order, length: length, clock: clock), after: order))
        }
    }

    @Test("cannot hide another header or a malformed length in a value", arguments: orders)
    func hostileValues(order: [Int]) {
        for value in ["", " 7", "7 ", "x", "5\r\nContent-Length: 6", "5\nA: b", "5\r", "0000000000000000003", "5\r\n"] {
            _ = Self.isRecognised(Self.request(order, length: value), after: order)
            _ = Self.isRecognised(Self.request(order, clock: value), after: order)
        }
    }

    @Test("is parsed like any other if it is cut or has a changed byte", arguments: orders)
    func damaged(order: [Int]) {
        let bytes = Self.request(order)
        for at in 0..<bytes.count - 120 {
            #expect(!Self.isRecognised(Array(bytes[..<at]), after: order))
            for byte: UInt8 in [10, 13, 32, 57, 122] {
                var changed = bytes
                changed[at] = byte
                _ = Self.isRecognised(changed, after: order)
            }
        }
    }
}
