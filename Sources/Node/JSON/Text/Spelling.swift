/// The field names that another product uses for the shapes of our API.
///
/// A value is converted along its schema, so free-form data and the keys of maps stay as they are. The schema is
/// converted by the same rules, so the API reference matches the responses.
package struct FieldMapping: Sendable {
    /// The prefix for the names of converted schemas.
    private let prefix: String
    private let names: [String: [String]]
    private let values: [String: @Sendable (JSONValue) -> JSONValue]
    private let objects: [String: @Sendable (JSONValue) -> JSONValue]
    private let choices: [String: [String]]

    /// - Parameters:
    ///   - names: The new names of a field. The key is `field`, or `Name.field` within the nearest named schema. Other
    ///     fields are converted to camelCase.
    ///   - values: Conversions of values, by the new name of their field. They must keep the type.
    ///   - objects: Further changes to converted objects, by the name of their schema. They may add fields.
    ///   - choices: The possible values of the fields that `objects` replaces, by `Name.field`.
    package init(
        _ prefix: String, names: [String: [String]], values: [String: @Sendable (JSONValue) -> JSONValue],
        objects: [String: @Sendable (JSONValue) -> JSONValue] = [:], choices: [String: [String]] = [:]
    ) {
        self.choices = choices
        (self.prefix, self.names, self.values, self.objects) = (prefix, names, values, objects)
    }

    private func names(of field: String, in owner: String) -> [String] {
        names["\(owner).\(field)"] ?? names[field] ?? [JSONValue.camelCase(field)]
    }

    package func convert(_ schema: Schema, in owner: String = "") -> Schema {
        switch schema {
        case .object(let properties, let isOpen):
            let converted = properties.flatMap { old in
                let replaced = choices["\(owner).\(old.name)"].map { JSONType<String>.oneOf($0).schema(.response) }
                return names(of: old.name, in: owner).map {
                    Schema.Property(
                        name: $0, schema: replaced ?? convert(old.schema, in: owner), isRequired: old.isRequired,
                        about: old.about)
                }
            }
            return .object(converted, isOpen: isOpen)
        case .array(let element, let length): return .array(convert(element, in: owner), length: length)
        case .map(let value, let keys): return .map(convert(value, in: owner), keys: keys)
        case .named(let name, let inner): return .named(prefix + name) { convert(inner(), in: name) }
        case .anyOf(let schemas): return .anyOf(schemas.map { convert($0, in: owner) })
        case .nullable(let inner): return .nullable(convert(inner, in: owner))
        case .text, .integer, .number, .boolean, .any: return schema
        }
    }

    package func convert(_ json: JSONValue, along schema: Schema, in owner: String = "") -> JSONValue {
        switch (schema, json) {
        case (.object(let properties, _), .object(let fields)):
            return .object(
                fields.flatMap { key, value -> [(key: String, value: JSONValue)] in
                    guard let property = properties.first(where: { $0.name == key }) else { return [(key, value)] }
                    let value = convert(value, along: property.schema, in: owner)
                    return names(of: key, in: owner).map { ($0, values[$0]?(value) ?? value) }
                })
        case (.array(let element, _), .array(let elements)):
            return .array(elements.map { convert($0, along: element, in: owner) })
        case (.map(let inner, _), .object(let fields)):
            return .object(fields.map { ($0.key, convert($0.value, along: inner, in: owner)) })
        case (.named(let name, let inner), _):
            let converted = convert(json, along: inner(), in: name)
            return objects[name]?(converted) ?? converted
        case (.anyOf(let schemas), _): return schemas.reduce(json) { convert($0, along: $1, in: owner) }
        case (.nullable(let inner), _): return convert(json, along: inner, in: owner)
        default: return json
        }
    }

    package func convert<Value: JSONRepresentable>(_ value: Value) -> JSONValue {
        convert(value.json, along: Value.jsonType.schema(.response))
    }
}

extension JSONValue {
    package static func camelCase(_ name: String) -> String {
        var out: [UInt8] = []
        let underscore = UInt8(ascii: "_")
        for byte in name.utf8 {
            let isLetter = (UInt8(ascii: "a")...UInt8(ascii: "z")).contains(byte)
            if isLetter, out.last == underscore, out.dropLast().last ?? underscore != underscore {
                out[out.count - 1] = byte & ~0x20
            } else {
                out.append(byte)
            }
        }
        return String(decoding: out, as: UTF8.self)
    }
}
