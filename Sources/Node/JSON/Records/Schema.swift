/// The shape of a JSON value: the part of JSON Schema 2020-12 that the API reference needs.
///
/// Schemas are derived from `JSONType`s, so they describe the code that reads and writes the values.
package indirect enum Schema: Sendable {
    /// A record has one schema in requests, where fields with a default may be missing and unknown ones are refused,
    /// and another in responses, where later versions may add fields.
    package enum Direction: Sendable { case request, response }

    /// `format` is one of JSON Schema's, such as `date-time`. `pattern` is a regular expression.
    case text(format: String? = nil, choices: [String] = [], length: ClosedRange<Int>? = nil, pattern: String? = nil)
    case integer(ClosedRange<Int>? = nil)
    case number(ClosedRange<Double>? = nil)
    case boolean
    case array(Schema, length: ClosedRange<Int>? = nil)
    /// An object that may have further fields if it `isOpen`.
    case object([Property], isOpen: Bool)
    /// An object whose values all have one shape. `keys` limits the length of their names.
    case map(Schema, keys: ClosedRange<Int>? = nil)
    /// A schema that the reference lists once. It is built on demand, because it may refer to itself.
    case named(String, @Sendable () -> Schema)
    case anyOf([Schema])
    case nullable(Schema)
    case any

    package struct Property: Sendable {
        package let name: String
        package let schema: Schema
        package let isRequired: Bool
        package let about: String

        package init(name: String, schema: Schema, isRequired: Bool, about: String) {
            (self.name, self.schema, self.isRequired, self.about) = (name, schema, isRequired, about)
        }
    }
}

extension Schema {
    /// The schema as JSON. `reference` renders the named schemas in it.
    package func json(reference: (_ name: String, _ schema: () -> Schema) -> JSONValue) -> JSONValue {
        var fields: Fields
        switch self {
        case .text(let format, let choices, let length, let pattern):
            fields = [("type", "string")]
            if let format { fields.append(("format", .string(format))) }
            if !choices.isEmpty { fields.append(("enum", .texts(choices))) }
            fields += Self.limits(length, "minLength", "maxLength")
            if let pattern { fields.append(("pattern", .string(pattern))) }
        case .integer(let range): fields = [("type", "integer")] + Self.limits(range, "minimum", "maximum")
        case .number(let range):
            fields = [("type", "number")]
            if let range {
                fields += [("minimum", .number("\(range.lowerBound)")), ("maximum", .number("\(range.upperBound)"))]
            }
        case .boolean: fields = [("type", "boolean")]
        case .array(let element, let length):
            fields = [("type", "array"), ("items", element.json(reference: reference))]
            fields += Self.limits(length, "minItems", "maxItems")
        case .object(let properties, let isOpen):
            fields = [("type", "object")]
            let described = properties.map { (key: $0.name, value: $0.json(reference: reference)) }
            if !described.isEmpty { fields.append(("properties", .object(described))) }
            let required = properties.filter(\.isRequired).map(\.name)
            if !required.isEmpty { fields.append(("required", .texts(required))) }
            if !isOpen { fields.append(("additionalProperties", .bool(false))) }
        case .map(let value, let keys):
            fields = [("type", "object"), ("additionalProperties", value.json(reference: reference))]
            if keys != nil { fields.append(("propertyNames", .object(Self.limits(keys, "minLength", "maxLength")))) }
        case .named(let name, let schema): return reference(name, schema)
        case .anyOf, .nullable:
            let all = alternatives.map { $0?.json(reference: reference) ?? ["type": "null"] }
            fields = [("anyOf", .array(all))]
        case .any: fields = []
        }
        return .object(fields)
    }

    /// The members of a union, without nested unions, which client generators mishandle. Nil stands for null.
    private var alternatives: [Schema?] {
        switch self {
        case .anyOf(let schemas): schemas.flatMap(\.alternatives)
        case .nullable(let schema): schema.alternatives.filter { $0 != nil } + [nil]
        default: [self]
        }
    }

    /// The schema as JSON without references. It must not refer to itself.
    package var inlined: JSONValue { json { _, schema in schema().inlined } }

    private typealias Fields = [(key: String, value: JSONValue)]

    private static func limits(_ range: ClosedRange<Int>?, _ least: String, _ most: String) -> Fields {
        guard let range else { return [] }
        // Omit an upper limit of `Int.max` for a length, where it means unlimited. Keep it for an integer's `maximum`,
        // because larger integers really are refused.
        if range.upperBound == .max, most != "maximum" { return [(least, .number(range.lowerBound))] }
        return [(least, .number(range.lowerBound)), (most, .number(range.upperBound))]
    }
}

extension Schema.Property {
    /// The property's schema as JSON, with its description added. OpenAPI 3.1 allows a description even next to a
    /// `$ref`.
    fileprivate func json(reference: (String, () -> Schema) -> JSONValue) -> JSONValue {
        let json = schema.json(reference: reference)
        guard !about.isEmpty, case .object(let fields) = json else { return json }
        return .object(fields + [("description", .string(about))])
    }
}

extension Schema {
    /// The same schema for a reader that ignores unknown fields.
    package var opened: Schema {
        switch self {
        case .object(let all, _):
            .object(
                all.map {
                    Property(name: $0.name, schema: $0.schema.opened, isRequired: $0.isRequired, about: $0.about)
                },
                isOpen: true)
        case .array(let element, let length): .array(element.opened, length: length)
        case .map(let value, let keys): .map(value.opened, keys: keys)
        case .named(let name, let schema): .named(name) { schema().opened }
        case .anyOf(let schemas): .anyOf(schemas.map(\.opened))
        case .nullable(let schema): .nullable(schema.opened)
        case .text, .integer, .number, .boolean, .any: self
        }
    }
}
