/// The parsed status line and headers of an HTTP/1.x response (RFC 9112, sections 4 and 6).
///
/// The head stores offsets and copies nothing, so keep the bytes that were passed to ``read(_:)``.
public struct HTTPResponseHead: Equatable, Sendable {
    /// The three-digit status code.
    public let status: Int
    /// The offset at which the body starts.
    public let end: Int
    /// The length of the body in bytes, or nil if it is chunked or ends when the connection closes. It is 0 for the
    /// statuses 1xx, 204 and 304.
    public let contentLength: Int?
    /// Whether the body uses chunked encoding. Decode it with ``ChunkReader``.
    public let isChunked: Bool
    /// Whether the response has `Connection: close` or uses HTTP/1.0.
    public let closes: Bool
    private let lines: Range<Int>

    /// The result of parsing a response head.
    public enum Result: Equatable, Sendable {
        /// The head is incomplete. Call again with more bytes.
        case needMore
        /// The head is complete.
        case head(HTTPResponseHead)
        /// The bytes are not an HTTP/1.x response, or the head exceeds 64 KiB.
        case malformed
    }

    /// Parses the head at the start of `bytes`.
    public static func read(_ bytes: RawSpan) -> Result {
        bytes.withUnsafeBytes { all in
            guard let start = all.baseAddress, all.count > 0 else { return .needMore }
            let base = start.assumingMemoryBound(to: UInt8.self)
            var feeds: [Int] = []
            var at = 0
            while let feed = ByteScan.find(10, base, at, all.count) {
                if feed - at <= 1 {
                    return parse(base, feeds, end: feed + 1)
                }
                feeds.append(feed)
                at = feed + 1
                if at > 64 << 10 { return .malformed }
            }
            return all.count > 64 << 10 ? .malformed : .needMore
        }
    }

    private static func parse(_ base: ByteScan.Base, _ feeds: [Int], end: Int) -> Result {
        guard let first = feeds.first, first >= 12, ByteScan.equalsIgnoringCase(base, 0..<4, "http"), base[4] == 47,
            base[5] == 49, base[8] == 32, (9..<12).allSatisfy({ (48...57).contains(base[$0]) })
        else { return .malformed }
        let status = (9..<12).reduce(0) { $0 * 10 + Int(base[$1] - 48) }
        var length: Int?
        var isChunked = false
        var closes = base[7] == 48
        var at = first + 1
        for feed in feeds.dropFirst() {
            guard let colon = ByteScan.find(58, base, at, feed) else { return .malformed }
            let value = ByteScan.trimmed(base, colon + 1..<max(colon + 1, base[feed - 1] == 13 ? feed - 1 : feed))
            if ByteScan.equalsIgnoringCase(base, at..<colon, "content-length") {
                guard !value.isEmpty, value.count <= 18, value.allSatisfy({ (48...57).contains(base[$0]) }) else {
                    return .malformed
                }
                length = value.reduce(0) { $0 * 10 + Int(base[$1] - 48) }
            } else if ByteScan.equalsIgnoringCase(base, at..<colon, "transfer-encoding") {
                isChunked = ByteScan.equalsIgnoringCase(base, value, "chunked")
            } else if ByteScan.equalsIgnoringCase(base, at..<colon, "connection") {
                if ByteScan.equalsIgnoringCase(base, value, "close") { closes = true }
            }
            at = feed + 1
        }
        if status == 204 || status == 304 || status < 200 { length = 0 }
        return .head(
            HTTPResponseHead(
                status: status, end: end, contentLength: isChunked ? nil : length, isChunked: isChunked,
                closes: closes, lines: first + 1..<end))
    }

    /// Returns the range of the value of the first header called `name`, or nil. Pass `name` in lower case.
    public func header(_ name: StaticString, in bytes: RawSpan) -> Range<Int>? {
        bytes.withUnsafeBytes { all in
            let base = all.baseAddress!.assumingMemoryBound(to: UInt8.self)
            var at = lines.lowerBound
            while at < lines.upperBound, let feed = ByteScan.find(10, base, at, lines.upperBound) {
                if let colon = ByteScan.find(58, base, at, feed), ByteScan.equalsIgnoringCase(base, at..<colon, name) {
                    return ByteScan.trimmed(base, colon + 1..<max(colon + 1, base[feed - 1] == 13 ? feed - 1 : feed))
                }
                at = feed + 1
            }
            return nil
        }
    }
}
