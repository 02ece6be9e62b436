import HyphaClient
import CLISupport
import JSON
import Transport

struct EmitCommand: AsyncCommand {
    var options = ClientOptions()
    var type = ""
    var topic = ""
    var scope = ""
    var agent = ""
    var trace = ""
    var data: JSONValue?
    var parents: [String] = []
    var payload: JSONValue?
    var value: JSONValue?
    var pattern: String?
    var id: String?
    var clock = ClockOption()

    private static let sempTypes = ["proposal", "ready", "test", "reward", "penalty"]

    static let page = HelpPage(
        name: "emit", summary: "Post one event and print its id.",
        detail: """
            An event has either a topic or a scope. An event with a scope is a SEMP event: it changes signals, and its type
            is one of \(sempTypes.joined(separator: ", ")).

            \(ClockOption.explanation)
            """,
        modes: [
            "--topic --type --agent [--data]", "--scope --type --agent [--payload] [--pattern] [--value] [--parent]",
        ],
        examples: [
            (
                "emit --topic jobs.build --type requested --agent ada --data '{\"target\":\"docs\"}'",
                "an event on a topic"
            ),
            ("emit --type proposal --scope ui.login --agent ada --pattern passkeys", "create a signal"),
            ("emit --type reward --scope ui.login --agent bob --pattern passkeys --value 0.5", "strengthen the signal"),
            ("emit --type ready --scope ui.login --agent ada --payload '{\"status\":\"done\"}'", "a custom payload"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value("type", "TYPE", \.type, "The event's type; required", variable: false, Read.text),
            .value("topic", "TOPIC", \.topic, "The topic, for example jobs.build", variable: false, Read.text),
            .value(
                "scope", "SCOPE", \.scope, "The scope of a SEMP event, for example ui.login", variable: false, Read.text
            ),
            .value("agent", "ID", \.agent, "The agent that sends it; required", Read.text),
            .value(
                "trace", "ID", \.trace, "Its correlation_id, or with --scope its trace_id (a new one by default)",
                Read.text),
            .value("data", "JSON", \.data, "With --topic: any JSON", variable: false, Read.json()),
            .list(
                "parent", "ID", \.parents, "With --scope: the id of a parent event", variable: false, splits: false,
                Read.text),
            .value("payload", "JSON", \.payload, "With --scope: an object", default: "{}", variable: false, jsonObject),
            .value(
                "value", "NUMBER", \.value, "With --scope: the size of a reward or penalty, payload.value",
                variable: false, jsonNumber),
            .value(
                "pattern", "NAME", \.pattern, "With --scope: the signal that it changes, payload.pattern",
                variable: false, Read.text),
            .value(
                "id", "UUID", \.id, "The event's id, which makes it safe to repeat at any node", variable: false, uuid),
            ClockOption.flag(\.clock),
        ] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        guard scope.isEmpty || Self.sempTypes.contains(type) else {
            let hint = nearest(to: type, in: Self.sempTypes).map { "; did you mean '\($0)'?" } ?? ""
            throw Self.usageError(
                "--type: with --scope, expected one of \(Self.sempTypes.joined(separator: ", ")), not '\(type)'\(hint)")
        }
    }

    func execute() async throws {
        let event = event(freshTrace: Client.randomID())
        let stored = try await clock.send(.init(.post, "/api/events", body: event), options).json()
        printOutput(options.json ? line(stored) : "\(printable(stored["id"]?.string ?? stored.plain))\n")
    }

    /// Builds the event to post: one on a topic if a topic was given, otherwise one in a scope. The latter gets the
    /// trace id `freshTrace` unless `--trace` was given.
    func event(freshTrace: String) -> JSONValue {
        guard topic.isEmpty else {
            return .members([
                "id": id.map(JSONValue.string), "topic": .string(topic), "type": .string(type),
                "source": .string(agent), "correlation_id": trace.isEmpty ? .none : .string(trace), "data": data,
            ])
        }
        guard case .object(var payload) = payload ?? .object([]) else { return .null }
        for (key, value) in [("value", value), ("pattern", pattern.map(JSONValue.string))] {
            guard let value else { continue }
            payload.removeAll { $0.key == key }
            payload.append((key, value))
        }
        return .members([
            "id": id.map(JSONValue.string), "type": .string(type), "scope": .string(scope),
            "trace_id": .string(trace.isEmpty ? freshTrace : trace), "agent_id": .string(agent),
            "parent_ids": .texts(parents), "payload": .object(payload),
        ])
    }

    private static func jsonObject(_ text: String) throws(BadValue) -> JSONValue? {
        let value = try Read.json()(text)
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
