import Engine
import JSON

/// Example requests for the HTML page, generated from the route table.
extension APIReference {
    /// A command that sends the request to a local node.
    package func example(_ endpoint: Operation) -> String {
        var path = endpoint.template
        for parameter in endpoint.parameters where parameter.place == .path {
            path = path.split(separator: "{\(parameter.name)}", omittingEmptySubsequences: false).joined(
                separator: shown(parameter.schema, parameter.name).plain)
        }
        let needed = endpoint.parameters.filter { $0.isRequired || $0.name == endpoint.exampleParameter }
        let query = needed.filter { $0.place == .query }.map { parameter in
            "\(parameter.name)=" + shown(parameter.schema, parameter.name).plain.map { $0 == " " ? "+" : $0 }
        }
        let target = path + (query.isEmpty ? "" : "?" + query.joined(separator: "&"))
        let method = endpoint.method == .get ? "" : " -X \(endpoint.method.rawValue)"
        let stream = endpoint.statuses.contains { $0.mediaType == "text/event-stream" } ? " -N" : ""
        var line = "curl -s\(stream)\(method) 'http://127.0.0.1:5000\(target)'"
        let isForOperators = endpoint.needs.contains { $0.verb == .manage }
        if endpoint.tag.readsAgent, endpoint.method != .get, !isForOperators { line += " -H 'Hypha-Agent: ada'" }
        if endpoint.transfer == .upload {
            line += " \\\n  -H 'Content-Type: text/plain' --data-binary 'hello'"
        } else if let body = endpoint.body, body.mediaType != Operation.json,
            case .object(let fields) = shown(body.schema, "")
        {
            line += fields.map { " -F '\($0.key)=\($0.value.plain)'" }.joined()
        } else if let body = endpoint.body {
            let json = endpoint.exampleBody ?? String(decoding: shown(body.schema, "").encoded(), as: UTF8.self)
            line += " \\\n  -H 'Content-Type: application/json' -d '\(json)'"
        }
        return line
    }

    /// An example value with the schema's required fields. `name` is the name of its field or parameter.
    package func shown(_ schema: Schema, _ name: String, depth: Int = 0) -> JSONValue {
        switch schema {
        case .text(let format, let choices, _, let pattern):
            if let first = choices.first { return .string(first) }
            switch format {
            case "uuid": return .string("0190b5e2-7c1a-4d3e-9f00-1234567890ab")
            case "date-time": return .string("2026-01-31T12:00:00.000Z")
            default: return .string(Self.exampleTexts[name] ?? (pattern == nil ? name : "x"))
            }
        case .integer(let range): return .number("\(range.map { max(1, $0.lowerBound) } ?? 1)")
        case .number(let range): return .number("\(range?.upperBound ?? 0.25)")
        case .boolean: return .bool(true)
        case .array(let element, let length):
            let count = max(1, length?.lowerBound ?? 1)
            return .array((1...count).map { shown(element, count == 1 ? name : "\(name)-\($0)", depth: depth + 1) })
        case .object(let properties, _):
            return .object(
                properties.filter(\.isRequired).map { ($0.name, shown($0.schema, $0.name, depth: depth + 1)) })
        case .map(let value, _): return .object([("key", shown(value, "value", depth: depth + 1))])
        case .named(_, let schema): return depth < 6 ? shown(schema(), name, depth: depth + 1) : .null
        case .anyOf(let schemas): return schemas.first.map { shown($0, name, depth: depth + 1) } ?? .null
        case .nullable(let schema): return shown(schema, name, depth: depth + 1)
        case .any: return .object([])
        }
    }

    /// Example values for fields whose own name would be a poor example.
    private static let exampleTexts = [
        "scope": "ui.login", "pattern": "passkeys", "trace_id": "t1", "agent_id": "ada", "agent": "ada",
        "sender": "ada",
        "receiver": "bob", "source": "ada", "topic": "jobs.build", "type": "build", "name": "builders",
        "correlation_id": "job-1", "grant": "write topic jobs.build", "grants": "write topic jobs.build",
        "digest": "sha256:2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824",
    ]
}
