/// Validates values against a JSON Schema (draft 2020-12, https://json-schema.org/draft/2020-12), limited to the
/// keywords that payload models use. `format` and annotations are ignored. A schema with an unsupported keyword is
/// rejected when it is created, not when a value is validated.
package struct PayloadSchema: Sendable {
    private static let described: Set<String> = [
        "$schema", "$id", "$defs", "definitions", "$comment", "title", "description", "default", "examples",
        "deprecated", "readOnly",
        "writeOnly", "format", "contentMediaType", "contentEncoding",
    ]
    private static let checked: Set<String> = [
        "$ref", "type", "enum", "const", "properties", "required", "additionalProperties", "items", "prefixItems",
        "minItems",
        "maxItems", "uniqueItems", "minLength", "maxLength", "minimum", "maximum", "exclusiveMinimum",
        "exclusiveMaximum",
        "multipleOf", "minProperties", "maxProperties", "anyOf", "allOf", "oneOf", "not",
    ]
    private static let types = ["object", "array", "string", "number", "integer", "boolean", "null"]
    /// The maximum depth of references between schemas.
    private static let maximumDepth = 64

    /// The maximum number of distinct `$ref` targets. Finding one takes time linear in the size of the schema.
    private static let maximumTargets = 1_000
    /// The `Meter` step limit for one value. Nested alternatives can take exponential time.
    private static let maximumSteps = Meter.stepsPerUnit / 2

    private final class Steps {
        var left = PayloadSchema.maximumSteps
        /// A place that the schema constrains, and whose value is in a blob. It fails the whole check, even inside `not`.
        var movedPlace: String?
    }

    private let root: JSONValue
    /// The subschemas that `$ref` points to, by reference.
    private var targets: [String: JSONValue] = [:]

    /// Throws if the schema cannot be fully enforced.
    package init(_ schema: JSONValue) throws(NodeError) {
        root = schema
        try check(schema, at: "the schema", depth: 0)
    }

    private mutating func check(_ schema: JSONValue, at place: String, depth: Int) throws(NodeError) {
        if case .bool = schema { return }
        guard case .object(let members) = schema, depth < Self.maximumDepth else {
            throw .invalid(
                field: place, "expected an object, true or false, nested at most \(Self.maximumDepth) levels deep")
        }
        for (key, value) in members {
            let place = "\(place).\(key.shown)"
            guard Self.checked.contains(key) || Self.described.contains(key) else {
                throw .invalid(
                    field: place, "this keyword is not supported; leave it out, or do not enforce the schema")
            }
            switch key {
            case "properties", "$defs", "definitions":
                guard case .object(let parts) = value else { throw .invalid(field: place, "expected an object") }
                for (name, part) in parts { try check(part, at: "\(place).\(name.shown)", depth: depth + 1) }
            case "anyOf", "allOf", "oneOf", "prefixItems":
                guard let parts = value.elements else { throw .invalid(field: place, "expected an array") }
                for part in parts { try check(part, at: place, depth: depth + 1) }
            case "items", "additionalProperties", "not": try check(value, at: place, depth: depth + 1)
            case "$ref":
                guard let name = value.string, let part = targets[name] ?? target(of: name) else {
                    throw .invalid(field: place, "expected a reference into the schema itself, such as #/$defs/User")
                }
                targets[name] = part
                guard targets.count <= Self.maximumTargets else {
                    throw .invalid(field: place, "a schema may refer to at most \(Self.maximumTargets) of its parts")
                }
            case "type":
                let names = value.elements?.map(\.string) ?? [value.string]
                guard names.allSatisfy({ $0.map(Self.types.contains) ?? false }) else {
                    throw .invalid(field: place, "expected \(Self.types.joined(separator: ", "))")
                }
            default: break
            }
        }
    }

    private func target(of reference: String) -> JSONValue? {
        guard reference.hasPrefix("#") else { return nil }
        return reference.dropFirst().split(separator: "/").reduce(root) { part, name in part?[String(name)] }
    }

    /// Describes the first mismatch between a value and the schema; nil if there is none.
    ///
    /// - Throws: 422 if the check takes too many steps. An unfinished check has no result, not even inside `not`.
    package func problem(in value: JSONValue, within meter: Meter) throws(NodeError) -> String? {
        let work = "checking the data against its schema"
        try meter.require(for: work)
        let steps = Steps()
        let found = problem(value, root, "", 0, steps)
        meter.charge(steps: Self.maximumSteps - max(0, steps.left))
        guard steps.left > 0 else {
            throw NodeError(.tooMuchWork, "\(work) takes too long; send less data, or simplify the schema")
        }
        return steps.movedPlace.map { "\(named($0)) is stored in a blob, and must be inline to be checked" } ?? found
    }

    private func problem(_ value: JSONValue, _ schema: JSONValue, _ place: String, _ depth: Int, _ steps: Steps)
        -> String?
    {
        steps.left -= 1
        guard case .object(let rules) = schema else {
            return schema == .bool(false) ? "\(named(place)) is not allowed" : nil
        }
        // A `$ref` cycle can recurse forever, so treat reaching the depth limit as running out of steps.
        if depth >= Self.maximumDepth { steps.left = 0 }
        guard steps.left > 0 else { return Self.unfinished }
        if case .object(let fields) = value { steps.left -= fields.count / 8 }
        if value.isMovedValue, rules.contains(where: { Self.checked.contains($0.key) }) { steps.movedPlace = place }
        for (key, rule) in rules {
            if let found = problem(value, key, rule, schema, place, depth, steps) { return found }
        }
        return nil
    }

    /// A placeholder result that ends a check once it has run out of steps. It is never shown to a client.
    private static let unfinished = ""

    /// The cost in `Meter` steps of checking one keyword on one value, excluding its subschemas.
    private static func cost(of key: String, _ rule: JSONValue, in schema: JSONValue, on value: JSONValue) -> Int {
        let own: Int
        switch key {
        // The cost is a product, because each name or value is compared with each of the others.
        case "properties", "required": own = (1 + rule.size) * value.size + rule.size / 8
        case "additionalProperties": own = (schema.size / 8 + (schema["properties"]?.size ?? 0)) * value.size
        case "enum": own = max(1, rule.size) * value.weight
        case "const": own = rule.weight + value.weight
        case "uniqueItems": own = 4 * value.weight
        case "$ref": own = rule.weight
        case "type": own = rule.size + (value.string == nil ? value.textSteps : 0)
        // Numeric keywords, such as `minimum` and `maxLength`, cost as much as reading the limit and the value.
        default: if case .number = rule { own = rule.textSteps + value.textSteps } else { own = 0 }
        }
        return 1 + own + schema.size / 8
    }

    private func named(_ place: String) -> String { place.isEmpty ? "it" : place }

    private func problem(
        _ value: JSONValue, _ key: String, _ rule: JSONValue, _ schema: JSONValue, _ place: String, _ depth: Int,
        _ steps: Steps
    ) -> String? {
        func fits(_ part: JSONValue) -> Bool { problem(value, part, place, depth + 1, steps) == nil }
        func problemText(_ text: String) -> String { "\(named(place)) \(text)" }
        guard steps.left > 0 else { return Self.unfinished }
        steps.left -= Self.cost(of: key, rule, in: schema, on: value)
        guard steps.left > 0 else { return Self.unfinished }
        switch key {
        case "$ref":
            return rule.string.flatMap { targets[$0] }.flatMap { problem(value, $0, place, depth + 1, steps) }
        case "type":
            let names = (rule.elements ?? [rule]).compactMap(\.string)
            return names.contains { value.has(type: $0) }
                ? nil : problemText("must be \(names.joined(separator: " or ")), and is \(value.phrase)")
        case "enum":
            return rule.elements?.contains { $0.means(value) } ?? true
                ? nil : problemText("must be one of the values that the schema lists")
        case "const":
            return rule.means(value) ? nil : problemText("must be \(String(decoding: rule.encoded(), as: UTF8.self))")
        case "anyOf":
            return rule.elements?.contains(where: fits) ?? true ? nil : problemText("matches none of the alternatives")
        case "oneOf":
            return rule.elements?.count(where: fits) == 1
                ? nil : problemText("must match exactly one of the alternatives")
        case "allOf":
            for part in rule.elements ?? [] {
                if let found = problem(value, part, place, depth + 1, steps) { return found }
            }
            return nil
        case "not": return fits(rule) ? problemText("must not match the schema in `not`") : nil
        default: break
        }
        switch value {
        case .object(let members): return problem(members, key, rule, schema, place, depth, steps)
        case .array(let elements): return problem(elements, key, rule, schema, place, depth, steps)
        case .string(let text):
            guard key == "minLength" || key == "maxLength" else { return nil }
            let count = text.unicodeScalars.count
            if key == "minLength", let least = rule.double, Double(count) < least {
                return problemText("is shorter than \(least)")
            }
            if key == "maxLength", let most = rule.double, Double(count) > most {
                return problemText("is longer than \(most)")
            }
            return nil
        case .number:
            guard let bound = rule.double, let number = value.double else { return nil }
            let isRight =
                switch key {
                case "minimum": number >= bound
                case "maximum": number <= bound
                case "exclusiveMinimum": number > bound
                case "exclusiveMaximum": number < bound
                case "multipleOf": bound > 0 && (number / bound).rounded() * bound == number
                default: true
                }
            return isRight ? nil : problemText("must satisfy \(key) \(String(decoding: rule.encoded(), as: UTF8.self))")
        case .bool, .null: return nil
        }
    }

    private func problem(
        _ members: [(key: String, value: JSONValue)], _ key: String, _ rule: JSONValue, _ schema: JSONValue,
        _ place: String, _ depth: Int, _ steps: Steps
    ) -> String? {
        let prefix = place.isEmpty ? "" : place + "."
        switch key {
        case "required":
            let missing = (rule.elements ?? []).compactMap(\.string).first { name in
                !members.contains { $0.key == name }
            }
            return missing.map { "\(prefix)\($0.shown) is required" }
        case "properties":
            for (name, value) in members {
                guard let part = rule[name] else { continue }
                if let found = problem(value, part, prefix + name.shown, depth + 1, steps) { return found }
            }
            return nil
        case "additionalProperties":
            for (name, value) in members where schema["properties"]?[name] == nil {
                if let found = problem(value, rule, prefix + name.shown, depth + 1, steps) { return found }
            }
            return nil
        case "minProperties":
            return Double(members.count) < rule.double ?? 0 ? "\(named(place)) has too few fields" : nil
        case "maxProperties":
            return Double(members.count) > rule.double ?? .infinity ? "\(named(place)) has too many fields" : nil
        default: return nil
        }
    }

    private func problem(
        _ elements: [JSONValue], _ key: String, _ rule: JSONValue, _ schema: JSONValue, _ place: String, _ depth: Int,
        _ steps: Steps
    ) -> String? {
        switch key {
        case "items":
            let first = schema["prefixItems"]?.elements?.count ?? 0
            for (i, element) in elements.enumerated().dropFirst(first) {
                if let found = problem(element, rule, "\(place)[\(i)]", depth + 1, steps) { return found }
            }
            return nil
        case "prefixItems":
            for (i, (element, part)) in zip(elements, rule.elements ?? []).enumerated() {
                if let found = problem(element, part, "\(place)[\(i)]", depth + 1, steps) { return found }
            }
            return nil
        case "minItems": return Double(elements.count) < rule.double ?? 0 ? "\(named(place)) has too few elements" : nil
        case "maxItems":
            return Double(elements.count) > rule.double ?? .infinity ? "\(named(place)) has too many elements" : nil
        case "uniqueItems":
            guard rule == .bool(true) else { return nil }
            // Hash the encoded elements, so that a long array does not take quadratic time.
            return Set(elements.map { $0.encoded() }).count == elements.count
                ? nil : "\(named(place)) has a duplicate element"
        default: return nil
        }
    }
}

extension JSONValue {
    /// The number of elements or fields.
    fileprivate var size: Int {
        switch self {
        case .object(let members): members.count
        case .array(let elements): elements.count
        case .string, .number, .bool, .null: 0
        }
    }

    /// The steps for reading the text of a string or number.
    fileprivate var textSteps: Int {
        switch self {
        case .string(let text), .number(let text): text.utf8.count / Meter.bytesPerStep
        case .object, .array, .bool, .null: 0
        }
    }

    /// The steps for reading the whole value.
    fileprivate var weight: Int {
        switch self {
        case .object(let fields): fields.reduce(1) { $0 + $1.key.utf8.count / Meter.bytesPerStep + $1.value.weight }
        case .array(let elements): elements.reduce(1) { $0 + $1.weight }
        case .string, .number, .bool, .null: 1 + textSteps
        }
    }

    fileprivate func has(type: String) -> Bool {
        switch (self, type) {
        case (.object, "object"), (.array, "array"), (.string, "string"), (.number, "number"), (.bool, "boolean"),
            (.null, "null"):
            true
        case (.number, "integer"): double.map { $0.rounded() == $0 } ?? false
        default: false
        }
    }
}
