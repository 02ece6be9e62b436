import HyphaClient
import CLISupport
import JSON

struct AgentsCommand: AsyncCommand {
    var options = ClientOptions()
    var agent = ""
    var status: String?
    var capability: String?
    var limit = 100
    var registers = false, retires = false
    var changes: [ManifestChange] = []

    static let page = HelpPage(
        name: "agents", summary: "List agents, or show, register, change or retire one.",
        detail: """
            The fields of a manifest are status, description, agent_type and price, the lists capabilities,
            available_resources, current_activities and room_participation, and your own under public_profile. and
            metadata. A list is written with commas, and an empty value removes any field but status.
            """,
        examples: [
            ("agents --capability translation", "list the agents that can translate"),
            ("agents ada", "show ada's manifest"),
            ("agents ada --register --set capabilities=search,sql", "register ada"),
            ("agents ada --set status=away --set public_profile.name=Ada", "change two fields"),
        ])
    static var operands: [Operand<Self>] { [Operand("AGENT", \.agent, "The agent with this id", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("status", "STATUS", \.status, "Only agents with this status", variable: false, Read.text),
            .value("capability", "NAME", \.capability, "Only agents with this capability", variable: false, Read.text),
            limitFlag(\.limit),
            .toggle("register", \.registers, "Register the agent, unless it exists", variable: false),
            .list(
                "set", "FIELD=VALUE", \.changes, "Change a field of the manifest", variable: false, splits: false,
                ManifestChange.init),
            .toggle("retire", \.retires, "Remove the agent, which also leaves its chats", variable: false),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        if !agent.isEmpty { return try await changeOrShow() }
        let path = Client.Path("/api/agents").query(["status": status, "capability": capability])
        try await options.list(
            path, "agent", limit: limit, row: Self.withCapabilityNames,
            [
                "AGENT": "agent_id", "CONNECTED": "online_status", "STATUS": "status", "CAPABILITIES": "capabilities",
                "ACTIVITIES": "current_activities",
            ])
    }

    private static func withCapabilityNames(_ manifest: JSONValue) -> JSONValue {
        let names = (manifest["capabilities"]?.elements ?? []).map { $0["name"] ?? $0 }
        return manifest.overwritten(by: ["capabilities": .array(names)])
    }

    private func changeOrShow() async throws {
        let (client, path) = (options.client, "/api/agents/\(agent)" as Client.Path)
        if retires {
            try await client.request(.delete, path)
            return printOutput(options.json ? "" : "\(printable(agent)) is retired\n")
        }
        guard registers || !changes.isEmpty else { return try await options.show(path) }
        let patch = changes.reduce(JSONValue.object([])) { $1.added(to: $0) }
        do { options.show(try await client.request(.patch, path, body: patch)) } catch let error as APIError
            where error.isAbsent
        {
            guard registers else { throw Problem("there is no agent \(printable(agent)); add --register to create it") }
            options.show(try await client.request(.put, path, body: patch))
        }
    }
}

/// The value of `--set`: one field of a merge patch (RFC 7396).
struct ManifestChange {
    private static let lists = ["capabilities", "available_resources", "current_activities", "room_participation"]
    private static let texts = ["status", "description", "agent_type"]

    private let field: String
    /// The member of an object, as in `metadata.team`.
    private let key: String?
    private let value: JSONValue

    init(_ text: String) throws(BadValue) {
        let sides = text.split(separator: "=", maxSplits: 1, omittingEmptySubsequences: false).map { String($0) }
        let path = sides[0].split(separator: ".", maxSplits: 1).map { String($0) }
        guard sides.count == 2, let field = path.first else {
            throw BadValue(expected: "FIELD=VALUE, as in status=away")
        }
        let known = Self.texts + Self.lists + ["price", "public_profile", "metadata"]
        guard known.contains(field) else {
            throw BadValue(expected: "one of the fields \(known.joined(separator: ", "))")
        }
        (self.field, key) = (field, path.dropFirst().first)
        let json = try? JSONValue(Array(sides[1].utf8))
        value =
            if sides[1].isEmpty {
                .null
            } else if Self.lists.contains(field), json?.elements == nil {
                .texts(sides[1].split(separator: ",").map(trimmed))
            } else {
                (Self.texts.contains(field) ? nil : json) ?? .string(sides[1])
            }
    }

    func added(to patch: JSONValue) -> JSONValue {
        let member = key.map { (patch[field] ?? [:]).overwritten(by: .object([($0, value)])) } ?? value
        return patch.overwritten(by: .object([(field, member)]))
    }
}
