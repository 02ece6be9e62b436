import Client
import JSON
import Transport

/// `hypha emit`: posts one event and prints its id.
struct EmitCommand: Command {
    var access = Access()
    var type = ""
    var scope = ""
    var agent = ""
    var trace = ""
    var parents: [String] = []
    var payload = JSONValue.object([])
    var value: JSONValue?
    var pattern: String?
    var id: String?
    var clock = ClockOption()

    static let types = ["proposal", "ready", "test", "reward", "penalty"]

    static let page = HelpPage(
        name: "emit", summary: "Post one event and print its id.", detail: ClockOption.explanation,
        examples: [
            ("emit --type proposal --scope ui.login --agent ada --pattern passkeys", "a new signal"),
            ("emit --type reward --scope ui.login --agent bob --pattern passkeys --value 0.5", "a stronger one"),
            ("emit --type ready --scope ui.login --agent ada --payload '{\"status\":\"done\"}'", "any payload"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value(
                "type", "TYPE", \.type, "\(types.joined(separator: ", ")); required", variable: false,
                Read.choice(types.map { ($0, $0) })),
            .value(
                "scope", "SCOPE", \.scope, "What it is about, for example ui.login; required", variable: false,
                Read.text),
            .value("agent", "ID", \.agent, "Who says so; required", Read.text),
            .value("trace", "ID", \.trace, "The piece of work it belongs to", default: "a new one", Read.text),
            .list("parent", "ID", \.parents, "An event it answers", variable: false, splits: false, Read.text),
            .value("payload", "JSON", \.payload, "An object", default: "{}", variable: false, jsonObject),
            .value(
                "value", "NUMBER", \.value, "Size of a reward or penalty: payload.value", variable: false, jsonNumber),
            .value("pattern", "NAME", \.pattern, "The signal it touches: payload.pattern", variable: false, Read.text),
            .value(
                "id", "UUID", \.id, "Your own id: posted again, at any node, it stays one event", variable: false, uuid),
            ClockOption.flag(\.clock),
        ] + Access.flags(\.access)
    }

    func check() throws(UsageError) {
        let missing = [("type", type), ("scope", scope), ("agent", agent)].filter(\.1.isEmpty).map { "--\($0.0)" }
        guard !missing.isEmpty else { return }
        throw Self.refusal(
            "\(missing.joined(separator: " and ")) \(missing.count == 1 ? "is" : "are") missing; for example "
                + "hypha emit --type reward --scope ui.login --agent ada --value 0.5")
    }

    func run() throws -> Int32 {
        let event = event(freshTrace: UUID(random: Entropy.next(), Entropy.next()).text)
        let (stored, _) = try clock.ask(access.node, "POST", "/api/events", body: event.encoded())
        say(access.json ? line(stored) : "\(printable(stored["id"]?.string ?? stored.plain))\n")
        return 0
    }

    /// The event to post. Without `--trace` it belongs to the trace `freshTrace`.
    func event(freshTrace: String) -> JSONValue {
        guard case .object(var payload) = payload else { return .null }
        for (key, value) in [("value", value), ("pattern", pattern.map(JSONValue.string))] {
            guard let value else { continue }
            payload.removeAll { $0.key == key }
            payload.append((key, value))
        }
        return .object(
            (id.map { [("id", .string($0))] } ?? []) + [
                ("type", .string(type)), ("scope", .string(scope)),
                ("trace_id", .string(trace.isEmpty ? freshTrace : trace)), ("agent_id", .string(agent)),
                ("parent_ids", .array(parents.map(JSONValue.string))), ("payload", .object(payload)),
            ])
    }

    private static func jsonObject(_ text: String) throws(BadValue) -> JSONValue {
        let value: JSONValue
        do throws(JSONValue.Malformed) {
            value = try JSONValue(Array(text.utf8))
        } catch {
            throw BadValue(expected: "a JSON object (\(error))")
        }
        guard case .object = value else {
            throw BadValue(expected: "a JSON object, for example '{\"status\":\"done\"}'")
        }
        return value
    }

    private static func jsonNumber(_ text: String) throws(BadValue) -> JSONValue? {
        guard let value = try? JSONValue(Array(text.utf8)), case .number = value else {
            throw BadValue(expected: "a number, for example 0.5")
        }
        return value
    }

    private static func uuid(_ text: String) throws(BadValue) -> String? {
        guard UUID(text) != nil else {
            throw BadValue(expected: "a UUID, for example 9b2f6c1e-5f0a-4d59-9a3e-0c6f1d2b7a48")
        }
        return text
    }
}
