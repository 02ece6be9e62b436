/// The WebSocket opening handshake (RFC 6455, section 4).
///
/// A client sends ``request(host:target:key:headers:)`` and validates the reply with ``checkResponse(_:key:)``. A
/// server parses the request with ``HTTPParser`` and validates it with ``check(_:_:)``.
public enum WebSocketHandshake {
    /// The result of validating a client's upgrade request.
    public enum Verdict: Equatable, Sendable {
        /// The request is valid. Respond with 101 and this value in `Sec-WebSocket-Accept`.
        case accept([UInt8])
        /// `Sec-WebSocket-Version` is not 13. Respond with 426.
        case wrongVersion
        /// `Sec-WebSocket-Key` is not 16 bytes in base64. Respond with 400.
        case badKey
        /// The request does not ask for a WebSocket upgrade.
        case notUpgrade
    }

    /// Validates a client's upgrade request. `bytes` is the buffer from which `head` was parsed.
    public static func check(_ head: HTTPRequestHead, _ bytes: RawSpan) -> Verdict {
        guard head.wantsWebSocket else { return .notUpgrade }
        guard bytes.equals(head.webSocketVersion.range, "13") else { return .wrongVersion }
        let key = head.webSocketKey.range
        guard key.count == 24, bytes.equals(key.upperBound - 2..<key.upperBound, "=="),
            (key.lowerBound..<key.upperBound - 2).allSatisfy({ isBase64(bytes.byte($0)) })
        else { return .badKey }
        return .accept(acceptValue(for: bytes.withUnsafeBytes { Array($0[key]) }))
    }

    private static func isBase64(_ byte: UInt8) -> Bool {
        switch byte {
        case 48...57, 65...90, 97...122, 43, 47: true
        default: false
        }
    }

    /// Computes `Sec-WebSocket-Accept` for a key (RFC 6455, section 4.2.2).
    public static func acceptValue(for key: [UInt8]) -> [UInt8] {
        Base64.encode(SHA1.digest(key + Array("258EAFA5-E914-47DA-95CA-C5AB0DC85B11".utf8)))
    }

    /// Returns a value for `Sec-WebSocket-Key`, given 128 random bits.
    public static func key(_ high: UInt64, _ low: UInt64) -> [UInt8] {
        Base64.encode(withUnsafeBytes(of: (high, low)) { Array($0) })
    }

    /// Returns a client's upgrade request. `target` is the percent-encoded path and query, and `headers` holds more
    /// header lines, each ending with CR LF. The arguments are not sanitized.
    public static func request(host: String, target: String, key: [UInt8], headers: String = "") -> [UInt8] {
        Array(
            """
            GET \(target) HTTP/1.1\r
            Host: \(host)\r
            Upgrade: websocket\r
            Connection: Upgrade\r
            Sec-WebSocket-Key: \(String(decoding: key, as: UTF8.self))\r
            Sec-WebSocket-Version: 13\r
            \(headers)\r

            """.utf8)
    }

    /// The result of validating the server's response to an upgrade request.
    public enum Response: Equatable, Sendable {
        /// The response head is incomplete. Call again with more bytes.
        case needMore
        /// The upgrade succeeded. Frames start at the offset `consumed`.
        case accepted(consumed: Int)
        /// The upgrade failed for the given reason. `status` is 0 if the response is not HTTP.
        case refused(status: Int, String)
    }

    /// Validates the server's response to a request that was sent with `key`.
    public static func checkResponse(_ bytes: RawSpan, key: [UInt8]) -> Response {
        switch HTTPResponseHead.read(bytes) {
        case .needMore: return .needMore
        case .malformed: return .refused(status: 0, "the response is not HTTP; is another service on this port?")
        case .head(let head):
            guard head.status == 101 else {
                return .refused(status: head.status, "the server responded with \(head.status) instead of 101")
            }
            guard let accept = head.header("sec-websocket-accept", in: bytes),
                bytes.text(accept) == String(decoding: acceptValue(for: key), as: UTF8.self)
            else {
                return .refused(status: 101, "Sec-WebSocket-Accept does not match the request's key")
            }
            return .accepted(consumed: head.end)
        }
    }
}
