import Glibc
import Synchronization
import Transport

/// A pool of keep-alive connections to providers.
package final class UpstreamPool: Sendable {
    private static let maximumIdle = 64
    private static let idleMicroseconds: UInt64 = 50_000_000

    /// Only one thread uses a connection at a time, between taking it from the pool and returning it.
    final class Connection: @unchecked Sendable {
        let socket: ClientSocket
        var idleSince: UInt64 = 0
        init(_ socket: consuming ClientSocket) { self.socket = socket }
    }

    private let idle = Mutex<[String: [Connection]]>([:])

    package init() {}

    func take(_ node: NodeURL) -> Connection? {
        let now = MonotonicClock.now()
        return idle.withLock { idle in
            while let found = idle["\(node)"]?.popLast() {
                if now - found.idleSince < Self.idleMicroseconds { return found }
            }
            return nil
        }
    }

    func give(_ connection: Connection, _ node: NodeURL) {
        connection.idleSince = MonotonicClock.now()
        idle.withLock { idle in
            if idle["\(node)"]?.count ?? 0 < Self.maximumIdle { idle["\(node)", default: []].append(connection) }
        }
    }
}

/// Why a response is missing or incomplete.
package enum UpstreamFailure: Error, Equatable {
    /// The provider received no part of the request.
    case unreachable(String)
    case brokenOff(String)
    case tooSlow
    /// The client disconnected.
    case cancelled

    package init(_ error: ClientError) {
        switch error {
        case .unreachable(_, let reason): self = .unreachable(reason)
        case .brokenOff(_, let reason), .notANode(_, let reason): self = .brokenOff(reason)
        case .tooSlow: self = .tooSlow
        case .refused(_, let message), .rejected(let message): self = .brokenOff(message)
        }
    }

    package var text: String {
        switch self {
        case .unreachable(let reason): "cannot be reached (\(reason))"
        case .brokenOff(let reason): "broke off (\(reason))"
        case .tooSlow: "did not answer in time"
        case .cancelled: "was no longer needed"
        }
    }
}

/// One request to a provider.
package struct UpstreamRequest {
    let pool: UpstreamPool
    let node: NodeURL
    let path: String
    /// Complete header lines, each ending in CR LF.
    let headers: String
    let body: [UInt8]
    let timeoutMs: Int
    /// Whether the client has stopped waiting for the response.
    let isCancelled: () -> Bool

    package init(
        pool: UpstreamPool, node: NodeURL, path: String, headers: String, body: [UInt8], timeoutMs: Int,
        isCancelled: @escaping () -> Bool
    ) {
        (self.pool, self.node, self.path, self.headers) = (pool, node, path, headers)
        (self.body, self.timeoutMs, self.isCancelled) = (body, timeoutMs, isCancelled)
    }

    /// Sends the request. `begin` receives the response head, and `take` each piece of the body as it arrives.
    package func send(
        begin: (HTTPResponseHead, RawSpan) -> Void, take: (ArraySlice<UInt8>) -> Void
    ) throws(UpstreamFailure) {
        // The server may have closed an idle connection. In that case, retry immediately on a new one.
        if let kept = pool.take(node) {
            var hasBegun = false
            do throws(UpstreamFailure) {
                return try exchange(
                    kept,
                    {
                        hasBegun = true; begin($0, $1)
                    }, take)
            } catch .brokenOff(let reason) {
                if hasBegun { throw .brokenOff(reason) }
            }
        }
        let socket: ClientSocket
        do throws(ClientError) {
            // The provider's key must not go to a server that only the authority of `hypha login` has certified.
            socket = try ClientSocket(to: node, milliseconds: 10_000, trust: .system(andFile: nil))
        } catch {
            throw UpstreamFailure(error)
        }
        try exchange(UpstreamPool.Connection(socket), begin, take)
    }

    private func exchange(
        _ connection: UpstreamPool.Connection, _ begin: (HTTPResponseHead, RawSpan) -> Void,
        _ take: (ArraySlice<UInt8>) -> Void
    ) throws(UpstreamFailure) {
        let request =
            "POST \(path) HTTP/1.1\r\nHost: \(node.target)\r\nContent-Type: application/json\r\n"
            + "Content-Length: \(body.count)\r\n\(headers)\r\n"
        do throws(ClientError) { try connection.socket.send(Array(request.utf8) + body, milliseconds: timeoutMs) } catch
        {
            throw UpstreamFailure(error)
        }
        var received: [UInt8] = []
        var head: HTTPResponseHead?
        while head == nil {
            guard try receive(connection, &received) else { throw .brokenOff("it closed the connection") }
            switch HTTPResponseHead.read(received.span.bytes) {
            case .malformed: throw .brokenOff("it does not speak HTTP")
            case .needMore: continue
            // Skip informational (1xx) responses (RFC 9110, section 15.2).
            case .head(let found) where found.status < 200: received.removeFirst(found.end)
            case .head(let found): head = found
            }
        }
        guard let head else { return }
        begin(head, received.span.bytes)
        received.removeFirst(head.end)
        var left = head.contentLength
        var chunks = ChunkReader()
        while true {
            if head.isChunked {
                var piece: [UInt8] = []
                let used: Int
                do { used = try chunks.read(received.span.bytes, from: 0, limit: 64 << 20, into: &piece) } catch {
                    throw .brokenOff("its chunks are malformed")
                }
                received.removeFirst(used)
                if !piece.isEmpty { take(piece[...]) }
                if chunks.isDone { break }
            } else {
                let piece = received.prefix(left ?? received.count)
                if !piece.isEmpty { take(piece) }
                left = left.map { $0 - piece.count }
                received.removeFirst(piece.count)
                if left == 0 { break }
            }
            guard try receive(connection, &received) else {
                // Without a length, the response ends with the connection.
                if !head.isChunked, left == nil { return }
                throw .brokenOff("it closed the connection")
            }
        }
        if !head.closes, received.isEmpty { pool.give(connection, node) }
    }

    /// Waits in short intervals, to detect a client that disconnects.
    private func receive(_ connection: UpstreamPool.Connection, _ buffer: inout [UInt8]) throws(UpstreamFailure) -> Bool
    {
        let end = Deadline(milliseconds: timeoutMs)
        while true {
            if isCancelled() { throw .cancelled }
            do throws(ClientError) {
                return try connection.socket.receive(
                    into: &buffer, deadline: Deadline(milliseconds: min(500, timeoutMs)))
            } catch {
                guard case .tooSlow = error, end.remainingMs > 0 else { throw UpstreamFailure(error) }
            }
        }
    }
}
