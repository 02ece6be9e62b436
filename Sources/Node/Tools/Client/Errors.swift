import JSON

/// An error response from a node. The codes are listed in docs/reference/api.md.
public struct APIError: Error, Equatable, CustomStringConvertible {
    /// The HTTP status.
    public let status: Int
    /// A stable identifier such as `not_found`. Branch on this, because messages may change.
    public let code: String
    /// A human-readable explanation.
    public let message: String
    /// The field, parameter or header at fault, if there is one.
    public let field: String?
    /// A stable identifier such as `not_a_member`, for some of the errors that the caller can fix.
    public let reason: String?
    /// The message without its advice, which names HTTP requests. It is set together with ``reason``.
    public let cause: String?
    /// The current id of a chat, if the code is `chat_renamed`.
    package let newID: String?

    /// The header `Retry-After`: how long the node expects the problem to last.
    public internal(set) var retryAfter: Duration?

    /// Reads the body of an error response, or an error message from a WebSocket, which has no status of its own.
    package init(_ body: JSONValue, status: Int? = nil) {
        code = body["code"]?.string ?? ""
        message = body["message"]?.string ?? body.plain
        field = body["field"]?.string
        (reason, cause, newID) = (body["reason"]?.string, body["cause"]?.string, body["new_id"]?.string)
        self.status = status ?? Int(ErrorCode(rawValue: code)?.status ?? 400)
    }

    package func has(_ reason: ErrorReason) -> Bool { self.reason == reason.rawValue }

    /// Whether the subject of the request does not exist on the node (`ErrorCode.Category.absent`).
    package var isAbsent: Bool { status == 404 }

    /// Whether the node cannot do the work now (`ErrorCode.Category.notReady`).
    package var isNotReady: Bool { status == 503 }

    /// Whether all members have responded, and none has the blob. Unlike other errors with 503, waiting does not help.
    package var isLostBlob: Bool { code == ErrorCode.blobLost.rawValue }

    /// The message, followed by the HTTP status.
    public var description: String { "\(message) (HTTP \(status))" }
}

/// A failure to get a valid response from a node.
public struct ConnectionError: Error, Equatable, CustomStringConvertible {
    /// The stage at which the request failed, which determines whether the node may have received it.
    public enum Kind: Sendable {
        /// No connection could be established, so the request was not sent.
        case unreachable
        /// The TLS handshake failed, so the request was not sent.
        case handshakeFailed
        /// The connection ended before the response was complete.
        case closed
        /// The response did not arrive in time.
        case timedOut
        /// The response violates the protocol or exceeds a size limit.
        case invalidResponse
    }

    /// The stage at which the request failed.
    public let kind: Kind
    /// The node that the client tried to use.
    public let node: NodeURL
    /// The cause in English, such as the system's error message.
    public let reason: String

    package init(_ kind: Kind, _ node: NodeURL, _ reason: String) {
        (self.kind, self.node, self.reason) = (kind, node, reason)
    }

    /// Whether the node may have executed the request.
    public var mayHaveBeenReceived: Bool { kind != .unreachable && kind != .handshakeFailed }

    /// One line that names the node and the cause.
    public var description: String {
        switch kind {
        case .unreachable: "cannot connect to \(node) (\(reason))"
        case .handshakeFailed: "cannot connect to \(node) (TLS: \(reason))"
        case .closed: "lost the connection to \(node) (\(reason))"
        case .timedOut: "\(node) timed out (\(reason))"
        case .invalidResponse: "invalid response from \(node) (\(reason))"
        }
    }
}
