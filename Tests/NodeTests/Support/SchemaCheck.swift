import JSON
import NodeCore
import ServiceKit

extension Request {
    /// The first way in which a response differs from the route's declaration; nil if it conforms. `NodeWorld` checks
    /// every response of every test with this.
    func violation(status: UInt16, body: [UInt8]) -> String? {
        guard let operation = endpoint?.operation else { return nil }
        let declared = operation.allStatuses.filter { $0.code == status }
        guard !declared.isEmpty || status >= 400 else { return "the status \(status) is not declared" }
        guard declared.allSatisfy({ $0.mediaType == "application/json" }) else { return nil }
        guard let schema = declared.isEmpty ? NodeError.jsonType.schema(.response) : declared[0].schema else {
            return body.isEmpty ? nil : "the status \(status) has a body"
        }
        guard let json = try? JSONValue(body) else { return "the body is not JSON" }
        return schema.violation(by: json, at: "the body")
    }
}

extension Schema {
    /// Checks types, choices, ranges and required fields. It shares no code with the readers of records.
    func violation(by json: JSONValue, at path: String) -> String? {
        switch (self, json) {
        case (.any, _), (.boolean, .bool), (.nullable, .null): return nil
        case (.text(_, let choices, _, _), .string(let text)) where choices.isEmpty || choices.contains(text):
            return nil
        case (.integer(let range), .number(let text)) where Int(text).map({ range?.contains($0) ?? true }) == true:
            return nil
        case (.number(let range), .number(let text)) where Double(text).map({ range?.contains($0) ?? true }) == true:
            return nil
        case (.array(let element, _), .array(let all)):
            return all.lazy.compactMap { element.violation(by: $0, at: path + "[]") }.first
        case (.map(let value, _), .object(let all)):
            return all.lazy.compactMap { value.violation(by: $0.value, at: "\(path).\($0.key)") }.first
        case (.object(let properties, _), .object):
            return properties.lazy.compactMap { property in
                let place = "\(path).\(property.name)"
                guard let value = json[property.name] else { return property.isRequired ? "\(place) is missing" : nil }
                return property.schema.violation(by: value, at: place)
            }.first
        case (.named(_, let schema), _): return schema().violation(by: json, at: path)
        case (.nullable(let schema), _): return schema.violation(by: json, at: path)
        case (.anyOf(let schemas), _):
            let all = schemas.compactMap { $0.violation(by: json, at: path) }
            return all.count == schemas.count ? all.joined(separator: ", or ") : nil
        default: return "\(path) is \(json.phrase), which its schema does not allow"
        }
    }
}
