import CRDT

/// A type with a fixed JSON representation.
package protocol JSONRepresentable: Sendable {
    static var jsonType: JSONType<Self> { get }
    /// Appends the JSON that `jsonType` writes. A type whose `jsonType` is built on each use implements this without it.
    func appendJSON(to out: inout [UInt8])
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
    package func appendJSON(to out: inout [UInt8]) { Self.jsonType.write(self, into: &out) }

    package func encoded() -> [UInt8] {
        var out: [UInt8] = []
        out.reserveCapacity(56)
        appendJSON(to: &out)
        return out
    }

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
            reader: { (_, _) throws(NodeError) in throw .invalid("is set by the node; leave it out") },
            writer: { coder.write($0, into: &$1) })
    }

    package static var fieldNames: [String] { parts.filter(\.role.isNamed).map(\.name) }

    static var parts: [JSONField<Self>.Part] { fields.flatMap(\.parts) }

    fileprivate static var responseSchema: Schema {
        @Sendable func object() -> Schema { .object(parts.compactMap(\.responseProperty), isOpen: true) }
        return schemaName.map { .named($0, object) } ?? object()
    }

    package func appendJSON(to out: inout [UInt8]) { Self.coder.write(self, into: &out) }
}

extension JSONRecord {
    package static var requestSchemaName: String? { nil }

    package mutating func validate() throws(NodeError) {}

    package static func normalized(_ json: JSONValue) throws(NodeError) -> JSONValue { json }

    package static var jsonType: JSONType<Self> {
        JSONType(
            schema: { $0 == .request ? requestSchema(parts) : responseSchema }, expected: "an object",
            reader: { (json, strictness) throws(NodeError) in
                let coder = coder
                var record = Self()
                try coder.read(json, into: &record, strictness)
                if strictness != .stored { try coder.validate(&record) }
                return record
            }, writer: { coder.write($0, into: &$1) })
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
}

// MARK: - Other shapes

extension JSONValue: JSONRepresentable {
    package static var jsonType: JSONType<JSONValue> { .json }

    package func appendJSON(to out: inout [UInt8]) { write(into: &out) }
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

    package func appendJSON(to out: inout [UInt8]) {
        switch self {
        case .first(let value): value.appendJSON(to: &out)
        case .second(let value): value.appendJSON(to: &out)
        }
    }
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

    package func appendJSON(to out: inout [UInt8]) { out += bytes }
}

/// The input of a request that takes none.
package struct NoInput: JSONRecord {
    package static let fields: [JSONField<Self>] = []

    package init() {}
}
