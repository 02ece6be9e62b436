import CRDT

/// A type with a fixed JSON representation.
package protocol JSONRepresentable: Sendable {
    static var jsonType: JSONType<Self> { get }
}

/// A type that is written as a JSON object and never read, such as a response. Its fields may all be computed.
package protocol JSONView: JSONRepresentable {
    /// The object's fields. Declare this with `static let`, so that it is built only once.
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

    /// Decodes and validates a value. Throws 400 with the path of the invalid field.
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

    static var parts: [JSONField<Self>.Part] { fields.flatMap(\.parts) }

    fileprivate static var responseSchema: Schema {
        @Sendable func object() -> Schema { .object(parts.compactMap(\.responseProperty), isOpen: true) }
        return schemaName.map { .named($0, object) } ?? object()
    }

    @Sendable fileprivate static func write(_ record: Self, into out: inout [UInt8]) {
        var object = JSONObjectWriter(&out)
        let fields = fields
        for field in fields.span.indices {
            let parts = fields.span[field].parts
            for at in parts.span.indices { parts.span[at].write?(record, &object, &out) }
        }
        object.close(into: &out)
    }
}

extension JSONRecord {
    package static var requestSchemaName: String? { nil }

    package mutating func validate() throws(NodeError) {}

    package static func normalized(_ json: JSONValue) throws(NodeError) -> JSONValue { json }

    package static var jsonType: JSONType<Self> {
        JSONType(
            schema: { $0 == .request ? requestSchema(parts) : responseSchema }, expected: "an object",
            reader: { (json, strictness) throws(NodeError) in
                var record = Self()
                try record.read(json, into: fields, strictness)
                if strictness != .stored { try record.validate(fields) }
                return record
            }, writer: write)
    }

    /// The schema for requests. It takes the defaults from a new instance, so they cannot be out of date.
    static func requestSchema(_ parts: [JSONField<Self>.Part]) -> Schema {
        @Sendable func object() -> Schema {
            let blank = Self()
            return .object(
                parts.compactMap { $0.requestProperty(defaults: blank) }, isOpen: parts.contains { $0.role == .rest })
        }
        return requestSchemaName.map { .named($0, object) } ?? object()
    }

    /// Reads the fields of a JSON object into this record. `ignored` names fields that the caller has read itself.
    ///
    /// This runs for every decoded record. Each access to `fields` looks up generic metadata, so it searches a plain copy of
    /// their keys. It reads the parts through spans, because the subscript of a generic array copies the whole part.
    mutating func read(
        _ json: JSONValue, into fields: [JSONField<Self>], _ strictness: Strictness, ignoring ignored: [String] = []
    ) throws(NodeError) {
        let json = strictness == .stored ? json : try Self.normalized(json)
        guard case .object(let given) = json else { throw .expected("an object", found: json) }
        var keys: [PartKey] = []
        keys.reserveCapacity(fields.count)
        for field in fields.span.indices {
            let parts = fields.span[field].parts
            for at in parts.span.indices { keys.append(parts.span[at].key(field: field, part: at)) }
        }
        var others: [(key: String, value: JSONValue)] = []
        for (key, value) in given {
            guard
                let at = keys.firstIndex(where: { $0.isRead && $0.name.isSame(as: key) })
                    ?? keys.firstIndex(where: { $0.isRead && fields[$0.field].parts[$0.part].aliases.contains(key) })
            else {
                if !ignored.contains(key) { others.append((key, value)) }
                continue
            }
            guard !exchange(&keys[at].isSeen, with: true) else { throw .duplicate(field: key) }
            if case .null = value, !keys[at].acceptsNull { continue }
            keys[at].isSet = true
            let parts = fields.span[keys[at].field].parts
            do { try parts.span[keys[at].part].read?(value, strictness, &self) } catch {
                throw error.located(at: key)
            }
        }
        if let rest = keys.first(where: { $0.isRest }) {
            try fields[rest.field].parts[rest.part].read?(.object(others), strictness, &self)
        } else if strictness == .strict, let unknown = others.first {
            let known = keys.filter { $0.isRead && fields[$0.field].parts[$0.part].role != .echo }
            throw .unknown(field: unknown.key, known: known.map(\.name) + ignored)
        }
        if let missing = keys.first(where: { $0.isRequired && $0.isRead && !$0.isSet }) {
            throw .invalid(field: missing.name, "required, \(fields[missing.field].parts[missing.part].expected)")
        }
    }

    mutating func validate(_ fields: [JSONField<Self>]) throws(NodeError) {
        for field in fields {
            for part in field.parts { try part.validate?(&self) }
        }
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

extension Int: JSONRepresentable {
    package static var jsonType: JSONType<Int> { .integer }
}

extension HybridTimestamp: JSONRepresentable {
    package static var jsonType: JSONType<HybridTimestamp> { .stamp }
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
