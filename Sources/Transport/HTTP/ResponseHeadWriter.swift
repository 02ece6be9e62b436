import Glibc

/// A builder for response header lines, each ending with CR LF.
package struct HTTPHeaderLines: Sendable {
    package private(set) var bytes: [UInt8] = []

    package init() {}

    /// The lines for headers whose names are not constants. A header whose name is not a token is left out.
    package init(_ headers: [(name: String, value: String)]) {
        for (name, value) in headers where !name.isEmpty && name.utf8.allSatisfy({ $0 > 32 && $0 < 127 && $0 != 58 }) {
            bytes += name.utf8
            add("", value)
        }
    }

    /// Adds a header. Control characters in `value` are replaced by spaces to prevent header injection.
    package mutating func add(_ name: StaticString, _ value: String) {
        var value = value
        value.withUTF8 { add(name, UnsafeRawBufferPointer($0).bytes) }
    }

    /// Adds a header whose value is given as bytes, with the same replacement.
    package mutating func add(_ name: StaticString, _ value: RawSpan) {
        bytes.append(addingCapacity: name.utf8CodeUnitCount + value.byteCount + 4) { line in
            for at in 0..<name.utf8CodeUnitCount { line.append(name.utf8Start[at]) }
            line.append(UInt8(ascii: ":"))
            line.append(UInt8(ascii: " "))
            for at in 0..<value.byteCount {
                let byte = value.unsafeLoad(fromByteOffset: at, as: UInt8.self)
                line.append(byte < 32 || byte == 127 ? 32 : byte)
            }
            line.append(UInt8(ascii: "\r"))
            line.append(UInt8(ascii: "\n"))
        }
    }

    package var isEmpty: Bool { bytes.isEmpty }

    /// Removes all lines and keeps the capacity.
    package mutating func removeAll() { bytes.removeAll(keepingCapacity: true) }

    /// The headers of a response to a CORS preflight request, which allow the usual methods and any header.
    package static let preflight: HTTPHeaderLines = {
        var lines = HTTPHeaderLines()
        lines.add("Access-Control-Allow-Methods", "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS")
        lines.add("Access-Control-Allow-Headers", "*, Authorization")
        lines.add("Access-Control-Max-Age", "86400")
        return lines
    }()
}

/// Writes response heads (RFC 9112, section 4). The status line, content type and date are cached, because consecutive
/// responses usually share them.
struct ResponseHeadWriter {
    /// Whether the connection stays open after the response. HTTP/1.0 needs an explicit `Connection: keep-alive`.
    enum Persistence { case keep, keepHTTP10, close }

    /// How the end of the body is signalled.
    enum Length {
        case bytes(Int)
        case chunked
        /// By closing the connection.
        case untilClose
    }

    /// Header lines that are added to every response.
    var standard: [UInt8] = []
    /// The cached start of the head, valid for the status, content type and second in `openingIsFor`.
    private var opening: [UInt8] = []
    private var openingIsFor: (status: UInt16, type: UnsafePointer<UInt8>?, second: UInt32)?

    @inline(__always) mutating func append(
        to out: inout ByteBuffer, status: UInt16, contentType: StaticString?, header: StaticString = "",
        value: borrowing RawSpan = RawSpan(), headers: borrowing RawSpan, length: Length, persistence: Persistence,
        second: UInt32, also more: StaticString = "", origin: [UInt8] = []
    ) {
        let wanted = (status, contentType?.utf8Start, second)
        if openingIsFor.map({ $0 != wanted }) ?? true {
            openingIsFor = wanted
            opening = open(status, contentType)
        }
        opening.withUnsafeBytes { out.append($0) }
        // Responses with status 204 or 304 have no body and get no `Content-Length` (RFC 9110, sections 8.6 and
        // 15.4.5).
        switch length {
        case .bytes(let count) where status != 204 && status != 304:
            out.append("Content-Length: ")
            out.append(decimal: count)
            out.append("\r\n")
        case .chunked: out.append("Transfer-Encoding: chunked\r\n")
        case .bytes, .untilClose: break
        }
        if more.utf8CodeUnitCount > 0 { out.append(more) }
        if !origin.isEmpty { origin.withUnsafeBytes { out.append($0) } }
        if !value.isEmpty {
            out.append(header)
            out.append(": ")
            out.append(value)
            out.append("\r\n")
        }
        if !headers.isEmpty { out.append(headers) }
        switch persistence {
        case .keep: break
        case .keepHTTP10: out.append("Connection: keep-alive\r\n")
        case .close: out.append("Connection: close\r\n")
        }
        out.append("\r\n")
    }

    private func open(_ status: UInt16, _ contentType: StaticString?) -> [UInt8] {
        let type = contentType.map { "Content-Type: \($0)\r\n" } ?? ""
        let date = HTTPDate.text(unixSeconds: Int(WallClock.milliseconds() / 1_000))
        return Array("HTTP/1.1 \(status) \(Self.reason(status))\r\n\(type)".utf8) + standard
            + Array("Date: \(date)\r\n".utf8)
    }

    /// Returns the reason phrase for a status code.
    static func reason(_ status: UInt16) -> StaticString {
        switch status {
        case 200: "OK"
        case 201: "Created"
        case 202: "Accepted"
        case 204: "No Content"
        case 206: "Partial Content"
        case 304: "Not Modified"
        case 400: "Bad Request"
        case 401: "Unauthorized"
        case 403: "Forbidden"
        case 404: "Not Found"
        case 405: "Method Not Allowed"
        case 408: "Request Timeout"
        case 409: "Conflict"
        case 410: "Gone"
        case 411: "Length Required"
        case 412: "Precondition Failed"
        case 413: "Content Too Large"
        case 415: "Unsupported Media Type"
        case 416: "Range Not Satisfiable"
        case 417: "Expectation Failed"
        case 421: "Misdirected Request"
        case 422: "Unprocessable Content"
        case 426: "Upgrade Required"
        case 429: "Too Many Requests"
        case 431: "Request Header Fields Too Large"
        case 500: "Internal Server Error"
        case 501: "Not Implemented"
        case 503: "Service Unavailable"
        case 504: "Gateway Timeout"
        case 505: "HTTP Version Not Supported"
        case 507: "Insufficient Storage"
        case 200..<300: "Success"
        case 400..<500: "Client Error"
        default: "Server Error"
        }
    }
}

/// Formats dates for the `Date` header (RFC 9110, section 5.6.7).
enum HTTPDate {
    static func text(unixSeconds: Int) -> String {
        var time = time_t(unixSeconds)
        var parts = tm()
        gmtime_r(&time, &parts)
        let days = ["Sun", "Mon", "Tue", "Wed", "Thu", "Fri", "Sat"]
        let months = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"]
        func two(_ number: Int32) -> String { number < 10 ? "0\(number)" : "\(number)" }
        return "\(days[Int(parts.tm_wday)]), \(two(parts.tm_mday)) \(months[Int(parts.tm_mon)]) "
            + "\(1900 + Int(parts.tm_year)) \(two(parts.tm_hour)):\(two(parts.tm_min)):\(two(parts.tm_sec)) GMT"
    }
}
