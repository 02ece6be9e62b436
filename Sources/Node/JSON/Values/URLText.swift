import CRDT

/// The path and query of a URL. Interpolated strings are percent-encoded (RFC 3986, section 2.1), so each becomes
/// exactly one segment or value, as `id` does in `"/api/tasks/\(id)?wait_ms=\(1_000)"`.
package struct URLText: ExpressibleByStringInterpolation, Sendable {
    package private(set) var text: String

    package init(stringLiteral text: String) { self.text = text }
    package init(stringInterpolation parts: StringInterpolation) { text = parts.text }

    package struct StringInterpolation: StringInterpolationProtocol {
        fileprivate var text = ""

        package init(literalCapacity: Int, interpolationCount: Int) {}
        package mutating func appendLiteral(_ literal: String) { text += literal }
        package mutating func appendInterpolation(_ value: String) { text += value.percentEncoded }
        package mutating func appendInterpolation(_ value: Name) { text += value.text.percentEncoded }
        package mutating func appendInterpolation(_ value: some BinaryInteger) { text += "\(value)" }
        /// A part of another URL, which is encoded already.
        package mutating func appendInterpolation(encoded value: String) { text += value }
    }

    /// Adds a parameter to the query; nothing if there is no value.
    package func adding(_ name: String, _ value: String?) -> URLText {
        guard let value else { return self }
        var longer = self
        longer.text += "\(text.contains("?") ? "&" : "?")\(name)=\(value.percentEncoded)"
        return longer
    }
}

extension String {
    /// This text, percent-encoded for a path segment or a query value.
    package var percentEncoded: String {
        let digits = Array("0123456789ABCDEF".utf8)
        var out: [UInt8] = []
        for byte in utf8 {
            switch byte {
            case 48...57, 65...90, 97...122, 45, 46, 95, 126: out.append(byte)
            default: out += [37, digits[Int(byte >> 4)], digits[Int(byte & 15)]]
            }
        }
        return String(decoding: out, as: UTF8.self)
    }

    /// Decodes one segment of a path, or one name or value of a query, where `+` means a space. Returns nil unless the
    /// result is valid UTF-8.
    package init?(percentEncoded text: Substring.UTF8View, isInQuery: Bool = false) {
        self.init(percentEncoded: text.span.bytes, isInQuery: isInQuery)
    }

    package init?(percentEncoded text: RawSpan, isInQuery: Bool = false) {
        let isPlain = text.withUnsafeBytes { bytes in
            bytes.allSatisfy { $0 < 0x80 && $0 != UInt8(ascii: "%") && $0 != UInt8(ascii: "+") }
        }
        guard !isPlain else {
            self = text.string
            return
        }
        var (out, at) = ([UInt8](), 0)
        out.reserveCapacity(text.byteCount)
        while at < text.byteCount {
            let isSpace = isInQuery && text.unsafeLoad(fromByteOffset: at, as: UInt8.self) == UInt8(ascii: "+")
            guard let byte = text.percentDecodedByte(at: &at) else { return nil }
            out.append(isSpace ? UInt8(ascii: " ") : byte)
        }
        self = out.span.bytes.string
        // Decoding changes the bytes only if it has to repair them.
        guard utf8.span.bytes.isEqual(to: out) else { return nil }
    }
}

extension RawSpan {
    /// Reads one byte of percent-encoded text, and moves `at` past it. Returns nil for a malformed escape.
    @inlinable package func percentDecodedByte(at: inout Int) -> UInt8? {
        let byte = unsafeLoad(fromByteOffset: at, as: UInt8.self)
        at += 1
        guard byte == UInt8(ascii: "%") else { return byte }
        guard at + 2 <= byteCount, let high = JSONScanner.digit(unsafeLoad(fromByteOffset: at, as: UInt8.self)),
            let low = JSONScanner.digit(unsafeLoad(fromByteOffset: at + 1, as: UInt8.self))
        else { return nil }
        at += 2
        return UInt8(high << 4 | low)
    }
}

/// An HTTP method that routes are served under.
package enum Method: String, CaseIterable, Sendable {
    case get = "GET"
    case post = "POST"
    case put = "PUT"
    case patch = "PATCH"
    case delete = "DELETE"
}
