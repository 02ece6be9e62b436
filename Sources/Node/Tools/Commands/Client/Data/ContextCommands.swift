import CLISupport
import HyphaClient
import JSON

/// The operands that name one key of the shared context.
struct ContextKey {
    var namespace = "", key = ""

    var path: Client.Path { "/api/context/\(namespace)/\(key)" }

    static func operands<Settings>(_ path: WritableKeyPath<Settings, ContextKey>) -> [Operand<Settings>] {
        [
            Operand("NAMESPACE", path.appending(path: \.namespace), "The key's namespace"),
            Operand("KEY", path.appending(path: \.key), "The key") { (text) throws(BadValue) in
                guard ["history", "watch"].contains(text) else { return text }
                throw BadValue(expected: "a key other than the reserved names history and watch")
            },
        ]
    }
}

private func prefixFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    filterFlag("prefix", "TEXT", path, "Only the keys that start with this text")
}

struct ContextListCommand: AsyncCommand {
    var options = ClientOptions()
    var namespace = ""
    var prefix: String?
    var isReversed = false
    var limit = 100

    static let page = HelpPage(
        name: "context list", summary: "List the namespaces, or the keys and values of one.",
        examples: [("context list", "the namespaces"), ("context list plans", "the keys of the namespace plans")])
    static var operands: [Operand<Self>] {
        [Operand("NAMESPACE", \.namespace, "List the keys of this namespace", isOptional: true)]
    }
    static var flags: [Flag<Self>] {
        [
            prefixFlag(\.prefix), .toggle("reverse", \.isReversed, "List the last key first", variable: false),
            actingAgentFlag(\.options.agent), limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        guard namespace.isEmpty, prefix != nil || isReversed else { return }
        throw Self.usageError("NAMESPACE is missing; --prefix and --reverse apply to its keys")
    }

    func execute() async throws {
        if namespace.isEmpty {
            return try await options.list(
                "/api/context", "namespace", limit: limit, ["NAMESPACE": "namespace", "KEYS": "keys"])
        }
        let path: Client.Path = "/api/context/\(namespace)"
        try await options.list(
            path.query(["prefix": prefix, "order": isReversed ? "desc" : nil]), "key", limit: limit,
            ["KEY": "key", "BY": "agent_id", "UPDATED": "updated_at", "VALUE": "value"])
    }
}

struct ContextGetCommand: AsyncCommand {
    var options = ClientOptions()
    var key = ContextKey()

    static let page = HelpPage(
        name: "context get", summary: "Print the value of a key as JSON.",
        examples: [
            ("context get plans goal", "the value"), ("context get plans goal --json", "also its author and time"),
        ])
    static var operands: [Operand<Self>] { ContextKey.operands(\.key) }
    static var flags: [Flag<Self>] { [actingAgentFlag(\.options.agent)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        let client = options.client
        let entry = try await client.request(.get, key.path)
        printOutput(line(options.json ? entry : try await client.resolve(entry["value"] ?? .null)))
    }
}

struct ContextSetCommand: AsyncCommand {
    var options = ClientOptions()
    var key = ContextKey()
    var value = JSONValue.null

    static let page = HelpPage(
        name: "context set", summary: "Set the value of a key.",
        examples: [("context set plans goal '{\"ship\":\"friday\"}'", "the value is any JSON")])
    static var operands: [Operand<Self>] {
        ContextKey.operands(\.key)
            + [Operand("VALUE", \.value, "Any JSON", Read.json(example: #"3, '"text"' or '{"ship":"friday"}'"#))]
    }
    static var flags: [Flag<Self>] { [actingAgentFlag(\.options.agent)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.client.request(
            .put, key.path, body: ["value": value, "write_id": .string(Client.randomID())])
    }
}

struct ContextDeleteCommand: AsyncCommand {
    var options = ClientOptions()
    var key = ContextKey()

    static let page = HelpPage(
        name: "context delete", summary: "Delete a key.",
        examples: [("context delete plans goal", "delete the key goal")])
    static var operands: [Operand<Self>] { ContextKey.operands(\.key) }
    static var flags: [Flag<Self>] { [actingAgentFlag(\.options.agent)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.client.request(.delete, key.path.query(["write_id": Client.randomID()]))
    }
}

struct ContextClearCommand: AsyncCommand {
    var options = ClientOptions()
    var namespace = ""
    var prefix: String?

    static let page = HelpPage(
        name: "context clear", summary: "Delete all keys of a namespace, or those with a prefix.",
        examples: [("context clear plans --prefix draft/", "delete the keys that start with draft/")])
    static var operands: [Operand<Self>] { [Operand("NAMESPACE", \.namespace, "The namespace")] }
    static var flags: [Flag<Self>] {
        [prefixFlag(\.prefix), actingAgentFlag(\.options.agent)] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let count = try await options.client.deleteContext(in: namespace, prefix: prefix)
        printOutput(options.json ? line(["deleted": .number(count)]) : "deleted \(count) key\(count == 1 ? "" : "s")\n")
    }
}
