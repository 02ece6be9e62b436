import Glibc

/// An incremental parser for HTTP/1.x requests (RFC 9112) that performs no I/O.
///
/// The caller owns the input buffer. It appends received bytes, calls ``read(_:limits:)`` with the whole buffer, and
/// acts on the returned ``Step``. Only chunked bodies are copied; everything else is reported as ranges of the buffer.
///
/// To prevent request smuggling, the parser rejects input that lenient implementations interpret in different ways.
/// ``HTTPRequestError`` lists those cases.
public struct HTTPParser: Sendable {
    /// The result of ``HTTPParser/read(_:limits:)``.
    public enum Step: Equatable, Sendable {
        /// The request is incomplete. Remove the range `drop`, which holds chunks that are already decoded, from the
        /// buffer, and read again when more bytes have arrived.
        case needMore(drop: Range<Int>)
        /// A request is complete. Handle it, remove the first `consumed` bytes from the buffer, and call
        /// ``HTTPParser/reset()``.
        case request(consumed: Int)
        /// The request is invalid, and nothing more can be parsed from this connection.
        case refused(HTTPRequestError)
    }

    /// The size limits for one request, in bytes.
    public struct Limits: Sendable {
        /// The maximum size of the request line and the headers together. Must be in 64...60,000.
        public var head: Int
        /// The maximum size of the body after decoding. Must fit into 32 bits.
        public var body: Int
        /// Higher body limits for requests to these paths. One that ends with a slash covers all paths below it.
        package var longBodies: [(path: [UInt8], bytes: Int)] = []

        /// Creates limits, by default 16 KiB for the head and 1 MiB for the body.
        public init(head: Int = 16 << 10, body: Int = 1 << 20) {
            precondition((64...60_000).contains(head) && body >= 0 && body <= Int(UInt32.max), "limits out of range")
            self.head = head
            self.body = body
        }

        /// Returns the body limit for the request's path.
        func body(behind head: HTTPRequestHead, _ bytes: RawSpan) -> Int {
            let path = bytes.extracting(head.path.range)
            let long = longBodies.first { long in
                path.withUnsafeBytes {
                    long.path.last == UInt8(ascii: "/") ? $0.starts(with: long.path) : $0.elementsEqual(long.path)
                }
            }
            return long?.bytes ?? body
        }
    }

    /// The head of the current request. It is valid once ``hasHead`` is true.
    public private(set) var head = HTTPRequestHead()
    /// Whether the head of the current request has been parsed.
    public private(set) var hasHead = false
    /// The body decoded so far, if ``isChunked`` is true.
    public private(set) var decoded: [UInt8] = []
    /// Set by a server that has agreed to buffer the body of the current request.
    var isAdmitted = false
    private var chunks = ChunkReader()
    /// The offset up to which line ends have been searched, so that no byte is scanned twice.
    private var scanned = 0
    private var lineStart = 0
    private var previous = PreviousHead()

    /// Creates a parser for a new connection.
    public init() {}

    /// Whether the client is waiting for a `100 Continue` response before it sends the body.
    public var awaitsContinue: Bool { hasHead && head.flags.contains(.expectsContinue) }

    /// Clears ``awaitsContinue``. Call this after sending `100 Continue`.
    public mutating func sentContinue() { head.flags.remove(.expectsContinue) }

    /// The range of the body in the buffer, if ``isChunked`` is false.
    public var bodyRange: Range<Int> { Int(head.end)..<Int(head.end) + Int(head.contentLength) }

    /// Whether the body uses chunked encoding, and so is in ``decoded`` instead of ``bodyRange``.
    public var isChunked: Bool { head.flags.contains(.chunked) }

    /// The size of the whole request, if it is known yet.
    var expectedBytes: Int? { hasHead && !isChunked ? bodyRange.upperBound : nil }

    /// Starts a request again with its parsed head. Call it after ``reset()``.
    mutating func begin(with head: HTTPRequestHead) {
        self.head = head
        hasHead = true
    }

    /// Keeps the current head, which `bytes` start with. Later heads that differ only in the values of `Content-Length`
    /// and of the header `name` are recognised by comparison, and get the same `HTTPRequestHead.shape`.
    /// `name` must not be a header that this parser interprets.
    package mutating func keepHead(_ bytes: RawSpan, changing name: StaticString) {
        if head.shape == 0 { previous.keep(&head, bytes, changing: name) }
    }

    /// Prepares for the next request on the same connection.
    public mutating func reset() {
        hasHead = false
        isAdmitted = false
        scanned = 0
        lineStart = 0
        if isChunked {
            decoded = []
            chunks = ChunkReader()
        }
        head.flags = []
    }

    /// Continues parsing. `bytes` must start at the first byte of the current request, with any dropped ranges removed.
    public mutating func read(_ bytes: RawSpan, limits: Limits = Limits()) -> Step {
        do throws(HTTPRequestError) {
            if !hasHead {
                if scanned == 0, let repeated = previous.repeated(in: bytes, limit: limits.head) {
                    head = repeated
                } else if try !findHead(bytes, limits) {
                    return .needMore(drop: 0..<0)
                }
                hasHead = true
            }
            if head.contentLength > limits.body, head.contentLength > limits.body(behind: head, bytes) {
                throw .bodyTooLong
            }
            if !isChunked {
                let end = bodyRange.upperBound
                return end <= bytes.byteCount ? .request(consumed: end) : .needMore(drop: 0..<0)
            }
            let start = Int(head.end)
            let limit = limits.longBodies.isEmpty ? limits.body : limits.body(behind: head, bytes)
            let used = try chunks.read(bytes, from: start, limit: limit, into: &decoded)
            return chunks.isDone ? .request(consumed: used) : .needMore(drop: start..<used)
        } catch {
            return .refused(error)
        }
    }

    /// Parses a message that holds one request, and keeps its head as `keepHead` does. Returns nil if the message holds
    /// more or less than that, or chunks. The parser is ready for the next message in any case.
    package mutating func read(message: RawSpan, changing name: StaticString) throws(HTTPRequestError)
        -> (head: HTTPRequestHead, body: Range<Int>)?
    {
        defer { reset() }
        let step = read(message)
        if case .refused(let failure) = step { throw failure }
        guard step == .request(consumed: message.byteCount), !isChunked else { return nil }
        keepHead(message, changing: name)
        return (head, bodyRange)
    }

    /// Searches for the empty line that ends the head, and parses the head once it is complete. Returns whether it is.
    private mutating func findHead(_ bytes: RawSpan, _ limits: Limits) throws(HTTPRequestError) -> Bool {
        var failure: HTTPRequestError?
        let isComplete = bytes.withUnsafeBytes { all -> Bool in
            guard let start = all.baseAddress, all.count > 0 else { return false }
            let base = start.assumingMemoryBound(to: UInt8.self)
            let end = min(all.count, limits.head)
            // Reject another protocol, such as TLS, at its first byte instead of waiting for a timeout.
            let isStart = lineStart == 0 && base[0] != 13 && base[0] != 10
            if isStart, !ByteScan.isToken(base[0]) {
                failure = .badMethod
                return false
            }
            while let feed = ByteScan.find(10, base, scanned, end) {
                if feed == 0 || base[feed - 1] != 13 {
                    failure = .bareLineEnd
                    return false
                }
                let isEmpty = feed - 1 == lineStart
                scanned = feed + 1
                lineStart = feed + 1
                if isEmpty {
                    if scanned <= 4, base[0] == 13 {
                        // Ignore up to two empty lines before a request (RFC 9112, section 2.2).
                        continue
                    }
                    head = HTTPRequestHead()
                    do throws(HTTPRequestError) {
                        try HeadReader(base: base, readable: all.count).read(to: feed - 1, into: &head)
                    } catch {
                        failure = error
                        return false
                    }
                    head.end = UInt16(feed + 1)
                    return true
                }
            }
            scanned = max(scanned, end)
            if all.count >= limits.head { failure = .headTooLong }
            return false
        }
        if let failure { throw failure }
        return isComplete
    }
}

/// Parses the request line and headers once they have arrived in full. It lives only for one call, like its pointer.
private struct HeadReader {
    let base: ByteScan.Base
    /// The size of the buffer. Searches use it as their limit, because each stops at the CR of its line anyway.
    let readable: Int

    /// `end` is the offset of the empty line. The caller has checked that all earlier lines end with CR LF.
    func read(to end: Int, into head: inout HTTPRequestHead) throws(HTTPRequestError) {
        var at = 0
        while at + 1 < end, base[at] == 13, base[at + 1] == 10 { at += 2 }
        guard let firstFeed = ByteScan.find(10, base, at, end) else { throw .badVersion }
        try requestLine(at..<firstFeed - 1, into: &head)
        at = firstFeed + 1
        head.lines = HeadSlice(at..<end)
        while at < end { at = try headerLine(at: at, into: &head) }
        let flags = head.flags
        if !flags.contains(.hasHost), !flags.contains(.http10) { throw .missingHost }
        if flags.contains(.hasTransferEncoding) {
            if flags.contains(.hasLength) { throw .conflictingLengths }
            if flags.contains(.http10) { throw .transferCodingInHTTP10 }
        }
        // `Expect` has no effect in HTTP/1.0 and without a body (RFC 9110, section 10.1.1).
        if flags.contains(.http10) || !(head.contentLength > 0 || flags.contains(.chunked)) {
            head.flags.remove(.expectsContinue)
        }
    }

    @inline(__always)
    private func requestLine(
        _ line: Range<Int>, into head: inout HTTPRequestHead
    ) throws(HTTPRequestError) {
        let at = ByteScan.endOfToken(base, line.lowerBound, readable)
        let method = line.lowerBound..<at
        guard at < line.upperBound, base[at] == 32, !method.isEmpty, method.count <= 32 else { throw .badMethod }
        head.methodName = HeadSlice(method)
        head.method = methodNamed(method)
        let target = at + 1
        // Search from the end, so that a space in the target is reported as a bad target and not as a bad version.
        var space = line.upperBound - 1
        while space > target, base[space] != 32 { space -= 1 }
        guard space > target else { throw space == target && base[target] == 32 ? .badTarget : .badVersion }
        try version(space + 1..<line.upperBound, into: &head)
        try self.target(target..<space, into: &head)
    }

    @inline(__always)
    private func methodNamed(_ range: Range<Int>) -> HTTPMethod {
        @inline(__always) func matches(_ text: StaticString) -> Bool {
            memcmp(base + range.lowerBound, text.utf8Start, text.utf8CodeUnitCount) == 0
        }
        switch range.count {
        case 3: return matches("GET") ? .get : matches("PUT") ? .put : .other
        case 4: return matches("POST") ? .post : matches("HEAD") ? .head : .other
        case 5: return matches("PATCH") ? .patch : .other
        case 6: return matches("DELETE") ? .delete : .other
        case 7: return matches("OPTIONS") ? .options : .other
        default: return .other
        }
    }

    @inline(__always)
    private func version(
        _ range: Range<Int>, into head: inout HTTPRequestHead
    ) throws(HTTPRequestError) {
        let start = base + range.lowerBound
        let prefix: StaticString = "HTTP/"
        guard range.count == 8, memcmp(start, prefix.utf8Start, 5) == 0, start[6] == 46, (48...57).contains(start[5]),
            (48...57).contains(start[7])
        else { throw .badVersion }
        guard start[5] == 49 else { throw .unsupportedVersion }
        if start[7] == 48 { head.flags.insert(.http10) }
    }

    /// Reads a path, an absolute URL (whose host is ignored in favour of `Host`), or `*`.
    @inline(__always)
    private func target(
        _ range: Range<Int>, into head: inout HTTPRequestHead
    ) throws(HTTPRequestError) {
        var start = range.lowerBound
        let end = range.upperBound
        if base[start] != 47 {
            if base[start] == 42, end - start == 1, head.method == .options {
                head.path = HeadSlice(range)
                return
            }
            guard end - start > 7, ByteScan.equalsIgnoringCase(base, start..<start + 4, "http"), base[start + 4] == 58,
                base[start + 5] == 47, base[start + 6] == 47, let slash = ByteScan.find(47, base, start + 7, end),
                slash > start + 7
            else { throw .badTarget }
            start = slash
        }
        // The target ends with a space, and must have no other invalid byte and no `#`.
        guard ByteScan.find(base, start, readable, where: { ~$0.has(33, through: 126) | $0.has(35) }) == end else {
            throw .badTarget
        }
        let queryStart = ByteScan.find(63, base, start, end) ?? end
        head.path = HeadSlice(start..<queryStart)
        head.query = HeadSlice(min(queryStart + 1, end)..<end)
    }

    /// Returns the offset of the next line.
    @inline(__always)
    private func headerLine(at start: Int, into head: inout HTTPRequestHead) throws(HTTPRequestError) -> Int {
        let colon = ByteScan.endOfToken(base, start, readable)
        guard colon > start, base[colon] == 58 else {
            throw base[start] == 32 || base[start] == 9 ? .foldedHeader : .badHeaderName
        }
        let end = ByteScan.findControl(base, colon &+ 1, readable)
        guard base[end] == 13, base[end &+ 1] == 10 else { throw .badHeaderValue }
        try header(start..<colon, value: ByteScan.trimmed(base, colon &+ 1..<end), into: &head)
        return end &+ 2
    }

    @inline(__always)
    private func header(_ name: Range<Int>, value: Range<Int>, into head: inout HTTPRequestHead)
        throws(HTTPRequestError)
    {
        head.nameFilter.insert(UnsafeBufferPointer(start: base + name.lowerBound, count: name.count))
        @inline(__always) func isNamed(_ text: StaticString) -> Bool { ByteScan.equalsIgnoringCase(base, name, text) }
        switch name.count {
        case 4 where isNamed("host"): try host(value, into: &head)
        case 6 where isNamed("expect"):
            guard ByteScan.equalsIgnoringCase(base, value, "100-continue") else { throw .unknownExpectation }
            head.flags.insert(.expectsContinue)
        case 7 where isNamed("upgrade"):
            ByteScan.forEachListItem(base, value) {
                if ByteScan.equalsIgnoringCase(base, $0, "websocket") { head.flags.insert(.upgradeWebSocket) }
            }
        case 10 where isNamed("connection"):
            ByteScan.forEachListItem(base, value) {
                if ByteScan.equalsIgnoringCase(base, $0, "close") { head.flags.insert(.close) }
                if ByteScan.equalsIgnoringCase(base, $0, "keep-alive") { head.flags.insert(.keepAlive) }
                if ByteScan.equalsIgnoringCase(base, $0, "upgrade") { head.flags.insert(.connectionUpgrade) }
            }
        case 12 where isNamed("content-type"):
            if head.flags.contains(.hasContentType) { throw .repeatedHeader }
            head.flags.insert(.hasContentType)
            head.contentType = HeadSlice(value)
        case 14 where isNamed("content-length"): try contentLength(value, into: &head)
        case 17 where isNamed("transfer-encoding"):
            // Accept only a single `Transfer-Encoding: chunked`. Servers and proxies disagree on how to interpret
            // several codings, which allows request smuggling.
            guard !head.flags.contains(.hasTransferEncoding), ByteScan.equalsIgnoringCase(base, value, "chunked") else {
                throw .unknownCoding
            }
            head.flags.formUnion([.hasTransferEncoding, .chunked])
        case 17 where isNamed("sec-websocket-key"):
            if head.flags.contains(.hasKey) { throw .repeatedHeader }
            head.flags.insert(.hasKey)
            head.webSocketKey = HeadSlice(value)
        case 21 where isNamed("sec-websocket-version"): head.webSocketVersion = HeadSlice(value)
        default: break
        }
    }

    private func host(
        _ value: Range<Int>, into head: inout HTTPRequestHead
    ) throws(HTTPRequestError) {
        if head.flags.contains(.hasHost) { throw .badHost }
        // Skip the usual characters: letters, digits, `-`, `.` and `:`.
        let unusual = ByteScan.find(base, value.lowerBound, readable) {
            ~($0.letters | $0.has(45, through: 46) | $0.has(48, through: 58))
        }
        for at in min(unusual, value.upperBound)..<value.upperBound {
            switch base[at] {
            case 32, 9, 34, 35, 44, 47, 60, 62, 63, 64, 92, 127...: throw .badHost
            default: break
            }
        }
        head.flags.insert(.hasHost)
        head.host = HeadSlice(value)
    }

    private func contentLength(
        _ value: Range<Int>, into head: inout HTTPRequestHead
    ) throws(HTTPRequestError) {
        guard !head.flags.contains(.hasLength), let length = ByteScan.decimal(base, value) else {
            throw .badContentLength
        }
        head.flags.insert(.hasLength)
        head.lengthDigits = HeadSlice(value)
        // Clamp the length to 32 bits. A larger value exceeds any practical body limit, so the request is rejected
        // either way.
        head.contentLength = UInt32(clamping: length)
    }
}
