import CLISupport
import HyphaClient
import Transport

/// Why a provider's response is missing or incomplete.
enum UpstreamFailure: Error, Equatable {
    /// The provider received no part of the request.
    case unreachable(String)
    case brokenOff(String)
    case tooSlow
    /// The client disconnected.
    case cancelled

    init(_ error: any Error) {
        guard let error = error as? ConnectionError else {
            self = .cancelled
            return
        }
        self =
            switch error.kind {
            case .unreachable: .unreachable(error.reason)
            case .handshakeFailed: .unreachable("TLS: \(error.reason)")
            case .closed, .invalidResponse: .brokenOff(error.reason)
            case .timedOut: .tooSlow
            }
    }

    var text: String {
        switch self {
        case .unreachable(let reason): "cannot be reached (\(reason))"
        case .brokenOff(let reason): "broke off (\(reason))"
        case .tooSlow: "did not answer in time"
        case .cancelled: "was no longer needed"
        }
    }
}

/// One request to a provider.
struct UpstreamRequest {
    let pool: ConnectionPool
    let node: NodeURL
    let path: String
    /// Complete header lines, each ending in CR LF.
    let headers: String
    let body: [UInt8]
    /// The timeout for the response's head, and for each piece of its body.
    let timeoutMs: Int
    /// Whether the client has stopped waiting for the response.
    let isCancelled: () -> Bool

    /// Sends the request. `begin` receives the response head, and `take` each piece of the body as it arrives.
    func send(begin: (HTTPResponseHead, RawSpan) -> Void, take: (ArraySlice<UInt8>) -> Void) throws(UpstreamFailure) {
        let head =
            "POST \(path) HTTP/1.1\r\nHost: \(node.target)\r\nContent-Type: application/json\r\n"
            + "Content-Length: \(body.count)\r\n\(headers)\r\n"
        let (request, timeout) = (Array(head.utf8) + body, Duration.milliseconds(timeoutMs))
        do {
            let reader = try blockingWait(unless: isCancelled) { [pool, node] in
                try await pool.send(request, to: node, mayResend: true, until: .now + timeout)
            }
            let headBytes = reader.headBytes
            begin(reader.head, headBytes.span.bytes)
            while let piece = try blockingWait(unless: isCancelled, { try await reader.next(until: .now + timeout) }) {
                take(piece[...])
                if isCancelled() { throw CancellationError() }
            }
        } catch {
            throw UpstreamFailure(error)
        }
    }
}
