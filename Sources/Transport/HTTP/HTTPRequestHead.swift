/// A byte range in a request head, packed into four bytes because every connection stores a head.
public struct HeadSlice: Equatable, Sendable {
    var start: UInt16 = 0
    var length: UInt16 = 0

    init() {}

    init(_ range: Range<Int>) {
        start = UInt16(range.lowerBound)
        length = UInt16(range.count)
    }

    /// The offsets into the bytes that were passed to the parser.
    public var range: Range<Int> { Int(start)..<Int(start) + Int(length) }
    /// Whether the range is empty.
    public var isEmpty: Bool { length == 0 }
}

/// The method of an HTTP request (RFC 9110, section 9).
public enum HTTPMethod: UInt8, Sendable {
    /// `GET`.
    case get
    /// `HEAD`.
    case head
    /// `POST`.
    case post
    /// `PUT`.
    case put
    /// `PATCH`.
    case patch
    /// `DELETE`.
    case delete
    /// `OPTIONS`.
    case options
    /// Any other method. Its name is in ``HTTPRequestHead/methodName``.
    case other
}

/// The parsed request line and headers of an HTTP/1.x request (RFC 9112, sections 3 and 5).
///
/// The head stores ranges and copies nothing. Resolve them against the bytes that were passed to
/// ``HTTPParser/read(_:limits:)``.
public struct HTTPRequestHead: Sendable {
    /// The request method, which is case-sensitive.
    public internal(set) var method = HTTPMethod.other
    /// The method as it appears in the request line.
    public internal(set) var methodName = HeadSlice()
    /// The percent-encoded path without the query. It starts with `/`, or is `*`.
    public internal(set) var path = HeadSlice()
    /// The percent-encoded query after `?`. Empty if there is none.
    public internal(set) var query = HeadSlice()
    /// The value of the `Content-Type` header. Empty if there is none.
    public internal(set) var contentType = HeadSlice()
    /// The value of the `Host` header, which is optional only in HTTP/1.0.
    public internal(set) var host = HeadSlice()
    /// All header lines, including their line ends.
    package internal(set) var lines = HeadSlice()
    var webSocketKey = HeadSlice()
    var webSocketVersion = HeadSlice()
    /// The offset at which the body starts.
    var end: UInt16 = 0
    /// The value of `Content-Length`, or 0 if there is none.
    var contentLength: UInt32 = 0
    /// The digits of `Content-Length`. Empty if there is no such header.
    var lengthDigits = HeadSlice()
    /// Heads of one parser that have the same shape differ only in two values (`HTTPParser.keepHead`); 0 for no shape.
    package internal(set) var shape: UInt64 = 0
    @usableFromInline var nameFilter = HeaderNameFilter()
    var flags = Flags()

    struct Flags: OptionSet, Sendable {
        let rawValue: UInt16
        static let http10 = Flags(rawValue: 1)
        static let close = Flags(rawValue: 2)
        static let keepAlive = Flags(rawValue: 4)
        static let connectionUpgrade = Flags(rawValue: 8)
        static let upgradeWebSocket = Flags(rawValue: 16)
        static let chunked = Flags(rawValue: 32)
        static let hasLength = Flags(rawValue: 64)
        static let hasHost = Flags(rawValue: 128)
        static let expectsContinue = Flags(rawValue: 256)
        static let hasTransferEncoding = Flags(rawValue: 512)
        static let hasContentType = Flags(rawValue: 1_024)
        static let hasKey = Flags(rawValue: 2_048)
    }

    /// Whether the connection should stay open after the response (RFC 9112, section 9.3).
    public var keepsAlive: Bool {
        if flags.contains(.close) { return false }
        return !flags.contains(.http10) || flags.contains(.keepAlive)
    }
    /// Whether the request declares a body, even an empty one.
    public var hasBody: Bool { flags.contains(.chunked) || flags.contains(.hasLength) }
    /// Whether the request asks for an upgrade to WebSocket (RFC 6455, section 4.2.1).
    public var wantsWebSocket: Bool {
        method == .get && flags.contains([.connectionUpgrade, .upgradeWebSocket]) && !flags.contains(.http10)
    }

    /// Whether the request can share a connection's pipeline. The responses to `HEAD` and to HTTP/1.0 have their own
    /// form, `100 Continue` would overtake earlier responses, and chunks cannot be parsed twice.
    var mayPipeline: Bool { method != .head && flags.isDisjoint(with: [.http10, .expectsContinue, .chunked]) }

    /// Returns the range of the value of the first header called `name`, or nil. Pass `name` in lower case.
    @inlinable @inline(__always) public func header(_ name: StaticString, in bytes: RawSpan) -> Range<Int>? {
        nameFilter.mayContain(name.bytes) ? firstValue(of: name, in: bytes) : nil
    }

    @usableFromInline func firstValue(of name: StaticString, in bytes: RawSpan) -> Range<Int>? {
        var found: Range<Int>?
        eachValue(of: name.bytes, bytes) { _, value in
            found = value
            return false
        }
        return found
    }

    /// Calls `item` for each non-empty element of the comma-separated lists in all headers called `name` (RFC 9110,
    /// sections 5.3 and 5.6.1). Pass `name` in lower case.
    @inlinable @inline(__always) public func eachListItem(
        of name: StaticString, in bytes: RawSpan, _ item: (Range<Int>) -> Void
    ) {
        if nameFilter.mayContain(name.bytes) { findListItems(of: name, in: bytes, item) }
    }

    @usableFromInline func findListItems(of name: StaticString, in bytes: RawSpan, _ item: (Range<Int>) -> Void) {
        eachValue(of: name.bytes, bytes) { base, value in
            ByteScan.forEachListItem(base, value, item)
            return true
        }
    }

    /// Returns the values of all headers called `name`, joined with commas (RFC 9110, section 5.3), or nil if there are
    /// none. Unlike ``header(_:in:)``, this accepts a dynamic name, in any case.
    public func values(of name: String, in bytes: RawSpan) -> String? {
        var found: String?
        name.utf8.span.withUnsafeBufferPointer { name in
            guard nameFilter.mayContain(name) else { return }
            eachValue(of: name, bytes) { base, range in
                let value = String(
                    decoding: UnsafeBufferPointer(start: base + range.lowerBound, count: range.count), as: UTF8.self)
                found = found.map { "\($0),\(value)" } ?? value
                return true
            }
        }
        return found
    }

    /// Returns the names of all headers that start with `prefix`, in lower case. Pass `prefix` in lower case.
    package func names(startingWith prefix: StaticString, in bytes: RawSpan) -> [String] {
        var found: [String] = []
        eachName(startingWith: prefix, in: bytes) { found.append(bytes.text($0).lowercased()) }
        return found
    }

    /// False if no header name starts with `prefix`.
    @inlinable @inline(__always) package func mayHaveName(startingWith prefix: StaticString) -> Bool {
        nameFilter.mayContain(prefix: prefix.bytes)
    }

    /// Calls `body` with the range of each header name that starts with `prefix`. Pass `prefix` in lower case.
    package func eachName(startingWith prefix: StaticString, in bytes: RawSpan, _ body: (Range<Int>) -> Void) {
        guard mayHaveName(startingWith: prefix) else { return }
        eachLine(startingWith: prefix.bytes, bytes) { base, line in
            body(line.lowerBound..<(ByteScan.find(58, base, line.lowerBound, line.upperBound) ?? line.upperBound))
            return true
        }
    }

    /// Calls `body` for the value of each header of this name, until it returns false.
    @inline(__always) private func eachValue(
        of name: UnsafeBufferPointer<UInt8>, _ bytes: RawSpan, _ body: (ByteScan.Base, Range<Int>) -> Bool
    ) {
        eachLine(startingWith: name, bytes) { base, line in
            let colon = line.lowerBound + name.count
            guard colon < line.upperBound, base[colon] == 58 else { return true }
            return body(base, ByteScan.trimmed(base, colon + 1..<line.upperBound))
        }
    }

    /// Calls `body` for each header line with this prefix, without its line end, until it returns false.
    @inline(__always) private func eachLine(
        startingWith prefix: UnsafeBufferPointer<UInt8>, _ bytes: RawSpan, _ body: (ByteScan.Base, Range<Int>) -> Bool
    ) {
        bytes.withUnsafeBytes { all in
            let base = all.baseAddress!.assumingMemoryBound(to: UInt8.self)
            var at = lines.range.lowerBound
            let end = min(lines.range.upperBound, all.count)
            while let feed = ByteScan.find(10, base, at, end) {
                let afterPrefix = at + prefix.count
                if afterPrefix < feed, ByteScan.equalsIgnoringCase(base, at..<afterPrefix, prefix),
                    !body(base, at..<feed - 1)
                {
                    return
                }
                at = feed + 1
            }
        }
    }
}

/// The reason for rejecting an HTTP request. Respond with ``status`` and close the connection, because the start of the
/// next request is unknown.
public enum HTTPRequestError: Error, Equatable, Sendable, CaseIterable {
    /// A line ends with LF instead of CR LF.
    case bareLineEnd
    /// The method is not a token of at most 32 bytes.
    case badMethod
    /// The request target is not a path, an `http` URL or `*`, or it contains an invalid byte.
    case badTarget
    /// The HTTP version is missing or malformed.
    case badVersion
    /// The major HTTP version is not 1.
    case unsupportedVersion
    /// A header name is empty or contains an invalid byte, such as a space before the colon.
    case badHeaderName
    /// A header value contains a control character.
    case badHeaderValue
    /// A header line starts with white space (obsolete line folding).
    case foldedHeader
    /// An HTTP/1.1 request has no `Host` header.
    case missingHost
    /// The `Host` header is repeated or invalid.
    case badHost
    /// The `Content-Length` header is repeated or is not a decimal number.
    case badContentLength
    /// The request has both `Content-Length` and `Transfer-Encoding`.
    case conflictingLengths
    /// The request uses a transfer coding other than a single `chunked`.
    case unknownCoding
    /// An HTTP/1.0 request has a `Transfer-Encoding` header.
    case transferCodingInHTTP10
    /// A chunk has a malformed size, extension or terminator.
    case badChunk
    /// The head exceeds its limit, or the chunk extensions and trailers exceed 16 KiB.
    case headTooLong
    /// The body exceeds its limit.
    case bodyTooLong
    /// The head did not arrive in time. This is for servers to raise; the parser has no clock.
    case slowHead
    /// The body did not arrive in time. This is for servers to raise; the parser has no clock.
    case slowBody
    /// The `Expect` header has a value other than `100-continue`.
    case unknownExpectation
    /// The `Content-Type` or `Sec-WebSocket-Key` header is repeated.
    case repeatedHeader

    /// The HTTP status code to respond with.
    public var status: UInt16 {
        switch self {
        case .bareLineEnd, .badMethod, .badTarget, .badVersion, .badHeaderName, .badHeaderValue, .foldedHeader,
            .missingHost, .badHost, .badContentLength, .conflictingLengths, .transferCodingInHTTP10, .badChunk,
            .repeatedHeader:
            400
        case .unsupportedVersion: 505
        case .unknownCoding: 501
        case .headTooLong: 431
        case .bodyTooLong: 413
        case .slowHead, .slowBody: 408
        case .unknownExpectation: 417
        }
    }

    /// The error message for clients, which quotes the node's default limits. It contains no quotes or backslashes, so
    /// it can be embedded in JSON without escaping.
    package var message: StaticString {
        switch self {
        case .bareLineEnd:
            "a line does not end with CR LF; use CR LF after the request line and every header (RFC 9112, section 2.2)"
        case .badMethod:
            "the request line does not begin with a method; this port does not use TLS, so use http:// instead of https://"
        case .badTarget: "the target is not a path; send one that begins with / and percent-encode other bytes"
        case .badVersion: "the request line does not end with a version; end it with HTTP/1.1"
        case .unsupportedVersion: "this HTTP version is not supported; use HTTP/1.1"
        case .badHeaderName:
            "a header name is empty or contains an invalid character, such as a space before the colon"
        case .badHeaderValue: "a header value has a control character; remove it"
        case .foldedHeader: "a header continues on the next line; send each header on a single line"
        case .missingHost: "the Host header is missing; HTTP/1.1 needs exactly one"
        case .badHost: "the Host header must appear once and contain a single host"
        case .badContentLength: "Content-Length must appear once and be a decimal number"
        case .conflictingLengths: "the request has both Content-Length and Transfer-Encoding; send only one of them"
        case .unknownCoding: "unsupported Transfer-Encoding; use only chunked"
        case .transferCodingInHTTP10: "Transfer-Encoding is not part of HTTP/1.0; use HTTP/1.1 or Content-Length"
        case .badChunk: "a chunk is malformed; write its length in hexadecimal digits, CR LF, its bytes, CR LF"
        case .headTooLong: "the request headers exceed 16 KiB; send shorter or fewer headers"
        case .bodyTooLong:
            "the body exceeds the limit of 1 MiB (4 MiB for a batch, 8 MiB for A2A, 32 MiB for a model call); send smaller requests"
        case .slowHead: "the request headers did not arrive within 10 s; send them without delay"
        case .slowBody: "the body fell 30 s behind a rate of 1 KiB/s; send it faster, or in several requests"
        case .unknownExpectation: "only Expect: 100-continue is supported; remove the Expect header"
        case .repeatedHeader: "Content-Type or Sec-WebSocket-Key is repeated; send it only once"
        }
    }
}
