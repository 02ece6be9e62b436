import CLISupport
import HyphaClient
import JSON

struct AgentListCommand: AsyncCommand {
    var options = ClientOptions()
    var status: String?
    var limit = 100

    static let page = HelpPage(
        name: "agent list", summary: "List the registered agents, present or not.",
        examples: [("agent list", "all agents"), ("agent list --status busy", "those that are working")])
    static var flags: [Flag<Self>] { [statusFlag(\.status), limitFlag(\.limit)] + ClientOptions.flags(\.options) }

    func execute() async throws { try await options.listAgents(["status": status], limit: limit) }
}

struct AgentFindCommand: AsyncCommand {
    var options = ClientOptions()
    var capability: String?
    var resource: String?
    var status: String?
    var findsAbsent = false, findsAll = false
    var limit = 100

    static let page = HelpPage(
        name: "agent find", summary: "Find the present agents that have a capability or a resource.",
        detail: """
            An agent is present while it is connected, and for 10 seconds afterwards. One that uses no connection is present
            for five minutes after it has registered.
            """,
        examples: [
            ("agent find --capability translation", "who can translate now?"),
            ("agent find --resource gpu --absent", "the agents with a GPU that have gone"),
        ])
    static var flags: [Flag<Self>] {
        [
            filterFlag("capability", "NAME", \.capability, "Only agents with this capability"),
            filterFlag("resource", "NAME", \.resource, "Only agents with this resource"),
            statusFlag(\.status), .toggle("absent", \.findsAbsent, "Find absent agents instead", variable: false),
            .toggle("all", \.findsAll, "Find present and absent agents", variable: false), limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        try Self.checkOne(of: ["--absent": findsAbsent, "--all": findsAll])
    }

    func execute() async throws {
        let isPresent = findsAll ? nil : "\(!findsAbsent)"
        try await options.listAgents(
            ["capability": capability, "resource": resource, "status": status, "alive": isPresent], limit: limit)
    }
}

struct AgentShowCommand: AsyncCommand {
    var options = ClientOptions()
    var name = ""

    static let page = HelpPage(
        name: "agent show", summary: "Show an agent's manifest.", examples: [("agent show ada", "what can ada do?")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The agent")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws { try await options.show("/api/agents/\(name)") }
}

struct AgentRegisterCommand: AsyncCommand {
    var options = ClientOptions()
    var name = ""
    var capabilities: [String] = []
    var changes: [ManifestChange] = []
    var replaces = false

    static let page = HelpPage(
        name: "agent register", summary: "Register an agent, or change fields of its manifest.",
        detail: """
            Fields that you do not name stay as they are. The fields are status, description, agent_type, price and
            cluster_concurrency, the lists capabilities, available_resources, current_activities and room_participation,
            and your own under public_profile. and metadata. A list is written with commas, and an empty value removes
            any field but status.
            """,
        examples: [
            ("agent register ada --capability search,sql", "register ada with two capabilities"),
            ("agent register ada --set status=away --set public_profile.name=Ada", "change two fields"),
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The agent")] }
    static var flags: [Flag<Self>] {
        [
            .list("capability", "NAME", \.capabilities, "Replace its capabilities", variable: false, Read.text),
            .list(
                "set", "FIELD=VALUE", \.changes, "Change a field of the manifest", variable: false, splits: false,
                ManifestChange.init),
            .toggle("replace", \.replaces, "Remove the fields that you do not name", variable: false),
        ] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        let setsCapabilities = changes.contains { $0.field == "capabilities" }
        try Self.checkOne(of: ["--capability": !capabilities.isEmpty, "--set capabilities": setsCapabilities])
    }

    func execute() async throws {
        let skills: JSONValue = capabilities.isEmpty ? [:] : ["capabilities": .texts(capabilities)]
        let fields = changes.reduce(skills) { $1.added(to: $0) }
        if replaces { return options.show(try await options.client.request(.put, "/api/agents/\(name)", body: fields)) }
        options.show(try await options.client.register(name, merging: fields))
    }
}

struct AgentRetireCommand: AsyncCommand {
    var options = ClientOptions()
    var name = ""

    static let page = HelpPage(
        name: "agent retire", summary: "Remove an agent, which also leaves its chats.",
        examples: [("agent retire ada", "remove ada")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The agent")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.client.request(.delete, "/api/agents/\(name)")
        options.confirm("\(name) is retired")
    }
}

struct AgentWatchCommand: AsyncCommand {
    var options = ClientOptions()

    static let page = HelpPage(
        name: "agent watch", summary: "Print a line when an agent registers, changes its status or retires.",
        examples: [("agent watch", "watch all agents, until Ctrl-C")])
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        let events = try await options.streamingClient.subscribe(to: [
            .topic("AgentLifecycle"), .topic("AgentStatusUpdates"),
        ])
        printError("watching all agents")
        try await options.print(events, as: Self.text)
    }

    private static func text(of event: JSONValue) -> String {
        let change =
            switch event["type"]?.plain ?? "" {
            case "AgentIntroduced": "introduced"
            case "AgentRetired": "retired"
            case "AgentStatusUpdated": "status \(cell(event["data"]?["new_status"]))"
            case let other: other
            }
        return printable("\(cell(event["timestamp"]))  \(padded(cell(event["data"]?["agent_id"]), 12))  \(change)")
    }
}

private func statusFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    filterFlag("status", "STATUS", path, "Only agents with this status")
}

extension ClientOptions {
    fileprivate func listAgents(_ filter: KeyValuePairs<String, String?>, limit: Int) async throws {
        func withCapabilityNames(_ manifest: JSONValue) -> JSONValue {
            let names = (manifest["capabilities"]?.elements ?? []).map { $0["name"] ?? $0 }
            return manifest.overwritten(by: ["capabilities": .array(names)])
        }
        try await list(
            Client.Path("/api/agents").query(filter), "agent", limit: limit, row: withCapabilityNames,
            [
                "AGENT": "agent_id", "CONNECTED": "online_status", "STATUS": "status", "CAPABILITIES": "capabilities",
                "ACTIVITIES": "current_activities",
            ])
    }
}
