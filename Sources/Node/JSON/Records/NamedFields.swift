import CRDT

/// The known fields of one kind of event.
public protocol FieldName: CaseIterable, RawRepresentable, Sendable where RawValue == Int, AllCases == [Self] {
    /// A description of the object, for error messages.
    static var subject: StaticString { get }
    /// The first of the fields that the node sets. A client's values for these fields are replaced.
    static var timestamp: Self { get }
    /// The key in JSON.
    var word: StaticString { get }
    /// All keys, by raw value. Make it a stored property, because every event is compared with them.
    static var words: [StaticString] { get }
    /// Whether unknown fields are collected in `extras`, up to a limit, instead of being skipped. Make it false for a
    /// type that lists only some fields of a stored event. Its other regular fields would count as unknown, and could
    /// push a valid event over the limit.
    static var keepsExtras: Bool { get }
}

extension FieldName {
    /// Unknown fields are kept by default.
    public static var keepsExtras: Bool { true }
}

/// The positions of an event's fields in its JSON. Accepting an event and reading it share this scan.
public struct NamedFields<Name: FieldName>: Sendable {
    @usableFromInline var known: InlineArray<16, JSONScanner.Value?> = .init(repeating: nil)
    /// The offset of the key `timestamp`. In an event that a node wrote, the client's fields end there.
    package private(set) var timestampKey = 0
    /// Unknown fields, which are preserved.
    package private(set) var extras: [(key: JSONScanner.Value, value: JSONScanner.Value)] = []

    /// The position of a field; nil if the event lacks it.
    @inlinable public subscript(name: Name) -> JSONScanner.Value? { known[name.rawValue] }

    /// Scans `bytes`, which must be a single object. Pass `isStored` if a node wrote it.
    package init(_ bytes: RawSpan, isStored: Bool = false) throws(NodeError) {
        try read(
            bytes, Name.subject, Name.words, timestamp: Name.timestamp.rawValue, isStored: isStored,
            keepsExtras: Name.keepsExtras)
    }

    /// Scans the object and records the position of each field. The properties of `Name` are passed as arguments for
    /// speed: generic code that is called from another module is several times slower.
    private mutating func read(
        _ bytes: RawSpan, _ subject: StaticString, _ words: [StaticString], timestamp: Int, isStored: Bool,
        keepsExtras: Bool
    ) throws(NodeError) {
        try JSONScanner.oneObject(bytes, subject, isStored: isStored) { (scanner, key) throws(JSONError) in
            let value = try scanner.value(bytes)
            var at = 0
            while at < words.count, !JSONText.matches(key, words[at], bytes) { at += 1 }
            guard at < words.count else {
                guard keepsExtras else { return }
                guard extras.count < JSONText.maximumExtras else {
                    throw JSONError(offset: key.range.lowerBound, reason: "more than 256 unknown fields")
                }
                return extras.append((key, value))
            }
            guard known[at] == nil else { throw JSONError.twice(key) }
            if at == timestamp { timestampKey = key.range.lowerBound }
            known[at] = value
        }
        guard extras.count > 1 else { return }
        do throws(JSONError) { try JSONText.checkDistinct(extras, bytes) } catch { throw .invalid(error, in: bytes) }
    }

    /// Rewrites a request that has fields besides the known ones, and returns nil for all others.
    ///
    /// - Parameter canonical: Returns the known field for another spelling, or nil to drop a read-only field. It throws
    ///   `unknown(_:)` for any other.
    package func respelled(
        _ bytes: RawSpan, _ canonical: (String, JSONValue) throws(NodeError) -> (key: String, value: JSONValue)?
    ) throws(NodeError) -> [UInt8]? {
        guard !extras.isEmpty, case .object(let given) = try JSONValue(request: bytes) else { return nil }
        let known = Name.words.map { "\($0)" }
        var fields: [(key: String, value: JSONValue)] = []
        for field in given {
            if let field = known.contains(field.key) ? field : try canonical(field.key, field.value) {
                fields.append(field)
            }
        }
        return JSONValue.object(fields).encoded()
    }

    /// The error for a field that a request may not have.
    package static func unknown(_ field: String) -> NodeError {
        .unknown(field: field, known: Name.words[..<Name.timestamp.rawValue].map { "\($0)" })
    }

    /// An optional field that must be a non-empty string. Null counts as missing.
    @inlinable public func optionalText(_ name: Name) throws(NodeError) -> JSONScanner.Value? {
        guard let value = self[name], value.kind != .null else { return nil }
        return try JSONText.nonEmpty(value, name.word)
    }
}

/// Appends a client's fields to an object that already has at least one field.
extension [UInt8] {
    /// Appends the canonical text of a scanned string and returns its range.
    @discardableResult
    package mutating func append(canonical text: JSONScanner.Value, _ bytes: RawSpan) -> Range<Int> {
        let start = count
        JSONText.canonical(text, bytes, into: &self)
        return start..<count
    }

    /// Appends a string field and returns the range of its text.
    @discardableResult
    package mutating func append(member name: StaticString, text: JSONScanner.Value, _ bytes: RawSpan) -> Range<Int> {
        append(key: name)
        append(UInt8(ascii: "\""))
        let range = append(canonical: text, bytes)
        append(UInt8(ascii: "\""))
        return range
    }

    /// Appends a string field from canonical text and returns the range of that text.
    @discardableResult
    package mutating func append(member name: StaticString, canonical text: [UInt8]) -> Range<Int> {
        append(key: name)
        append(UInt8(ascii: "\""))
        let start = count
        append(contentsOf: text)
        append(UInt8(ascii: "\""))
        return start..<count - 1
    }

    /// Appends a field of any type.
    package mutating func append(member name: StaticString, _ value: JSONScanner.Value, _ bytes: RawSpan) {
        append(key: name)
        JSONText.compact(value, bytes, into: &self)
    }

    /// Appends unknown fields.
    package mutating func append(extras: [(key: JSONScanner.Value, value: JSONScanner.Value)], _ bytes: RawSpan) {
        if !extras.isEmpty { append(atMost: bytes.byteCount) { $0.append(extras: extras, bytes) } }
    }

    /// Appends a comma and the key of a field.
    package mutating func append(key name: StaticString) {
        append(atMost: name.utf8CodeUnitCount + 4) { out in
            out.append(constant: ",\"")
            out.append(constant: name)
            out.append(constant: "\":")
        }
    }
}

extension ByteAppender {
    /// Appends unknown fields. They take no more space than in their source object.
    package mutating func append(extras: [(key: JSONScanner.Value, value: JSONScanner.Value)], _ bytes: RawSpan) {
        for (key, value) in extras {
            append(constant: ",\"")
            append(canonical: key, bytes)
            append(constant: "\":")
            append(compact: value, bytes)
        }
    }
}

extension UUID {
    /// A deterministic id: equal parts give the same id on every node.
    package init(named parts: [String]) {
        var name: [UInt8] = []
        for part in parts { name.append(text: part) }
        self.init(computed: XXH64.hash(name.span.bytes), XXH64.hash(name.span.bytes, seed: 1))
    }

    /// The `id` of a message whose `_id` is any text, such as a MongoDB ObjectId. The same text always gives the same id.
    package static func json(forDocumentID id: JSONValue) throws(NodeError) -> JSONValue {
        guard let text = id.string, !text.isEmpty else { throw .invalid(field: "_id", "expected a non-empty string") }
        return UUID(text) == nil ? .string(UUID(named: ["_id", text]).text) : id
    }
}
