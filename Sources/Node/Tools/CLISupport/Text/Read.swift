import JSON
import Transport

/// Parsers for flag values. Each error describes the expected input.
package enum Read {
    /// The name of a node or a cluster: 1 to 64 bytes without spaces or control characters.
    package static func name(_ text: String) throws(BadValue) -> String {
        guard (1...64).contains(text.utf8.count),
            text.unicodeScalars.allSatisfy({ $0.value > 0x20 && $0.value != 0x7f })
        else { throw BadValue(expected: "a name of 1 to 64 bytes without spaces") }
        return text
    }

    package static func text(_ text: String) throws(BadValue) -> String {
        guard !text.isEmpty else { throw BadValue(expected: "a non-empty value") }
        return text
    }

    /// A parser that accepts one of these words, and suggests the nearest one otherwise.
    package static func choice<Value>(_ choices: [(String, Value)]) -> (String) throws(BadValue) -> Value {
        { (text) throws(BadValue) in
            if let found = choices.first(where: { $0.0 == text }) { return found.1 }
            let words = choices.map(\.0)
            let list = words.dropLast().joined(separator: ", ") + " or " + (words.last ?? "")
            throw BadValue(expected: list, nearest: nearest(to: text, in: words))
        }
    }

    package static func integer(_ range: ClosedRange<Int>) -> (String) throws(BadValue) -> Int {
        { (text) throws(BadValue) in
            guard let value = Int(text), range.contains(value) else {
                throw BadValue(expected: "a whole number from \(range.lowerBound) to \(range.upperBound)")
            }
            return value
        }
    }

    package static func decimal(
        _ expected: String, _ fits: @escaping (Double) -> Bool
    ) -> (String) throws(BadValue) -> Double {
        { (text) throws(BadValue) in
            guard let value = plainDecimal(text), fits(value) else { throw BadValue(expected: expected) }
            return value
        }
    }

    /// A parser for durations such as `500ms`, `2s`, `1.5m` or `1h`. The result and `range` are in milliseconds.
    package static func duration(_ range: ClosedRange<UInt64>) -> (String) throws(BadValue) -> UInt64 {
        { (text) throws(BadValue) in
            guard let milliseconds = quantity(text, units: durationUnits) else {
                throw BadValue(expected: "a duration with its unit, such as 500ms, 2s, 1.5m or 1h")
            }
            guard range.contains(milliseconds) else {
                throw BadValue(expected: "\(durationText(range.lowerBound)) to \(durationText(range.upperBound))")
            }
            return milliseconds
        }
    }

    /// A parser for sizes such as `64KiB`, `1.5GiB`, `100MB` or a plain number. The result and `range` are in bytes.
    package static func size(_ range: ClosedRange<Int>) -> (String) throws(BadValue) -> Int {
        { (text) throws(BadValue) in
            guard let bytes = quantity(text, units: sizeUnits).flatMap({ Int(exactly: $0) }) else {
                throw BadValue(expected: "a size such as 512MiB, 1GiB, 100MB or a number of bytes")
            }
            guard range.contains(bytes) else {
                throw BadValue(expected: "\(sizeText(range.lowerBound)) to \(sizeText(range.upperBound))")
            }
            return bytes
        }
    }

    /// Any JSON value. The error message shows `example`.
    package static func json(example: String? = nil) -> (String) throws(BadValue) -> JSONValue {
        { (text) throws(BadValue) in
            do throws(JSONValue.Malformed) { return try JSONValue(Array(text.utf8)) } catch {
                throw BadValue(expected: "JSON\(example.map { ", for example \($0)" } ?? "") (\(error))")
            }
        }
    }

    /// Where to listen, or a peer to connect to.
    package static func hostPort(_ text: String) throws(BadValue) -> HostPort {
        guard let value = HostPort(text) else { throw BadValue(expected: SocketAddress.expected) }
        return value
    }

    /// An address that others can connect to: its port is not 0.
    package static func reachableHostPort(_ text: String) throws(BadValue) -> HostPort {
        guard let value = HostPort(text), value.port != 0 else {
            throw BadValue(expected: SocketAddress.expected + " with a port above 0")
        }
        return value
    }

    /// The address of a peer, with port 7946 unless it names another one.
    package static func peer(_ text: String) throws(BadValue) -> HostPort {
        if !text.contains(":"), let value = HostPort("\(text):7946") { return value }
        return try reachableHostPort(text)
    }

    /// A base URL, without a trailing slash: `https://hypha.example` or `http://10.0.0.5:5000/hypha`.
    package static func url(_ text: String) throws(BadValue) -> String {
        let rest = ["http://", "https://"].first { text.hasPrefix($0) }.map { text.dropFirst($0.count) }
        guard let rest, !rest.isEmpty, text.utf8.count <= 128, text.utf8.allSatisfy({ (0x21...0x7e).contains($0) }),
            !text.contains("?"), !text.contains("#")
        else { throw BadValue(expected: "http:// or https:// and a host, at most 128 bytes") }
        return rest.last == "/" ? String(text.dropLast()) : text
    }

    package static func hostName(_ text: String) throws(BadValue) -> String {
        guard HostPort("\(text):1") != nil else { throw BadValue(expected: "a host name without a port") }
        return text.lowercased()
    }

    /// Digits with an optional fraction and exponent; not the hexadecimal and infinite forms that `Double` accepts.
    static func plainDecimal(_ text: String) -> Double? {
        guard text.utf8.allSatisfy({ (0x30...0x39).contains($0) || ".eE+-".utf8.contains($0) }) else { return nil }
        return Double(text)
    }

    private static let durationUnits: [(String, Double)] = [
        ("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000),
    ]
    private static let sizeUnits: [(String, Double)] = [
        ("", 1), ("B", 1), ("KiB", 0x1p10), ("MiB", 0x1p20), ("GiB", 0x1p30), ("TiB", 0x1p40), ("kB", 1e3), ("KB", 1e3),
        ("MB", 1e6), ("GB", 1e9), ("TB", 1e12),
    ]

    /// A number times its unit, rounded; nil if either is invalid, or if the product is negative or too large.
    private static func quantity(_ text: String, units: [(String, Double)]) -> UInt64? {
        let digits = text.prefix { ("0"..."9").contains($0) || $0 == "." }
        let unit = trimmed(text[digits.endIndex...])
        guard let factor = units.first(where: { $0.0 == unit })?.1, let number = plainDecimal(String(digits)) else {
            return nil
        }
        let product = (number * factor).rounded()
        return product < 0x1p62 ? UInt64(product) : nil
    }
}

/// Formats a duration in the largest unit that divides it, such as `2s`, `1m` or `1500ms`.
package func durationText(_ milliseconds: UInt64) -> String {
    for (unit, size) in [("h", 3_600_000), ("m", 60_000), ("s", 1_000)] as [(String, UInt64)]
    where milliseconds >= size && milliseconds.isMultiple(of: size) { return "\(milliseconds / size)\(unit)" }
    return "\(milliseconds)ms"
}

/// Formats a size in the largest unit that divides it, such as `1GiB`, `64KiB` or `1000B`.
package func sizeText(_ bytes: Int) -> String {
    for (unit, shift) in [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)]
    where bytes >= 1 << shift && bytes.isMultiple(of: 1 << shift) { return "\(bytes >> shift)\(unit)" }
    return "\(bytes)B"
}
