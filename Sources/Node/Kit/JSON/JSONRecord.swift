/// A type with one JSON shape.
package protocol JSONRepresentable: Sendable {
    static var jsonType: JSONType<Self> { get }
}

/// A type that is written as a JSON object and never read, such as a response. Its fields may all be computed.
package protocol JSONView: JSONRepresentable {
    /// Declare it with `static let`, so that it is built once.
    static var fields: [JSONField<Self>] { get }
    /// The name of its schema in the API reference; nil by default, which repeats the schema wherever it is used.
    static var schemaName: String? { get }
}

/// A struct that is read from and written as a JSON object. One table of fields yields its reader, validator, writer
/// and schema. The initial values of its properties are the defaults.
///
///     struct Ballot: JSONRecord {
///         var option: Name = ""
///         var weight = 1
///
///         static let fields: [JSONField<Self>] = [
///             .required("option", \.option, .name, "The option that the agent votes for."),
///             .field("weight", \.weight, .integer(1...10), "The number of votes."),
///         ]
///     }
package protocol JSONRecord: JSONView {
    init()
    /// The name of its schema as part of a request; nil by default.
    static var requestSchemaName: String? { get }
    /// The fields that the node adds in its response. A request with one of them is refused with that explanation.
    static var computedFields: [String] { get }
    /// Checks rules that involve several fields, after all were read. It is not called for stored values.
    mutating func validate() throws(NodeError)
    /// Rewrites an object before its fields are read, for protocols with several spellings. Not called for stored
    /// values.
    static func normalized(_ json: JSONValue) throws(NodeError) -> JSONValue
}

extension JSONRepresentable {
    package func encoded() -> [UInt8] { Self.jsonType.encoded(self) }

    /// The value as a tree. Prefer `encoded()`, which builds none.
    package var json: JSONValue { (try? JSONValue(encoded())) ?? .null }

    /// - Throws: 400, with the path of the field at fault.
    package init(json: JSONValue, _ strictness: Strictness = .strict) throws(NodeError) {
        self = try Self.jsonType.read(json, strictness)
    }
}

extension JSONType where Value: JSONRepresentable {
    package static var record: Self { Value.jsonType }
}

extension JSONView {
    package static var schemaName: String? { nil }

    package static var jsonType: JSONType<Self> {
        JSONType(
            schema: { _ in responseSchema }, expected: "an object",
            reader: { (_, _) throws(NodeError) in throw .invalid("is set by the node; leave it out") }, writer: write)
    }

    package static var fieldNames: [String] { parts.filter(\.role.isNamed).map(\.name) }

    /// A key path or a `Sequence` algorithm here would look up generic metadata for every record that is read.
    static var parts: [JSONField<Self>.Part] {
        let fields = fields
        var parts: [JSONField<Self>.Part] = []
        parts.reserveCapacity(fields.count)
        for index in 0..<fields.count {
            for inner in 0..<fields[index].parts.count { parts.append(fields[index].parts[inner]) }
        }
        return parts
    }

    fileprivate static var responseSchema: Schema {
        @Sendable func object() -> Schema { .object(parts.compactMap(\.responseProperty), isOpen: true) }
        return schemaName.map { .named($0, object) } ?? object()
    }

    @Sendable fileprivate static func write(_ record: Self, into out: inout [UInt8]) {
        var object = JSONObjectWriter(&out)
        for field in fields {
            for part in field.parts { part.write?(record, &object, &out) }
        }
        object.close(into: &out)
    }
}

extension JSONRecord {
    package static var requestSchemaName: String? { nil }

    package static var computedFields: [String] { [] }

    package mutating func validate() throws(NodeError) {}

    package static func normalized(_ json: JSONValue) throws(NodeError) -> JSONValue { json }

    package static var jsonType: JSONType<Self> {
        JSONType(
            schema: { $0 == .request ? requestSchema(parts) : responseSchema }, expected: "an object",
            reader: { (json, strictness) throws(NodeError) in
                var (record, parts) = (Self(), parts)
                try record.read(json, into: parts, strictness)
                if strictness != .stored { try record.validate(parts) }
                return record
            }, writer: write)
    }

    /// Defaults are taken from the struct, so they cannot be out of date.
    static func requestSchema(_ parts: [JSONField<Self>.Part]) -> Schema {
        @Sendable func object() -> Schema {
            let blank = Self()
            return .object(
                parts.compactMap { $0.requestProperty(defaults: blank) }, isOpen: parts.contains { $0.role == .rest })
        }
        return requestSchemaName.map { .named($0, object) } ?? object()
    }

    /// Reads the fields of an object. `ignored` names fields that the caller has read itself.
    mutating func read(
        _ json: JSONValue, into parts: [JSONField<Self>.Part], _ strictness: Strictness, ignoring ignored: [String] = []
    ) throws(NodeError) {
        let json = strictness == .stored ? json : try Self.normalized(json)
        guard case .object(let given) = json else { throw .expected("an object", found: json) }
        let known = (0..<parts.count).filter { parts[$0].read != nil && parts[$0].role.isNamed }
        var isSeen = [Bool](repeating: false, count: parts.count)
        var isSet = isSeen
        var others: [(key: String, value: JSONValue)] = []
        for (key, value) in given {
            guard let index = known.first(where: { parts[$0].name.isSame(as: key) }) else {
                if !ignored.contains(key) { others.append((key, value)) }
                continue
            }
            guard !isSeen[index] else { throw .duplicate(field: key) }
            isSeen[index] = true
            if case .null = value, !parts[index].acceptsNull { continue }
            isSet[index] = true
            do { try parts[index].read?(value, strictness, &self) } catch { throw error.located(at: key) }
        }
        if let rest = (0..<parts.count).first(where: { parts[$0].role == .rest }) {
            try parts[rest].read?(.object(others), strictness, &self)
        } else if strictness == .strict, let unknown = others.first {
            if Self.computedFields.contains(unknown.key) {
                throw .invalid("\(unknown.key): is set by the node; leave it out")
            }
            throw .unknown(field: unknown.key, known: known.map { parts[$0].name } + ignored)
        }
        if let missing = known.first(where: { !isSet[$0] && parts[$0].isRequired }) {
            throw .invalid("\(parts[missing].name): required, \(parts[missing].expected)")
        }
    }

    mutating func validate(_ parts: [JSONField<Self>.Part]) throws(NodeError) {
        for part in parts { try part.validate?(&self) }
        try validate()
    }
}

// MARK: - Other shapes

extension JSONValue: JSONRepresentable {
    package static var jsonType: JSONType<JSONValue> { .json }
}

extension Name: JSONRepresentable {
    package static var jsonType: JSONType<Name> { .name }
}

extension Array: JSONRepresentable where Element: JSONRepresentable {
    package static var jsonType: JSONType<Self> { .list(of: Element.jsonType) }
}

extension Either: JSONRepresentable where First: JSONRepresentable, Second: JSONRepresentable {
    package static var jsonType: JSONType<Self> { .either(First.jsonType, Second.jsonType) }
}

/// JSON that already has the shape of `Value`, such as an event from the log. It is copied without being parsed.
package struct Encoded<Value: JSONRepresentable>: JSONRepresentable {
    package let bytes: [UInt8]

    package init(bytes: [UInt8]) { self.bytes = bytes }

    package static var jsonType: JSONType<Self> {
        let type = Value.jsonType
        return JSONType(
            schema: type.schema, expected: type.expected,
            reader: { (json, _) throws(NodeError) in Self(bytes: json.encoded()) }, writer: { $1 += $0.bytes })
    }
}

/// The input of a request that takes none.
package struct NoInput: JSONRecord {
    package static let fields: [JSONField<Self>] = []

    package init() {}
}
