import JSON

/// The structured result of a tool.
package protocol ToolOutput: JSONView {}

extension ToolOutput {
    /// The JSON Schema of the result, without references.
    package static var outputSchema: JSONValue { jsonType.schema(.response).inlined }
}

/// The arguments of a tool that a language model calls.
package protocol ToolArguments: JSONRecord {}

extension ToolArguments {
    private static var properties: [Schema.Property] {
        if case .object(let all, _) = jsonType.schema(.request) { all } else { [] }
    }

    /// The JSON Schema of the arguments. Each has one plain type, because some model providers reject other schemas. An
    /// argument that accepts any value is listed as a string.
    package static var inputSchema: JSONValue {
        let described = properties.map { property in
            let type: JSONValue = ["type": "string", "description": .string(property.about)]
            return (key: property.name, value: type.merging(property.schema.withoutNull.inlined))
        }
        return [
            "type": "object", "properties": .object(described),
            "required": .texts(properties.filter(\.isRequired).map(\.name)), "additionalProperties": .bool(false),
        ]
    }

    /// Repairs common mistakes of models: they send null, an empty string or an empty list for an argument that they mean
    /// to omit, put other values in quotes, and give a score as true or false.
    package static func normalized(_ json: JSONValue) throws(NodeError) -> JSONValue {
        guard case .object(let given) = json else { return json == .null ? [:] : json }
        let known = properties
        return .object(
            given.compactMap { key, value in
                switch (known.first { $0.name == key }?.schema.withoutNull, value) {
                case (_?, .null), (.text?, .string("")): nil
                case (.array?, .array(let elements)) where elements.isEmpty: nil
                case (.number(let range)?, .bool(let isTrue)) where range == 0...1: (key, .number(isTrue ? 1 : 0))
                case (.text?, _), (.any?, _): (key, value)
                case (_?, .string(let text)): (key, (try? JSONValue(Array(text.utf8))) ?? value)
                default: (key, value)
                }
            })
    }
}

extension Schema {
    fileprivate var withoutNull: Schema { if case .nullable(let inner) = self { inner } else { self } }
}
