/// One field of a JSON object, and the property of `Record` that holds it.
///
/// In the input of a route, a field is a path parameter if the path names it. Other fields are query parameters for
/// `GET` and `DELETE`, and fields of the body for the other methods, unless they are marked `inQuery` or `inHeader`.
@usableFromInline package struct JSONField<Record: Sendable>: Sendable {
    @usableFromInline package typealias Path<Value> = any WritableKeyPath<Record, Value> & Sendable
    typealias Read = @Sendable (JSONValue, Strictness, inout Record) throws(NodeError) -> Void
    typealias Write = @Sendable (Record, inout JSONObjectWriter, inout [UInt8]) -> Void
    typealias Validate = @Sendable (inout Record) throws(NodeError) -> Void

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
        var read: Read?
        var write: Write?
        /// Appends the field's value without its key.
        var writeValue: @Sendable (Record, inout [UInt8]) -> Void = { _, _ in }
        /// Returns a `write` that leaves the field out if its value is this JSON text.
        var writeOmitting: @Sendable ([UInt8]) -> Write? = { _ in nil }
        var validate: Validate?
    }

    /// The entries that this declaration adds to its record: one for a plain field, or one for each field of an inlined
    /// record.
    var parts: [Part]
    /// For an inlined record: writes all parts, and gets that record only once. A modifier removes it.
    var writeAll: Write?

    var writers: [Write] { writeAll.map { [$0] } ?? parts.compactMap(\.write) }

    /// A field that may be missing or null. Then the property keeps its initial value.
    @usableFromInline package static func field<Value>(
        _ name: String, _ path: Path<Value>, _ type: JSONType<Value>, _ about: String = ""
    ) -> Self {
        let (property, reader) = (RecordProperty(path), type.reader)
        return computed(name, { property.value(in: $0) }, type, about).changed { part in
            part.read = { (json, strictness, record) throws(NodeError) in
                try property.modify(in: &record) { (value) throws(NodeError) in value = try reader(json, strictness) }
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
        let (key, writer, isAbsent) = (JSONObjectWriter.Key(name), type.writer, type.isAbsent)
        part.writeValue = { writer(value($0), &$1) }
        part.write = { record, object, out in
            let value = value(record)
            if let isAbsent, isAbsent(value) { return }
            object.key(key, into: &out)
            writer(value, &out)
        }
        part.writeOmitting = { [isNull = type.isNull] omitted in
            let isOmitted = omitted.elementsEqual("null".utf8) ? isNull : nil
            return { record, object, out in
                let value = value(record)
                if let isOmitted, isOmitted(value) { return }
                object.add(key, unless: omitted, into: &out) { writer(value, &$0) }
            }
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
        let (property, coder) = (RecordProperty(path), Inner.coder)
        var field = inline(computed: { property.value(in: $0) })
        for (index, inner) in Inner.parts.enumerated() {
            if let read = inner.read {
                field.parts[index].read = { (json, strictness, record) throws(NodeError) in
                    try property.modify(in: &record) { (inner) throws(NodeError) in try read(json, strictness, &inner) }
                }
            }
        }
        var rule = Part(name: "", role: .rule)
        rule.validate = { (record) throws(NodeError) in
            try property.modify(in: &record) { (inner) throws(NodeError) in try coder.validate(&inner) }
        }
        field.parts.append(rule)
        return field
    }

    /// Like `inline(_:)`, for fields that are only written.
    package static func inline<Inner: JSONView>(computed value: @escaping @Sendable (Record) -> Inner) -> Self {
        let coder = Inner.coder
        return Self(
            parts: Inner.parts.map { inner in
                var part = Part(
                    name: inner.name, aliases: inner.aliases, role: inner.role, about: inner.about,
                    isRequired: inner.isRequired,
                    isAlwaysWritten: inner.isAlwaysWritten, acceptsNull: inner.acceptsNull, expected: inner.expected,
                    schema: inner.schema, fromText: inner.fromText)
                if let write = inner.write { part.write = { write(value($0), &$1, &$2) } }
                part.writeValue = { [writeValue = inner.writeValue] in writeValue(value($0), &$1) }
                part.writeOmitting = { omitted in
                    guard let write = inner.writeOmitting(omitted) else { return nil }
                    return { write(value($0), &$1, &$2) }
                }
                return part
            }, writeAll: { coder.writeFields(of: value($0), &$1, &$2) })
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
    @usableFromInline package var omittingNull: Self { omitting(json: "null") }

    /// Leaves the field out if its value is this JSON text, such as `[]` or `false`.
    package func omitting(json text: String) -> Self {
        changed { ($0.isAlwaysWritten, $0.write) = (false, $0.writeOmitting(Array(text.utf8))) }
    }

    private func changed(_ change: (inout Part) -> Void) -> Self {
        var field = Self(parts: parts)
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

extension JSONField.Part {
    var isRead: Bool { read != nil && (role.isNamed || role == .echo) }

    var key: FieldKey {
        FieldKey(name: name, expected: expected, role: role, isRequired: isRequired, acceptsNull: acceptsNull)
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
        var encoded: [UInt8] = []
        writeValue(defaults, &encoded)
        let initial = String(decoding: encoded, as: UTF8.self)
        if !isRequired, !["null", "\"\"", "[]", "{}"].contains(initial) {
            about += (about.isEmpty ? "" : " ") + "Default: `\(initial)`."
        }
        return Schema.Property(name: name, schema: schema, isRequired: isRequired, about: about)
    }
}
