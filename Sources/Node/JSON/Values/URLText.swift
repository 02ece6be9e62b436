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
        var (out, rest) = ([UInt8](), text)
        out.reserveCapacity(text.count)
        while let byte = rest.popFirst() {
            guard byte == UInt8(ascii: "%") else {
                out.append(isInQuery && byte == UInt8(ascii: "+") ? UInt8(ascii: " ") : byte)
                continue
            }
            let digits = [rest.popFirst(), rest.popFirst()].compactMap {
                $0.flatMap { Character(.init($0)).hexDigitValue }
            }
            guard digits.count == 2 else { return nil }
            out.append(UInt8(digits[0] << 4 | digits[1]))
        }
        self.init(validating: out, as: UTF8.self)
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
