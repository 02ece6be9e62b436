import CRDT

/// A JSON value (RFC 8259).
///
/// Numbers keep their original text and objects keep the order of their fields, so parsing and encoding a value loses
/// neither precision nor order. The node reads events in place and does not build this tree on its hot path.
public enum JSONValue: Equatable, Sendable {
    case null
    case bool(Bool)
    /// The number's original text.
    case number(String)
    /// The string, unescaped.
    case string(String)
    case array([JSONValue])
    /// Fields in order; a key may appear twice.
    case object([(key: String, value: JSONValue)])

    /// The position and cause of a JSON syntax error.
    public struct Malformed: Error, Equatable, CustomStringConvertible {
        /// The offset of the error in bytes.
        public let offset: Int
        /// A description of the syntax error, in English.
        public let reason: String
        /// The reason, followed by the byte offset.
        public var description: String { "\(reason) at byte \(offset)" }
    }

    /// Parses a complete JSON text in UTF-8.
    public init(_ bytes: [UInt8]) throws(Malformed) { self = try JSONValue(bytes.span.bytes) }

    /// Reads a whole JSON text in UTF-8, nested up to `JSONScanner.maximumStoredDepth` levels.
    package init(_ bytes: RawSpan) throws(Malformed) {
        do throws(JSONError) {
            var scanner = JSONScanner(bytes, isStored: true)
            self = try Self.read(&scanner, bytes)
            try scanner.finish(bytes)
        } catch {
            throw Malformed(offset: error.offset, reason: "\(error.reason)")
        }
    }

    /// Reads the JSON text of a client, which may be nested less deeply than a stored value.
    ///
    /// - Throws: 400, with the line and column at fault.
    package init(request bytes: RawSpan) throws(NodeError) {
        do throws(JSONError) {
            var scanner = JSONScanner(bytes)
            self = try Self.read(&scanner, bytes)
            try scanner.finish(bytes)
        } catch {
            throw .invalid(error, in: bytes)
        }
    }

    private static func read(_ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError) -> JSONValue {
        switch try scanner.peek(bytes) {
        case .object:
            var members: [(key: String, value: JSONValue)] = []
            _ = try scanner.object(bytes) { (scanner, key) throws(JSONError) in
                if members.isEmpty { members.reserveCapacity(4) }
                members.append((JSONText.text(key, bytes), try read(&scanner, bytes)))
            }
            return .object(members)
        case .array:
            var elements: [JSONValue] = []
            _ = try scanner.array(bytes) { (scanner) throws(JSONError) in elements.append(try read(&scanner, bytes)) }
            return .array(elements)
        case .string: return .string(JSONText.text(try scanner.value(bytes), bytes))
        case .number:
            return .number(bytes.extracting(try scanner.value(bytes).range).string)
        case .true_, .false_: return .bool(try scanner.value(bytes).kind == .true_)
        case .null:
            _ = try scanner.value(bytes)
            return .null
        }
    }

    /// The value of a key, or the last one if it is duplicated; nil if it is missing or this is not an object.
    public subscript(_ key: String) -> JSONValue? {
        if case .object(let fields) = self { fields.last { $0.key.isSame(as: key) }?.value } else { nil }
    }

    /// The string; nil for any other value.
    public var string: String? { if case .string(let text) = self { text } else { nil } }
    /// The number; nil for any other value.
    public var double: Double? { if case .number(let text) = self { Double(text) } else { nil } }
    /// The number, if it is an integer in 0..<2^53. JSON parsers keep these exactly, and small sums cannot overflow.
    package var whole: UInt64? { double.flatMap { UInt64(exactly: $0) }.flatMap { $0 < 1 << 53 ? $0 : nil } }
    /// The value as an integer; nil for anything else.
    public var wholeNumber: Int? { double.flatMap { Int(exactly: $0) } }

    /// The elements of an array; nil for any other value.
    public var elements: [JSONValue]? { if case .array(let elements) = self { elements } else { nil } }

    /// The form for tables: a string without its quotes, anything else as JSON.
    package var plain: String { string ?? String(decoding: encoded(), as: UTF8.self) }

    /// The value as compact JSON.
    public func encoded() -> [UInt8] {
        var out: [UInt8] = []
        out.reserveCapacity(56)
        write(into: &out)
        return out
    }

    /// Appends the value as compact JSON.
    package func write(into out: inout [UInt8]) {
        switch self {
        case .null: out.append(constant: "null")
        case .bool(let value): out.append(constant: value ? "true" : "false")
        case .number(let text): out.append(copying: text.utf8.span.bytes)
        case .string(let text): out.append(json: text)
        case .array(let elements):
            out.append(UInt8(ascii: "["))
            for (index, element) in elements.enumerated() {
                if index > 0 { out.append(UInt8(ascii: ",")) }
                element.write(into: &out)
            }
            out.append(UInt8(ascii: "]"))
        case .object(let fields):
            var object = JSONObjectWriter(&out)
            for (key, value) in fields {
                object.key(key, into: &out)
                value.write(into: &out)
            }
            object.close(into: &out)
        }
    }

    /// Applies a JSON merge patch (RFC 7396, section 2): null removes a field, objects are merged, and any other value
    /// replaces the old one. Fields keep their order, and new ones are appended. A reference to a blob is not merged,
    /// because it must not inherit the fields of the value that it replaces.
    package func merging(_ patch: JSONValue) -> JSONValue {
        guard case .object(let changes) = patch, !patch.isBlobReference else { return patch }
        var members: [(key: String, value: JSONValue?)] = []
        if case .object(let mine) = self { members = mine.map { ($0.key, $0.value) } }
        // Compare bytes: canonically equivalent Unicode strings are different keys.
        let places = Dictionary(members.indices.map { (Array(members[$0].key.utf8), $0) }) { _, last in last }
        // Only the last change of a key counts. Merging each of them would take quadratic time.
        let lasts = Dictionary(changes.indices.map { (Array(changes[$0].key.utf8), $0) }) { _, last in last }
        for (index, (key, change)) in changes.enumerated() {
            let name = Array(key.utf8)
            guard lasts[name] == index else { continue }
            let place = places[name]
            if case .null = change {
                if let place { members[place].value = nil }
            } else if let place {
                members[place].value = (members[place].value ?? .null).merging(change)
            } else {
                members.append((key, JSONValue.null.merging(change)))
            }
        }
        return .object(members.compactMap { member in member.value.map { (member.key, $0) } })
    }

    /// Semantic equality: field order and the spelling of numbers are ignored, and strings are compared byte by byte.
    package func means(_ other: JSONValue) -> Bool {
        switch (self, other) {
        // A double cannot tell large ids apart.
        case (.number(let a), .number(let b)):
            Int128(a).flatMap { a in Int128(b).map { a == $0 } } ?? (Double(a) == Double(b))
        case (.string(let a), .string(let b)): a.utf8.elementsEqual(b.utf8)
        case (.array(let a), .array(let b)): a.count == b.count && zip(a, b).allSatisfy { $0.means($1) }
        case (.object(let a), .object(let b)):
            a.count == b.count
                && zip(Self.sorted(a), Self.sorted(b)).allSatisfy {
                    $0.key.utf8.elementsEqual($1.key.utf8) && $0.value.means($1.value)
                }
        default: self == other
        }
    }

    private static func sorted(_ members: [(key: String, value: JSONValue)]) -> [(key: String, value: JSONValue)] {
        members.sorted { $0.key.utf8.lexicographicallyPrecedes($1.key.utf8) }
    }

    /// Strict equality, including field order and the notation of numbers: `1` differs from `1.0`.
    public static func == (a: Self, b: Self) -> Bool {
        switch (a, b) {
        case (.null, .null): true
        case (.bool(let a), .bool(let b)): a == b
        case (.number(let a), .number(let b)), (.string(let a), .string(let b)): a.isSame(as: b)
        case (.array(let a), .array(let b)): a == b
        case (.object(let a), .object(let b)): a.elementsEqual(b) { $0.key.isSame(as: $1.key) && $0.value == $1.value }
        case (.null, _), (.bool, _), (.number, _), (.string, _), (.array, _), (.object, _): false
        }
    }
}

extension JSONValue {
    /// Whether arrays and objects are nested at most `levels` deep.
    package func isNested(atMost levels: Int) -> Bool {
        switch self {
        case .null, .bool, .number, .string: true
        case .array(let elements): levels > 0 && elements.allSatisfy { $0.isNested(atMost: levels - 1) }
        case .object(let members): levels > 0 && members.allSatisfy { $0.value.isNested(atMost: levels - 1) }
        }
    }
}

// Lets code write JSON values as Swift literals.
extension JSONValue: ExpressibleByStringLiteral, ExpressibleByArrayLiteral, ExpressibleByDictionaryLiteral {
    /// Creates a JSON array from a literal such as `[1, "a"]`.
    public init(arrayLiteral elements: JSONValue...) { self = .array(elements) }
    /// Creates a JSON string from a string literal.
    public init(stringLiteral value: String) { self = .string(value) }
    /// Creates a JSON object whose fields keep the order of the literal.
    public init(dictionaryLiteral members: (String, JSONValue)...) { self = .object(members.map { ($0, $1) }) }
}

extension JSONValue {
    /// A short description of the value, for error messages.
    package var phrase: String {
        switch self {
        case .object: isBlobReference ? "a reference to a blob" : "an object"
        case .array(let elements): elements.count == 1 ? "an array of 1 value" : "an array of \(elements.count) values"
        case .string(let text): text.utf8.count <= 64 ? "\"\(text)\"" : "a string of \(text.utf8.count) bytes"
        case .number(let text): "the number \(text.prefix(32))"
        case .bool(let value): value ? "true" : "false"
        case .null: "null"
        }
    }

    /// A time in milliseconds since the Unix epoch, as RFC 3339 text.
    package static func time(_ milliseconds: UInt64) -> JSONValue { .string(ISOTime.text(milliseconds: milliseconds)) }

    /// An object with these fields, omitting those that are nil.
    package static func members(_ members: KeyValuePairs<String, JSONValue?>) -> JSONValue {
        .object(members.compactMap { key, value in value.map { (key, $0) } })
    }

    package static func number(_ value: Int) -> JSONValue { .number("\(value)") }

    package static func name(_ name: Name) -> JSONValue { .string(name.text) }

    package static func texts(_ values: [String]) -> JSONValue { .array(values.map { .string($0) }) }

    /// The string, or null.
    package static func optional(_ value: String?) -> JSONValue { value.map { .string($0) } ?? .null }
}
