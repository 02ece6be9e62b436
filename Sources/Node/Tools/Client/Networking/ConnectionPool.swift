import Synchronization
import Transport

/// Sends HTTP/1.1 requests over keep-alive connections, one request per connection at a time.
///
/// The pool limits idle connections only. A limit on active ones would let long polls block all other requests.
package final class ConnectionPool: Sendable {
    private typealias Idle = (connection: Connection, since: ContinuousClock.Instant)

    private static let maximumIdlePerNode = 64
    /// How long an idle connection may be reused. This is shorter than the 60 s after which many proxies close one.
    private static let maximumIdleTime = Duration.seconds(50)

    private let trust: TLSTrust
    let connectTimeout: Duration
    private let proxy: HTTPProxy?
    private let idle = Mutex<[NodeURL: [Idle]]>([:])

    package init(trust: TLSTrust, connectTimeout: Duration, proxy: HTTPProxy? = nil) {
        (self.trust, self.connectTimeout, self.proxy) = (trust, connectTimeout, proxy)
    }

    /// Sends a serialized request and waits for the response's head.
    ///
    /// A server may close an idle connection just as it is reused. With `mayResend`, the request is then sent again on
    /// a new connection.
    package func send(
        _ request: [UInt8], followedBy body: StreamedBody? = nil, to node: NodeURL, mayResend: Bool,
        until deadline: ContinuousClock.Instant
    ) async throws -> ResponseReader {
        if let connection = take(node) {
            do {
                return try await ResponseReader(sending: request, body, on: connection, pool: self, until: deadline)
            } catch let error as ConnectionError where error.kind == .closed && mayResend {}
        }
        let connection = try await Connection.open(
            to: node, trust: trust, timeout: connectTimeout, through: proxy?.applies(to: node) == true ? proxy : nil)
        return try await ResponseReader(sending: request, body, on: connection, pool: self, until: deadline)
    }

    private func take(_ node: NodeURL) -> Connection? {
        idle.withLock { idle in
            while let (connection, since) = idle[node]?.popLast() {
                if .now - since < Self.maximumIdleTime, connection.isIdle { return connection }
            }
            return nil
        }
    }

    func release(_ connection: Connection) {
        idle.withLock { idle in
            guard idle[connection.node, default: []].count < Self.maximumIdlePerNode else { return }
            idle[connection.node, default: []].append((connection, .now))
        }
    }
}
