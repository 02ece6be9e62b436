/// The shape of a JSON value: the part of JSON Schema 2020-12 that the reference needs.
package indirect enum Schema: Sendable {
    /// A text; `format` as JSON Schema has it, for example `date-time` or `uuid`.
    /// Its length in characters, a regular expression that it matches.
    case text(
        format: String? = nil, choices: [String] = [], length: ClosedRange<Int>? = nil, pattern: String? = nil,
        about: String = "")
    /// A whole number.
    case integer(ClosedRange<Int>? = nil, about: String = "")
    /// A number.
    case number(ClosedRange<Double>? = nil, about: String = "")
    case boolean(about: String = "")
    /// Values of one shape; so many of them.
    case array(Schema, length: ClosedRange<Int>? = nil)
    /// An object; what is not named may be there too where it `isOpen`, under names of these lengths.
    case object([Property], isOpen: Bool = true, names: ClosedRange<Int>? = nil)
    /// An object all of whose members are of one shape.
    case map(Schema)
    /// One of the named schemas of the reference.
    case named(String)
    /// One of these, or several at once.
    case anyOf([Schema])
    /// This, or null.
    case optional(Schema)
    /// Any JSON value.
    case any

    /// The names of all members that an object of this shape may have; nil if it may have others.
    package func closedMembers(_ schemas: [NamedSchema]) -> [String]? {
        switch self {
        case .object(let properties, isOpen: false, _): return properties.map(\.name)
        case .named(let name): return schemas.first { $0.name == name }?.schema.closedMembers(schemas)
        case .anyOf(let choices):
            var names: [String] = []
            for choice in choices {
                guard let some = choice.closedMembers(schemas) else { return nil }
                names += some.filter { !names.contains($0) }
            }
            return names
        default: return nil
        }
    }

    package struct Property: Sendable {
        package let name: String
        package let schema: Schema
        package var isRequired = false
        package var about = ""

        package init(name: String, schema: Schema, isRequired: Bool = false, about: String = "") {
            (self.name, self.schema, self.isRequired, self.about) = (name, schema, isRequired, about)
        }

        /// A member that is always there.
        package static func required(_ name: String, _ schema: Schema, _ about: String = "") -> Property {
            Property(name: name, schema: schema, isRequired: true, about: about)
        }
        /// A member that may be missing.
        package static func maybe(_ name: String, _ schema: Schema, _ about: String = "") -> Property {
            Property(name: name, schema: schema, about: about)
        }
        /// A member that may be missing, or null.
        package static func orNull(_ name: String, _ schema: Schema, _ about: String = "") -> Property {
            Property(name: name, schema: .optional(schema), about: about)
        }
    }

    /// A short text that is not empty: a name, an id, a scope.
    package static let name = Schema.text(length: 1...1_024)
    /// A text that is not empty; where it is longer than a name may be, there is nothing of that name.
    package static let wanted = Schema.text(length: 1...Int.max)
    /// A universally unique identifier.
    package static let uuid = Schema.text(format: "uuid")
    /// A moment as ISO 8601 text.
    package static let time = Schema.text(format: "date-time")
    /// A moment as a client may write it: text, or milliseconds since the Unix epoch.
    package static let moment = Schema.anyOf([.time, .integer(0...(1 << 47) - 1)])
    /// How many there are of something.
    package static let count = Schema.integer(0...Int.max)

    /// What the accepting node adds to every event and message.
    package static let accepted: [Property] = [
        .required("timestamp", .time, "When it was accepted."),
        .required("origin", .text(), "The name of the node that accepted it."),
        .required("replica", .text(pattern: "^[0-9a-f]{16}$"), "The log that it stands in."),
        .required("seq", .integer(1...Int.max), "Its number there."),
        .required(
            "stamp", .text(pattern: "^[0-9a-f]{16}-[0-9a-f]{16}$"),
            "Sorting these texts sorts what happened, at every node."),
    ]
}

/// A schema that several routes share.
package struct NamedSchema: Sendable {
    package let name: String
    package let schema: Schema

    package init(name: String, schema: Schema) {
        (self.name, self.schema) = (name, schema)
    }
}
