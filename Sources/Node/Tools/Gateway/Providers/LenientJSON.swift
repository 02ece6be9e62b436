import JSON

extension JSONValue {
    /// Reads a provider's response or event. A caller can make a model write JSON that the strict parser refuses, and its
    /// usage must still be counted.
    init?(response bytes: [UInt8]) {
        guard let value = (try? JSONValue(bytes)) ?? LenientJSON.object(in: bytes) else { return nil }
        self = value
    }
}

/// Parses JSON with flaws that other parsers accept, in linear time.
///
/// Invalid Unicode becomes U+FFFD, long runs of combining marks are separated, a number that is not finite becomes null,
/// and a value that is nested too deeply becomes its text.
private struct LenientJSON {
    /// A translation wraps values in a few more levels.
    private static let maximumDepth = JSONScanner.maximumDepth - 16
    private static let escapes = Dictionary(uniqueKeysWithValues: zip("bfnrt".utf8, "\u{8}\u{c}\n\r\t".utf8))

    private var rest: ArraySlice<UInt8>

    static func object(in bytes: [UInt8]) -> JSONValue? {
        var parser = LenientJSON(rest: bytes[...])
        guard parser.peek() == "{", let value = parser.value(depth: 0), parser.peek() == nil else { return nil }
        return value
    }

    private mutating func peek() -> Unicode.Scalar? {
        rest = rest.drop { $0 <= 32 }
        return rest.first.map { Unicode.Scalar($0) }
    }

    private mutating func take(_ mark: Unicode.Scalar) -> Bool { peek() == mark && rest.popFirst() != nil }

    private mutating func value(depth: Int) -> JSONValue? {
        if depth == Self.maximumDepth, peek() == "{" || peek() == "[" { return textOfContainer() }
        if take("\"") { return restOfString().map { .string($0) } }
        if take("[") {
            var elements: [JSONValue] = []
            while !take("]") {
                guard elements.isEmpty || take(","), let element = value(depth: depth + 1) else { return nil }
                elements.append(element)
            }
            return .array(elements)
        }
        if take("{") {
            var fields: [(key: String, value: JSONValue)] = []
            while !take("}") {
                guard fields.isEmpty || take(","), take("\""), let key = restOfString(), take(":"),
                    let value = value(depth: depth + 1)
                else { return nil }
                fields.append((key, value))
            }
            return .object(fields)
        }
        let word = rest.prefix { $0.isInWord || "+-.".utf8.contains($0) }
        rest = rest.dropFirst(word.count)
        return word.isEmpty ? nil : (try? JSONValue(Array(word))) ?? .null
    }

    private mutating func textOfContainer() -> JSONValue? {
        var depth = 0
        let start = rest
        while let byte = rest.popFirst() {
            switch Unicode.Scalar(byte) {
            case "\"": _ = restOfString()
            case "{", "[": depth += 1
            case "}", "]": depth -= 1
            default: break
            }
            if depth == 0 { return .string(Self.text(start.dropLast(rest.count))) }
        }
        return nil
    }

    private mutating func restOfString() -> String? {
        var bytes: [UInt8] = []
        while true {
            var units: [UInt16] = []
            while rest.starts(with: "\\u".utf8),
                let unit = UInt16(String(decoding: rest.dropFirst(2).prefix(4), as: UTF8.self), radix: 16)
            {
                units.append(unit)
                rest = rest.dropFirst(6)
            }
            if !units.isEmpty { bytes += String(decoding: units, as: UTF16.self).utf8 }
            switch rest.popFirst() {
            case nil: return nil
            case UInt8(ascii: "\"")?: return Self.text(bytes[...])
            case UInt8(ascii: "\\")?: if let byte = rest.popFirst() { bytes.append(Self.escapes[byte] ?? byte) }
            case let byte?: bytes.append(byte)
            }
        }
    }

    private static func text(_ bytes: ArraySlice<UInt8>) -> String {
        let text = String(decoding: bytes, as: UTF8.self)
        return CombiningMarks.streamSafe(text) ?? text
    }
}
