import HyphaClient
import CLISupport
import JSON

struct ContextCommand: AsyncCommand {
    var options = ClientOptions()
    var namespace = ""
    var key = ""
    var value: JSONValue?
    var deletes = false
    var deletesAll = false
    var prefix: String?
    var isReversed = false
    var limit = 100

    static let page = HelpPage(
        name: "context", summary: "Show the shared context, or change it.",
        modes: [
            "[--limit]", "NAMESPACE [--prefix] [--reverse] [--limit]", "NAMESPACE KEY [--set]",
            "NAMESPACE KEY --delete", "NAMESPACE --delete-all [--prefix]",
        ],
        examples: [
            ("context", "list the namespaces"), ("context plans", "list a namespace's keys and values"),
            ("context plans goal", "print one value as JSON"),
            ("context plans goal --set '{\"ship\":\"friday\"}'", "set a value"),
            ("context plans --delete-all --prefix draft/", "delete the keys that start with draft/"),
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
                "set", "JSON", \.value, "Set the key to this value", variable: false,
                Read.json(example: #"3, '"text"' or '{"ship":"friday"}'"#)),
            .toggle("delete", \.deletes, "Delete the key", variable: false),
            .toggle("delete-all", \.deletesAll, "Delete all keys, or those with --prefix", variable: false),
            .value("prefix", "TEXT", \.prefix, "Only the keys that start with this text", variable: false, Read.text),
            .toggle("reverse", \.isReversed, "List the last key first", variable: false),
            .value("agent", "NAME", \.options.agent, "The agent to write as", Read.text),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        guard ["history", "watch"].contains(key) else { return }
        throw Self.usageError("history and watch are reserved names; choose another key")
    }

    func execute() async throws {
        let path: Client.Path = "/api/context/\(namespace)"
        if namespace.isEmpty {
            return try await options.list(
                "/api/context", "namespace", limit: limit, ["NAMESPACE": "namespace", "KEYS": "keys"])
        }
        if deletesAll {
            guard prefix != "" else { throw Self.usageError("--prefix is empty; omit it to delete all keys") }
            let count = try await options.client.deleteContext(in: namespace, prefix: prefix)
            return printOutput(
                options.json ? line(["deleted": .number(count)]) : "deleted \(count) key\(count == 1 ? "" : "s")\n")
        }
        if key.isEmpty {
            return try await options.list(
                path.query(["prefix": prefix, "order": isReversed ? "desc" : nil]), "key", limit: limit,
                ["KEY": "key", "BY": "agent_id", "UPDATED": "updated_at", "VALUE": "value"])
        }
        let client = options.client
        let one: Client.Path = "\(path)/\(key)"
        if deletes {
            try await client.request(.delete, one)
        } else if let value {
            try await client.request(.put, one, body: JSONValue.members(["value": value]))
        } else {
            let entry = try await client.request(.get, one)
            printOutput(line(options.json ? entry : try await client.resolve(entry["value"] ?? .null)))
        }
    }
}
