import CLISupport
import JSON
import PartFormats

/// The settings in the first lines of a program: `# hypha: capabilities=writing,summaries max=2 timeout=60s`.
struct SettingsComment: JSONRecord {
    enum Mode: String, CaseIterable, Sendable { case once, serve, python }

    var capabilities: String?
    var description: String?
    var maximum: Int?, clusterMaximum: Int?
    var timeoutMs: UInt64?
    var mode: Mode?
    var roles: String?, grants: String?
    var scopes: String?, chats: String?

    static let fields: [JSONField<Self>] = [
        .field("capabilities", \.capabilities, .optional(.text(bytes: 1...Int.max))),
        .field("description", \.description, .optional(.text)),
        .field("max", \.maximum, .optional(.word(read: { try Read.integer(1...1_000)($0) }, write: { "\($0)" }))),
        .field(
            "cluster_max", \.clusterMaximum,
            .optional(.word(read: { try Read.integer(1...100_000)($0) }, write: { "\($0)" }))),
        .field(
            "timeout", \.timeoutMs,
            .optional(.word(read: { try Read.duration(1...86_400_000)($0) }, write: { durationText($0) }))),
        .field("mode", \.mode, .optional(.choice)),
        .field("role", \.roles, .optional(.text(bytes: 1...Int.max))),
        .field("can", \.grants, .optional(.text(bytes: 1...Int.max))),
        .field("scopes", \.scopes, .optional(.text(bytes: 1...Int.max))),
        .field("chats", \.chats, .optional(.text(bytes: 1...Int.max))),
    ]

    private static let commentMarks = "#/-*;%<>!"

    var permissions: AgentPermissions {
        func list(_ text: String?) -> Set<String> {
            Set((text ?? "").split(separator: ",").map { trimmed($0) }.filter { !$0.isEmpty })
        }
        return AgentPermissions(roles: list(roles), grants: list(grants))
            .union(.swarm(scopes: list(scopes), chats: list(chats)))
    }

    init() {}

    init(program text: [UInt8]) throws(Problem) {
        let lines = text.prefix(8_192).split(separator: UInt8(ascii: "\n")).prefix(20)
        do throws(NodeError) {
            var settings: [(key: String, value: JSONValue)] = []
            for line in lines { settings += try Self.settings(in: String(decoding: line, as: UTF8.self)) }
            // Several lines may have grants.
            let grants = settings.filter { $0.key == "can" }.map(\.value.plain)
            settings.removeAll { $0.key == "can" }
            if !grants.isEmpty { settings.append(("can", .string(grants.joined(separator: ",")))) }
            try self.init(json: .object(settings))
        } catch {
            throw Problem("hypha: \(error.problem)")
        }
    }

    private static func settings(in line: String) throws(NodeError) -> [(key: String, value: JSONValue)] {
        func isPunctuation(_ text: Substring) -> Bool {
            text.allSatisfy { commentMarks.contains($0) || " \t'\"".contains($0) }
        }
        guard let mark = line.firstRange(of: "hypha:"), isPunctuation(line[..<mark.lowerBound]) else { return [] }
        var rest = line[mark.upperBound...]
        var found: [(key: String, value: JSONValue)] = []
        // A description runs to the end of the line.
        if let about = rest.firstRange(of: "description=") {
            found.append(("description", .string(trimmed(rest[about.upperBound...]))))
            rest = rest[..<about.lowerBound]
        }
        // Grants contain spaces, so they run to the next setting or the end of the comment.
        var words = rest.split(whereSeparator: { " \t\r".contains($0) })
        while let first = words.firstIndex(where: { $0.hasPrefix("can=") }) {
            let end = words[(first + 1)...].firstIndex { $0.contains("=") || $0 == "-->" || $0 == "*/" } ?? words.count
            found.append(("can", .string(String(words[first..<end].joined(separator: " ").dropFirst("can=".count)))))
            words.removeSubrange(first..<end)
        }
        var strayWord: Substring?
        // Words of punctuation end a comment, such as `-->`.
        for word in words where !isPunctuation(word) {
            let parts = word.split(separator: "=", maxSplits: 1)
            if parts.count == 2 {
                found.append((String(parts[0]), .string(String(parts[1]))))
            } else {
                strayWord = strayWord ?? word
            }
        }
        // Outside a comment, a line without any setting is code, such as `hypha: Hypha`.
        let isComment = line[..<mark.lowerBound].contains { commentMarks.contains($0) }
        if let strayWord, isComment || !found.isEmpty {
            throw .invalid(
                field: "\(strayWord)", "expected KEY=VALUE; the keys are \(fieldNames.joined(separator: ", "))")
        }
        return found
    }
}

extension JSONType {
    /// A string that is read like the value of a flag.
    fileprivate static func word(
        read: @escaping @Sendable (String) throws -> Value, write: @escaping @Sendable (Value) -> String
    ) -> Self {
        JSONType<String>.text.converting(
            read: { text in
                do { return try read(text) } catch let error as BadValue {
                    throw NodeError.expected(error.expected, found: .string(text))
                }
            }, write: write)
    }
}

/// `NAME.a2a.json`: the card that a remote agent publishes, to which `max` and `headers` may be added.
struct AgentCardFile: JSONRecord {
    struct Interface: JSONRecord {
        var url = "", binding = "JSONRPC", version = "", tenant = ""

        static let fields: [JSONField<Self>] = [
            .field("url", \.url, .text), .field("protocolBinding", \.binding, .text),
            .field("transport", \.binding, .text),
            .field("protocolVersion", \.version, .text), .field("tenant", \.tenant, .text),
        ]
    }

    struct Skill: JSONRecord {
        var id = ""
        static let fields: [JSONField<Self>] = [.required("id", \.id, .text)]
    }

    /// The main and the additional interfaces of version 0.3, and the interfaces of version 1.0.
    private var main = Interface(), additional: [Interface] = [], interfaces: [Interface] = []
    private(set) var endpoint = RemoteAgent.Endpoint(url: "")
    var skills: [Skill] = []
    var description = ""
    var maximum = 4
    var clusterMaximum: Int?

    static let fields: [JSONField<Self>] = [
        .field("url", \.main.url, .text), .field("preferredTransport", \.main.binding, .text),
        .field("protocolVersion", \.main.version, .text),
        .field("additionalInterfaces", \.additional, .list(of: partOfCard())),
        .field("headers", \.endpoint.headers, MCPServer.texts),
        .field("supportedInterfaces", \.interfaces, .list(of: partOfCard())),
        .field("skills", \.skills, .list(of: partOfCard())),
        .field("description", \.description, .text),
        .field("max", \.maximum, .integer(1...1_000)),
        .ifSet("cluster_max", \.clusterMaximum, .integer(1...100_000)),
    ]

    /// The other fields of an `AgentCard` (A2A 0.3 and 1.0). They describe the agent and are not settings, so a card can
    /// be saved unchanged.
    private static let descriptiveFields: Set = [
        "name", "version", "provider", "iconUrl", "documentationUrl", "capabilities", "defaultInputModes",
        "defaultOutputModes", "security",
        "securitySchemes", "securityRequirements", "signatures", "supportsAuthenticatedExtendedCard",
    ]

    private static func partOfCard<Part: JSONRecord>() -> JSONType<Part> {
        JSONType<JSONValue>.object.converting(read: { try Part(json: $0, .ignoringUnknownFields) }, write: { $0.json })
    }

    static func normalized(_ json: JSONValue) -> JSONValue {
        guard case .object(let given) = json else { return json }
        return .object(given.filter { !descriptiveFields.contains($0.key) })
    }

    mutating func validate() throws(NodeError) {
        let all = (interfaces + [main] + additional).filter { !$0.url.isEmpty }
        guard let chosen = all.first(where: { $0.binding.uppercased() == "JSONRPC" }) else {
            throw .invalid(
                field: "url",
                "required, the agent's JSON-RPC endpoint as in its published card\(all.isEmpty ? "" : "; \(all[0].binding) is not supported")"
            )
        }
        let version = chosen.version.isEmpty ? main.version : chosen.version
        (endpoint.url, endpoint.tenant) = (chosen.url, chosen.tenant.isEmpty ? nil : chosen.tenant)
        endpoint.version = version.isEmpty ? nil : version.hasPrefix("0") ? .legacy : .current
    }
}
