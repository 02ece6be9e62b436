import HyphaClient
import CLISupport
import JSON

struct ContextCommand: AsyncCommand {
    var access = Access()
    var namespace = ""
    var key = ""
    var value: JSONValue?
    var deletes = false
    var limit = 100

    static let page = HelpPage(
        name: "context", summary: "Show the shared context, or change it.",
        examples: [
            ("context", "the namespaces"), ("context plans", "keys and values"),
            ("context plans goal", "one value, as JSON"),
            ("context plans goal --set '{\"ship\":\"friday\"}'", "change it"),
        ])
    static var operands: [Operand<Self>] {
        [
            Operand("NAMESPACE", \.namespace, "Show the keys of this namespace", isOptional: true),
            Operand("KEY", \.key, "Show the value of this key", isOptional: true),
        ]
    }
    static var flags: [Flag<Self>] {
        [
            .value(
                "set", "JSON", \.value, "Give the key this value", variable: false,
                Read.json(example: #"3, '"text"' or '{"ship":"friday"}'"#)),
            .toggle("delete", \.deletes, "Delete the key", variable: false),
            .value("agent", "NAME", \.access.agent, "Who writes", Read.text),
            limitFlag(\.limit),
        ] + Access.flags(\.access)
    }

    func check() throws(UsageError) {
        if value != nil, deletes { throw Self.refusal("--set and --delete cannot go together; choose one") }
        if value != nil || deletes, key.isEmpty {
            throw Self.refusal("\(deletes ? "--delete" : "--set") needs a namespace and a key")
        }
    }

    func execute() async throws {
        let path: Client.Path = "/api/context/\(namespace)"
        if namespace.isEmpty {
            return try await access.list(
                "/api/context", "namespace", limit: limit, ["NAMESPACE": "namespace", "KEYS": "keys"])
        }
        if key.isEmpty {
            return try await access.list(
                path, "key", limit: limit, ["KEY": "key", "BY": "agent_id", "SINCE": "updated_at", "VALUE": "value"])
        }
        let client = access.client
        let one: Client.Path = "\(path)/\(key)"
        if deletes {
            try await client.request(.delete, one)
        } else if let value {
            try await client.request(.put, one, body: JSONValue.members(["value": value]))
        } else {
            let entry = try await client.request(.get, one)
            say(line(access.json ? entry : entry["value"] ?? .null))
        }
    }
}
