/// One field of a JSON object, and the property of `Record` that holds it.
///
/// In the input of a route, a field is a path parameter if the path names it. Other fields are query parameters for
/// `GET` and `DELETE`, and fields of the body for the other methods, unless they are marked `inQuery` or `inHeader`.
package struct JSONField<Record: Sendable>: Sendable {
    package typealias Path<Value> = any WritableKeyPath<Record, Value> & Sendable

    struct Part: Sendable {
        let name: String
        /// Further names that a request may use. The API reference shows only `name`.
        var aliases: [String] = []
        var role = FieldRole.field
        var about = ""
        var isRequired = false
        var isAlwaysWritten = true
        var acceptsNull = false
        var expected = ""
        var schema: @Sendable (Schema.Direction) -> Schema = { _ in .any }
        var fromText: @Sendable (String) -> JSONValue = { .string($0) }
        var read: (@Sendable (JSONValue, Strictness, inout Record) throws(NodeError) -> Void)?
        var write: (@Sendable (Record, inout JSONObjectWriter, inout [UInt8]) -> Void)?
        /// Encodes the field's value without its key.
        var encode: @Sendable (Record) -> [UInt8] = { _ in [] }
        var validate: (@Sendable (inout Record) throws(NodeError) -> Void)?
    }

    /// The entries that this declaration adds to its record: one for a plain field, or one for each field of an inlined
    /// record.
    var parts: [Part]

    /// A field that may be missing or null. Then the property keeps its initial value.
    package static func field<Value>(
        _ name: String, _ path: Path<Value>, _ type: JSONType<Value>, _ about: String = ""
    ) -> Self {
        computed(name, getter(of: path), type, about).changed { part in
            part.read = { (json, strictness, record) throws(NodeError) in
                record[keyPath: path] = try type.reader(json, strictness)
            }
        }
    }

    /// Reads a stored property by its offset, because the runtime interprets a key path on each read.
    private static func getter<Value>(of path: Path<Value>) -> @Sendable (Record) -> Value {
        guard let offset = MemoryLayout<Record>.offset(of: path) else { return { $0[keyPath: path] } }
        return { record in
            withUnsafePointer(to: record) {
                (UnsafeRawPointer($0) + offset).assumingMemoryBound(to: Value.self).pointee
            }
        }
    }

    package static func required<Value>(
        _ name: String, _ path: Path<Value>, _ type: JSONType<Value>, _ about: String = ""
    ) -> Self {
        field(name, path, type, about).changed { $0.isRequired = true }
    }

    /// A field that is written and never read.
    package static func computed<Value>(
        _ name: String, _ value: @escaping @Sendable (Record) -> Value, _ type: JSONType<Value>, _ about: String = ""
    ) -> Self {
        var part = Part(name: name, about: about, isAlwaysWritten: type.isAbsent == nil, acceptsNull: type.acceptsNull)
        (part.expected, part.schema, part.fromText) = (type.expected, type.schema, type.fromText)
        part.encode = { type.encoded(value($0)) }
        part.write = { record, object, out in
            let value = value(record)
            guard type.isAbsent?(value) != true else { return }
            object.key(name, into: &out)
            type.writer(value, &out)
        }
        return Self(parts: [part])
    }

    /// Fields of the resource that only the node sets. A request may include them, so that a client can send back a
    /// resource that it has read, and their values are discarded. Declare this last: a field of the same name that is
    /// declared earlier takes precedence, so `names` may be all fields of the response.
    package static func readOnly(_ names: [String]) -> Self {
        Self(parts: names.map { Part(name: $0, role: .echo, acceptsNull: true, read: { _, _, _ in }) })
    }

    /// Collects all fields of the JSON object that the record does not declare. Without this, an unknown field in a
    /// request is an error.
    package static func rest(_ path: Path<[(key: Name, value: JSONValue)]>, atMost most: Int = .max) -> Self {
        field("", path, .entries(of: .json, atMost: most)).changed { part in
            part.role = .rest
            part.write = { record, object, out in
                for (key, value) in record[keyPath: path] {
                    object.key(key.text, into: &out)
                    value.write(into: &out)
                }
            }
        }
    }

    /// The whole body of a request, for bodies that are not an object with fixed fields.
    package static func body<Value>(_ path: Path<Value>, _ type: JSONType<Value>, isRequired: Bool = true) -> Self {
        field("", path, type).changed { ($0.role, $0.isRequired, $0.write) = (.body, isRequired, nil) }
    }

    /// The fields of another record, as if they were declared here.
    package static func inline<Inner: JSONRecord>(_ path: Path<Inner>) -> Self {
        var field = inline(computed: getter(of: path))
        for (index, inner) in Inner.parts.enumerated() {
            if let read = inner.read {
                field.parts[index].read = { (json, strictness, record) throws(NodeError) in
                    try read(json, strictness, &record[keyPath: path])
                }
            }
        }
        var rule = Part(name: "", role: .rule)
        let fields = Inner.fields
        rule.validate = { (record) throws(NodeError) in try record[keyPath: path].validate(fields) }
        field.parts.append(rule)
        return field
    }

    /// Like `inline(_:)`, for fields that are only written.
    package static func inline<Inner: JSONView>(computed value: @escaping @Sendable (Record) -> Inner) -> Self {
        Self(
            parts: Inner.parts.map { inner in
                var part = Part(
                    name: inner.name, aliases: inner.aliases, role: inner.role, about: inner.about,
                    isRequired: inner.isRequired,
                    isAlwaysWritten: inner.isAlwaysWritten, acceptsNull: inner.acceptsNull, expected: inner.expected,
                    schema: inner.schema, fromText: inner.fromText)
                if let write = inner.write { part.write = { write(value($0), &$1, &$2) } }
                part.encode = { inner.encode(value($0)) }
                return part
            })
    }

    // MARK: - Modifiers

    /// Makes the field a query parameter of a request that has a body.
    package var inQuery: Self { changed { if $0.role == .field { $0.role = .query } } }

    /// Makes the field a request header.
    package var inHeader: Self { changed { if $0.role == .field { $0.role = .header } } }

    /// Accepts other names for the field, such as its spelling in one of the specifications that Hypha implements
    /// (docs/compatibility/examples.md).
    package func alias(_ names: String...) -> Self { changed { $0.aliases += names } }

    /// The field is accepted only because responses contain it, and is not part of the request's schema.
    package var echoed: Self { changed { ($0.role, $0.write) = (.echo, nil) } }

    /// Makes null an error instead of treating it as a missing field. Use it for fields that a merge patch must not
    /// remove.
    package var refusingNull: Self { changed { $0.acceptsNull = true } }

    /// The field is read and never written, such as an alias or a secret.
    package var inputOnly: Self { changed { $0.write = nil } }

    /// Leaves the field out if its value is null.
    package var omittingNull: Self { omitting(json: "null") }

    /// Leaves the field out if its value is this JSON text, such as `[]` or `false`.
    package func omitting(json text: String) -> Self {
        let omitted = Array(text.utf8)
        return changed { part in
            let (name, encode) = (part.name, part.encode)
            part.isAlwaysWritten = false
            part.write = { record, object, out in
                let value = encode(record)
                if value != omitted { object.add(name, json: value, into: &out) }
            }
        }
    }

    private func changed(_ change: (inout Part) -> Void) -> Self {
        var field = self
        for index in parts.indices { change(&field.parts[index]) }
        return field
    }
}

enum FieldRole: Sendable {
    case field, query, header
    /// All fields of the JSON object that the record does not declare.
    case rest
    /// The whole body of a request.
    case body
    /// A field of a response, which a request may send back.
    case echo
    /// Not a JSON field: it only runs the `validate` method of an inlined record.
    case rule

    var isNamed: Bool { self == .field || self == .query || self == .header }
}

/// A `Part` while a record is read: its indices in the record's `fields` and in that field's `parts`, and its properties.
struct PartKey {
    let field: Int, part: Int
    let name: String
    let isRead: Bool, isRequired: Bool, isRest: Bool, acceptsNull: Bool
    var isSeen = false, isSet = false
}

extension JSONField.Part {
    var isRead: Bool { read != nil && (role.isNamed || role == .echo) }

    func key(field: Int, part: Int) -> PartKey {
        PartKey(
            field: field, part: part, name: name, isRead: isRead, isRequired: isRequired, isRest: role == .rest,
            acceptsNull: acceptsNull)
    }

    var responseProperty: Schema.Property? {
        guard write != nil, role.isNamed else { return nil }
        return Schema.Property(name: name, schema: schema(.response), isRequired: isAlwaysWritten, about: about)
    }

    /// The field's description in a request schema. An optional body field may be null, but a parameter may not.
    func requestProperty(defaults: Record, isParameter: Bool = false) -> Schema.Property? {
        guard isRead, role != .echo else { return nil }
        var (schema, about) = (schema(.request), about)
        if case .nullable(let inner) = schema, isParameter || !acceptsNull { schema = inner }
        if !isRequired, !isParameter, !acceptsNull { schema = .nullable(schema) }
        let initial = String(decoding: encode(defaults), as: UTF8.self)
        if !isRequired, !["null", "\"\"", "[]", "{}"].contains(initial) {
            about += (about.isEmpty ? "" : " ") + "Default: `\(initial)`."
        }
        return Schema.Property(name: name, schema: schema, isRequired: isRequired, about: about)
    }
}
