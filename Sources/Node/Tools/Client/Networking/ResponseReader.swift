import Transport

/// An HTTP response whose head has arrived and whose body is read on demand (RFC 9112, section 6).
///
/// The connection returns to its pool once the whole body has been read. If the reader is released earlier, the
/// connection closes.
package actor ResponseReader {
    static let maximumBodyBytes = 64 << 20

    package nonisolated let head: HTTPResponseHead
    /// The bytes that the offsets in `head` refer to.
    package nonisolated let headBytes: [UInt8]
    package nonisolated let connection: Connection
    /// Bytes that were received but not yet returned.
    package private(set) var buffer: [UInt8]
    /// Nil after a refused upload, whose rest the server may still expect.
    private let pool: ConnectionPool?
    private var chunks = ChunkReader()
    private var remainingBytes: Int?
    private var isComplete = false

    init(
        sending request: [UInt8], _ body: StreamedBody?, on connection: Connection, pool: ConnectionPool,
        until deadline: ContinuousClock.Instant
    ) async throws {
        try await connection.send(request, until: deadline)
        let (head, received) =
            if let body { try await body.exchange(on: connection, until: deadline) } else {
                try await Self.readHead(connection, until: deadline)
            }
        self.head = head
        self.connection = connection
        self.pool = body == nil || head.status < 300 ? pool : nil
        headBytes = Array(received[..<head.end])
        buffer = Array(received[head.end...])
        remainingBytes = head.contentLength
    }

    static func readHead(
        _ connection: Connection, until deadline: ContinuousClock.Instant
    ) async throws -> (HTTPResponseHead, received: [UInt8]) {
        var received: [UInt8] = []
        while .now < deadline {
            switch HTTPResponseHead.read(received.span.bytes) {
            case .malformed: throw ConnectionError(.invalidResponse, connection.node, "it is not HTTP")
            // Skip interim responses (RFC 9110, section 15.2).
            case .head(let head) where head.status < 200 && head.status != 101: received.removeFirst(head.end)
            case .head(let head): return (head, received)
            case .needMore:
                guard let bytes = try await connection.receive(until: deadline) else {
                    throw ConnectionError(.closed, connection.node, "the server closed the connection")
                }
                received += bytes
            }
        }
        throw ConnectionError(.timedOut, connection.node, "no response")
    }

    /// The value of a header. `name` must be in lower case.
    package nonisolated func header(_ name: StaticString) -> String? {
        let bytes = headBytes
        return head.header(name, in: bytes.span.bytes).map { String(decoding: bytes[$0], as: UTF8.self) }
    }

    /// All headers, with their names in lower case.
    package nonisolated var headers: [(name: String, value: String)] {
        headBytes.split { $0 == 10 || $0 == 13 }.dropFirst().compactMap { line in
            line.firstIndex(of: UInt8(ascii: ":")).map { colon in
                (
                    String(decoding: line[..<colon], as: UTF8.self).lowercased(),
                    String(decoding: line[(colon + 1)...].drop { $0 == 32 }, as: UTF8.self)
                )
            }
        }
    }

    /// Returns the next part of the body, or nil at its end.
    package func next(until deadline: ContinuousClock.Instant) async throws -> [UInt8]? {
        while !isComplete {
            let part = try takeBufferedPart()
            isComplete = head.isChunked ? chunks.isDone : remainingBytes == 0
            if isComplete, !head.closes, buffer.isEmpty { pool?.release(connection) }
            if !part.isEmpty { return part }
            if isComplete { break }
            if let bytes = try await connection.receive(until: deadline) {
                buffer += bytes
            } else if head.isChunked || remainingBytes != nil {
                throw ConnectionError(.closed, connection.node, "the response is incomplete")
            } else {
                isComplete = true
            }
        }
        return nil
    }

    /// Returns the rest of the body.
    package func body(until deadline: ContinuousClock.Instant) async throws -> [UInt8] {
        var body: [UInt8] = []
        while let part = try await next(until: deadline) {
            body += part
            guard body.count <= Self.maximumBodyBytes else {
                throw ConnectionError(
                    .invalidResponse, connection.node, "it exceeds \(Self.maximumBodyBytes >> 20) MiB")
            }
        }
        return body
    }

    private func takeBufferedPart() throws -> [UInt8] {
        let received = buffer
        var part: [UInt8] = []
        if head.isChunked {
            guard let used = try? chunks.read(received.span.bytes, from: 0, limit: Self.maximumBodyBytes, into: &part)
            else { throw ConnectionError(.invalidResponse, connection.node, "a chunk is malformed") }
            buffer.removeFirst(used)
        } else {
            part = Array(received.prefix(remainingBytes ?? received.count))
            remainingBytes? -= part.count
            buffer.removeFirst(part.count)
        }
        return part
    }
}
