import CRDT

/// The members of one kind of event that this node knows by name.
public protocol FieldName: CaseIterable, RawRepresentable, Sendable where RawValue == Int, AllCases == [Self] {
    /// What an object with these members is, for messages.
    static var subject: StaticString { get }
    /// The first of those that are ours: what a client sends under these names is replaced.
    static var timestamp: Self { get }
    /// The key in JSON.
    var word: StaticString { get }
    /// All keys, by raw value. To be stored: each event is compared with them.
    static var words: [StaticString] { get }
    /// Whether other fields are collected in `extras`, and limited in number. A reader that knows only some fields of
    /// a stored event skips the others, or it would count fields as unknown that the writer did not.
    static var keepsExtras: Bool { get }
}

extension FieldName {
    /// True by default.
    public static var keepsExtras: Bool { true }
}

/// Where the fields of one event lie in its JSON: the one scan that accepting and reading it share.
public struct NamedFields<Name: FieldName>: Sendable {
    @usableFromInline var known: InlineArray<16, JSONScanner.Value?> = .init(repeating: nil)
    /// Where the key `timestamp` starts: the end of what the client said, in an event that a node wrote.
    package private(set) var timestampKey = 0
    /// Members that are kept though nobody here knows them.
    package private(set) var extras: [(key: JSONScanner.Value, value: JSONScanner.Value)] = []

    /// Where a member lies; nil if the event has none of this name.
    @inlinable public subscript(name: Name) -> JSONScanner.Value? { known[name.rawValue] }

    /// Scans the one object that `bytes` must be. `isStored` says that a node has written it.
    package init(_ bytes: RawSpan, isStored: Bool = false) throws(NodeError) {
        try read(
            bytes, Name.subject, Name.words, timestamp: Name.timestamp.rawValue, isStored: isStored,
            keepsExtras: Name.keepsExtras)
    }

    /// Knows nothing of the type: generic code that is called from another module is several times as slow.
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

    /// A member that may be left out and else is a non-empty string; null says as much as nothing.
    @inlinable public func optionalText(_ name: Name) throws(NodeError) -> JSONScanner.Value? {
        guard let value = self[name], value.kind != .null else { return nil }
        return try JSONText.nonEmpty(value, name.word)
    }
}

/// Writing what a client said, as members of an object behind others.
extension [UInt8] {
    /// Appends the canonical text of a scanned string; says where it lies.
    @discardableResult
    package mutating func append(canonical text: JSONScanner.Value, _ bytes: RawSpan) -> Range<Int> {
        let start = count
        JSONText.canonical(text, bytes, into: &self)
        return start..<count
    }

    /// Appends a member that is a string; says where its text lies.
    @discardableResult
    package mutating func append(member name: StaticString, text: JSONScanner.Value, _ bytes: RawSpan) -> Range<Int> {
        append(key: name)
        append(UInt8(ascii: "\""))
        let range = append(canonical: text, bytes)
        append(UInt8(ascii: "\""))
        return range
    }

    /// Appends a member that is a string given as canonical text; says where that lies.
    @discardableResult
    package mutating func append(member name: StaticString, canonical text: [UInt8]) -> Range<Int> {
        append(key: name)
        append(UInt8(ascii: "\""))
        let start = count
        append(contentsOf: text)
        append(UInt8(ascii: "\""))
        return start..<count - 1
    }

    /// Appends a member of any kind.
    package mutating func append(member name: StaticString, _ value: JSONScanner.Value, _ bytes: RawSpan) {
        append(key: name)
        JSONText.compact(value, bytes, into: &self)
    }

    /// Appends members that nobody here knows.
    package mutating func append(extras: [(key: JSONScanner.Value, value: JSONScanner.Value)], _ bytes: RawSpan) {
        if !extras.isEmpty { append(atMost: bytes.byteCount) { $0.append(extras: extras, bytes) } }
    }

    /// Appends the key of a member behind others.
    package mutating func append(key name: StaticString) {
        append(atMost: name.utf8CodeUnitCount + 4) { out in
            out.append(constant: ",\"")
            out.append(constant: name)
            out.append(constant: "\":")
        }
    }
}

extension ByteRoom {
    /// Appends members that nobody here knows. They take no more room than in the object that they come from.
    package mutating func append(extras: [(key: JSONScanner.Value, value: JSONScanner.Value)], _ bytes: RawSpan) {
        for (key, value) in extras {
            append(constant: ",\"")
            append(canonical: key, bytes)
            append(constant: "\":")
            append(compact: value, bytes)
        }
    }
}
