import CRDT
import Engine
import JSON
import Transport

/// Targets for the parsers of clients' bytes.
///
/// The network may split bytes anywhere. So the first byte of an input is a piece size, and each stream parser must find
/// the same messages in those pieces as in the whole.
enum Parsers {
    /// Runs a stream parser twice, and compares what it has found.
    private static func compare(_ input: [UInt8], _ parse: (_ pieces: [[UInt8]]) -> [[UInt8]]) {
        guard let size = input.first.map({ Int($0) + 1 }) else { return }
        let stream = Array(input.dropFirst())
        let pieces = stride(from: 0, to: stream.count, by: size).map {
            Array(stream[$0..<min($0 + size, stream.count)])
        }
        precondition(parse(pieces) == parse([stream]), "the messages depend on how the bytes were split")
    }

    static func http(_ input: [UInt8]) {
        compare(input) { pieces in
            var (parser, buffer, found) = (HTTPParser(), [UInt8](), [[UInt8]]())
            for piece in pieces {
                buffer += piece
                reading: while !buffer.isEmpty {
                    switch parser.read(buffer.span.bytes, limits: .init(head: 1_024, body: 2_048)) {
                    case .needMore(let drop):
                        buffer.removeSubrange(drop)
                        break reading
                    case .refused: return found
                    case .request(let size):
                        let head = parser.head
                        // Only the unsplit stream keeps its heads, so the two runs check each other.
                        if pieces.count == 1 { parser.keepHead(buffer.span.bytes, changing: "hypha-clock") }
                        found += parts(of: head, buffer)
                        found.append(parser.isChunked ? parser.decoded : Array(buffer[parser.bodyRange]))
                        buffer.removeFirst(size)
                        parser.reset()
                    }
                }
            }
            return found
        }
    }

    /// What the server reads from a head, in each of the ways that it has.
    private static func parts(of head: HTTPRequestHead, _ bytes: [UInt8]) -> [[UInt8]] {
        var ranges = [head.methodName, head.query, head.host, head.contentType, head.lines].map(\.range)
        ranges.append(head.header("hypha-agent", in: bytes.span.bytes) ?? 0..<0)
        head.eachListItem(of: "connection", in: bytes.span.bytes) { ranges.append($0) }
        head.eachName(startingWith: "hypha-", in: bytes.span.bytes) { ranges.append($0) }
        var parts = ranges.map { Array(bytes[$0]) }
        parts.append(Array((PercentEncoding.decode(bytes.span.bytes, head.path.range) ?? "").utf8))
        parts.append([head.wantsWebSocket ? 1 : 0, head.keepsAlive ? 1 : 0])

        let clock = Array((head.values(of: "Hypha-Clock", in: bytes.span.bytes) ?? "").utf8)
        var response = HTTPHeaderLines()
        response.add("Hypha-Clock", clock.span.bytes)
        parts.append(response.bytes)
        if let vector = try? CompactVector(text: clock.span.bytes) {
            var text: [UInt8] = []
            vector.encode(into: &text)
            parts.append(text)
        }
        return parts
    }

    /// Reads a message as `/ws/requests` does. The result must not depend on the earlier messages of the connection.
    private static func checkRequest(in message: [UInt8], with parser: inout HTTPParser) {
        func outcome(_ parser: inout HTTPParser) -> [[UInt8]] {
            do throws(HTTPRequestError) {
                guard let (head, body) = try parser.read(message: message.span.bytes, changing: "hypha-clock") else {
                    return []
                }
                return parts(of: head, message) + [Array(message[body])]
            } catch {
                return [Array("\(error.message)".utf8)]
            }
        }
        var fresh = HTTPParser()
        let (found, expected) = (outcome(&parser), outcome(&fresh))
        precondition(found == expected, "a request depends on the messages before it")
    }

    /// A masked frame that holds `message`.
    private static func frame(_ message: [UInt8], mask: UInt32) -> [UInt8] {
        var frame: [UInt8] = []
        WebSocketFrame.appendFromClient(.binary, message.span.bytes, mask: mask, into: &frame)
        return frame
    }

    static func webSocket(_ input: [UInt8]) {
        compare(input) { pieces in
            var (receiver, buffer, found) = (WebSocketReceiver(.server, limit: 1_024), [UInt8](), [[UInt8]]())
            var requests = HTTPParser()
            for piece in pieces {
                buffer += piece
                var used = 0
                reading: while true {
                    let step = buffer.withUnsafeMutableBytes { bytes in
                        var span = bytes.mutableBytes
                        return receiver.read(&span, at: &used)
                    }
                    switch step {
                    case .needMore: break reading
                    case .message(_, let range):
                        checkRequest(in: Array(buffer[range]), with: &requests)
                        found.append(frame(Array(buffer[range]), mask: 0x0102_0304))
                    case .assembled:
                        checkRequest(in: receiver.assembly, with: &requests)
                        found.append(receiver.assembly)
                    case .ping(let range), .pong(let range): found.append(Array(buffer[range]))
                    case .close(_, let reason): return found + [Array(buffer[reason])]
                    case .failed: return found
                    }
                }
                buffer.removeFirst(used)
            }
            return found
        }
    }

    static func nats(_ input: [UInt8]) {
        compare(input) { pieces in
            var (buffer, found) = ([UInt8](), [[UInt8]]())
            for piece in pieces {
                buffer += piece
                reading: while true {
                    switch NATSParser.read(buffer.span.bytes, from: 0) {
                    case .needMore: break reading
                    case .failed: return found
                    case .operation(let operation, let end):
                        let ranges: [Range<Int>] =
                            switch operation {
                            case .ping, .pong: [0..<0]
                            case .connect(let range), .unsubscribe(let range, _): [range]
                            case .publish(let subject, let reply, let headers, let payload):
                                [subject, reply, headers, payload]
                            case .subscribe(let subject, let queue, let id): [subject, queue, id]
                            }
                        found += ranges.map { Array(buffer[$0]) }
                        buffer.removeFirst(end)
                    }
                }
            }
            return found
        }
    }

    /// Any JSON that the scanner accepts must survive a round trip, and be safe to use as a schema and as a patch.
    static func json(_ input: [UInt8]) {
        var scanner = JSONScanner(input.span.bytes)
        let isAccepted = (try? scanner.document(input.span.bytes)) != nil
        guard let value = try? JSONValue(input) else {
            return precondition(!isAccepted, "accepted JSON cannot be read")
        }
        precondition((try? JSONValue(value.encoded())) == value, "the value changes when it is written and read")
        precondition(value.means(value), "a value differs from itself")
        _ = value.merging(value["patch"] ?? value)
        _ = value["time"]?.string.flatMap { ISOTime.milliseconds($0) }
        _ = value["id"]?.string.flatMap { UUID($0) }
        _ = try? PayloadSchema(value["schema"] ?? value).problem(in: value["value"] ?? value, within: Meter())
        if let draft = try? BusDraft(input.span.bytes) { checkStoredForm(of: draft, input.span.bytes, value) }
    }

    /// An event must fit into the space that is reserved for it, and be read as it was written.
    private static func checkStoredForm(of draft: BusDraft, _ request: RawSpan, _ given: JSONValue) {
        let stamp = HybridTimestamp(time: .max >> 2, replica: ReplicaID(.max))
        let opening = Acceptance.Opening(stamp, wallMs: 0, origin: [])
        var stored: [UInt8] = []
        let view = draft.render(
            request, id: draft.id ?? UUID(high: 1, low: 2),
            accepted: Acceptance(stamp: stamp, sequence: .max, opening: opening, signals: []), into: &stored)
        precondition(EventView(stored.span.bytes) == view, "a stored event is read differently")
        precondition((try? JSONValue(stored))?["data"] == given["data"], "the data changes when it is stored")
    }

    // MARK: - Seeds

    private static func streams(_ texts: [String]) -> [[UInt8]] { texts.map { [2] + Array($0.utf8) } }

    static let httpSeeds = streams([
        "GET /api/events/topic/a%2Eb?limit=1 HTTP/1.1\r\nHost: h\r\nConnection: keep-alive, x\r\n\r\nGET / HTTP/1.0\r\n\r\n",
        "POST /api/events HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Type: a/b\r\nContent-Length: 2\r\n\r\n{}",
        "PUT http://h/a HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n1;x=y\r\n{\r\n1\r\n}\r\n0\r\nA: b\r\n\r\n",
        "GET /ws HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\r\n",
        "POST /a HTTP/1.1\r\nContent-Length: 1\r\nHypha-Clock: AQ\r\nHost: h\r\n\r\n1"
            + "POST /a HTTP/1.1\r\nContent-Length: 02\r\nHypha-Clock: AQID\r\nHost: h\r\n\r\n{}",
    ])

    static let webSocketSeeds: [[UInt8]] = [
        [2, 0x81, 0x82, 1, 2, 3, 4, 0x7a, 0x7f, 0x89, 0x80, 0, 0, 0, 0, 0x88, 0x82, 0, 0, 0, 0, 0x03, 0xe8],
        [0, 0x01, 0x81, 0, 0, 0, 0, 0xc3, 0x8a, 0x80, 0, 0, 0, 0, 0x80, 0x81, 0, 0, 0, 0, 0xa9],
        [9, 0x82, 0xfe, 0, 200, 1, 2, 3, 4] + Array(repeating: 7, count: 200),
        [40] + requestMessages.flatMap { frame(Array($0.utf8), mask: 0) },
    ]

    /// Requests that repeat a head, with messages between them that are incomplete, chunked or invalid.
    private static let requestMessages = [
        "POST /a HTTP/1.1\r\nContent-Length: 1\r\nHypha-Clock: AQ\r\nHost: h\r\nHypha-Agent: ada\r\n\r\n1",
        "POST /a HTTP/1.1\r\nContent-Length: 10\r\nHypha-Clock: AQ\r\nHost: h\r\nHypha-Agent: ada\r\n\r\n1",
        "PUT /b HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{",
        "GET /c HTTP/1.1\r\nHost: h\r\n x\r\n\r\n",
        "POST /a HTTP/1.1\r\nContent-Length: 02\r\nHypha-Clock: AQID\r\nHost: h\r\nHypha-Agent: ada\r\n\r\n{}",
    ]

    static let natsSeeds = streams([
        "CONNECT {\"verbose\":true}\r\nPING\r\nSUB a.* q 1\r\nUNSUB 1 2\r\nPONG\r\n",
        "PUB a.b _INBOX.1 2\r\nhi\r\nHPUB a 12 14\r\nNATS/1.0\r\n\r\nhi\r\n",
    ])

    static let jsonSeeds: [[UInt8]] = [
        #"{"data": {"a": [1]}, "trace_id":"t\u0031","topic":"a.b","type":"t","source" :"s","response_topic":"r","x":1}"#,
        #"[1,-2.5e3,true,null,"a\u00e9\ud83d\ude00\n",{"a":{}}]"#,
        #"{"time":"2026-01-31T12:00:00.5+01:00","id":"123e4567-e89b-42d3-a456-426614174000","patch":{"time":null}}"#,
        ##"{"value":{"a":[1],"b":"x"},"schema":{"type":"object","required":["a"],"additionalProperties":false,"properties":{"a":{"type":"array","items":{"minimum":0},"minItems":1},"b":{"anyOf":[{"enum":["x"]},{"$ref":"#/$defs/c"}]}},"$defs":{"c":{"maxLength":2}}}}"##,
    ].map { Array($0.utf8) }
}
