import CRDT

/// The known fields of one kind of event: at most 16, with raw values from 0.
public protocol FieldName: CaseIterable, RawRepresentable, Sendable where RawValue == Int, AllCases == [Self] {
    /// A description of the object, for error messages.
    static var subject: StaticString { get }
    /// The first of the fields that the node sets. A client's values for these fields are replaced.
    static var timestamp: Self { get }
    /// The key in JSON.
    var word: StaticString { get }
    /// Whether unknown fields are collected in `extras`, up to a limit, instead of being skipped. Make it false for a
    /// type that lists only some fields of a stored event. Its other regular fields would count as unknown, and could
    /// push a valid event over the limit.
    static var keepsExtras: Bool { get }
}

extension FieldName {
    /// Unknown fields are kept by default.
    @inlinable public static var keepsExtras: Bool { true }
}

/// The positions of an event's fields in its JSON. Accepting an event and reading it share this scan.
@frozen public struct NamedFields<Name: FieldName>: Sendable {
    @usableFromInline var known: InlineArray<16, JSONScanner.Value?> = .init(repeating: nil)
    /// The offset of the key `timestamp`. In an event that a node wrote, the client's fields end there.
    public var timestampKey = 0
    /// Unknown fields, which are preserved.
    public var extras: [(key: JSONScanner.Value, value: JSONScanner.Value)] = []

    /// The position of a field; nil if the event lacks it.
    @inlinable public subscript(name: Name) -> JSONScanner.Value? {
        get { known[name.rawValue] }
        set { known[name.rawValue] = newValue }
    }

    /// No fields.
    @inlinable public init() {}

    /// Scans `bytes`, which must be a single object. Pass `isStored` if a node wrote it.
    @inlinable public init(_ bytes: RawSpan, isStored: Bool = false) throws(NodeError) {
        try read(bytes, isStored: isStored)
    }

    // This is not part of the initializer, because the closure would mutate a copy of `self` there.
    @inlinable mutating func read(_ bytes: RawSpan, isStored: Bool) throws(NodeError) {
        try JSONScanner.oneObject(bytes, Name.subject, isStored: isStored) { (scanner) throws(JSONError) in
            try read(&scanner, bytes)
        }
    }

    /// Scans the object at the scanner's position, and records the position of each field.
    ///
    /// Expecting a key is much cheaper than scanning it and looking it up. Each round therefore tries all known keys in
    /// the order of their declaration, which is also that of stored events. Other orders take more rounds.
    @inlinable @inline(never)
    public mutating func read(_ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError) {
        try scanner.enterObject(bytes)
        while !scanner.leaveObject(bytes) {
            let start = scanner.at
            try expectFour(from: 0, &scanner, bytes)
            try expectFour(from: 4, &scanner, bytes)
            try expectFour(from: 8, &scanner, bytes)
            try expectFour(from: 12, &scanner, bytes)
            guard scanner.at == start else { continue }
            guard let key = try scanner.nextKey(bytes) else { break }
            try add(key, try scanner.value(bytes), bytes)
        }
        if extras.count > 1 { try JSONText.checkDistinct(extras, bytes) }
    }

    // These two have no loop and are transparent, because the compiler has to see each key as a constant.
    @inlinable @_transparent
    mutating func expectFour(from first: Int, _ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError) {
        try expect(first, &scanner, bytes)
        try expect(first + 1, &scanner, bytes)
        try expect(first + 2, &scanner, bytes)
        try expect(first + 3, &scanner, bytes)
    }

    @inlinable @_transparent
    mutating func expect(_ rawValue: Int, _ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError) {
        guard let name = Name(rawValue: rawValue), let start = scanner.skip(key: name.word, bytes) else { return }
        try set(rawValue, to: try scanner.value(bytes), keyStart: start)
    }

    /// Adds a field whose key is unknown, or has escapes or white space.
    @inlinable mutating func add(
        _ key: JSONScanner.Value, _ value: JSONScanner.Value, _ bytes: RawSpan
    ) throws(JSONError) {
        if let name = Name.allCases.first(where: { JSONText.matches(key, $0.word, bytes) }) {
            try set(name.rawValue, to: value, keyStart: key.range.lowerBound)
        } else if Name.keepsExtras {
            try extras.append(key, value)
        }
    }

    @inlinable @_transparent
    mutating func set(_ rawValue: Int, to value: JSONScanner.Value, keyStart: Int) throws(JSONError) {
        guard case .none = known[rawValue] else { throw JSONError.twice(at: keyStart) }
        if rawValue == Name.timestamp.rawValue { timestampKey = keyStart }
        known[rawValue] = value
    }

    /// Rewrites a request that has fields besides the known ones, and returns nil for all others.
    ///
    /// - Parameter canonical: Returns the known field for another spelling, or nil to drop a read-only field. It throws
    ///   `unknown(_:)` for any other.
    package func respelled(
        _ bytes: RawSpan, _ canonical: (String, JSONValue) throws(NodeError) -> (key: String, value: JSONValue)?
    ) throws(NodeError) -> [UInt8]? {
        guard !extras.isEmpty, case .object(let given) = try JSONValue(request: bytes) else { return nil }
        let known = Name.allCases.map { "\($0.word)" }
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
        .unknown(field: field, known: Name.allCases[..<Name.timestamp.rawValue].map { "\($0.word)" })
    }

    /// An optional field that must be a non-empty string. Null counts as missing.
    @inlinable @inline(__always) public func optionalText(_ name: Name) throws(NodeError) -> JSONScanner.Value? {
        guard let value = self[name], value.kind != .null else { return nil }
        return try JSONText.nonEmpty(value, name.word)
    }
}

extension [(key: JSONScanner.Value, value: JSONScanner.Value)] {
    /// Adds an unknown field of an event. Throws if the event has too many.
    @usableFromInline package mutating func append(_ key: JSONScanner.Value, _ value: JSONScanner.Value)
        throws(JSONError)
    {
        guard count < JSONText.maximumExtras else {
            throw JSONError(offset: key.range.lowerBound, reason: "more than 256 unknown fields")
        }
        // An event with one unknown field often has a few more.
        if isEmpty { reserveCapacity(4) }
        append((key, value))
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
    package mutating func append(
        extras: ArraySlice<(key: JSONScanner.Value, value: JSONScanner.Value)>, _ bytes: RawSpan
    ) {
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
