import HyphaClient
import CLISupport
import JSON
import Transport

/// The settings that the operator's commands share: the node and the operator's credential.
struct Administration {
    var access = Access()
    var source = KeySource()
    var tenant = ""

    /// `ofTenants` adds the flag `--tenant`, which selects one tenant's tokens and roles.
    static func flags<Settings>(
        _ path: WritableKeyPath<Settings, Administration>, ofTenants: Bool = true
    ) -> [Flag<Settings>] {
        let tenant = Flag<Settings>.value(
            "tenant", "NAME", path.appending(path: \.tenant), "The tenant whose tokens and roles it is about",
            default: "none", variable: false, Read.text)
        return (ofTenants ? [tenant] : []) + KeySource.flags(path.appending(path: \.source))
            + Access.flags(path.appending(path: \.access))
    }

    func client() throws -> Client {
        .forUser([access.node], token: try source.token(), tenant: tenant.isEmpty ? nil : tenant, retryTimeout: .zero)
    }

    /// Prints a list as a table, or as lines of JSON.
    func list(_ path: Client.Path, _ columns: Columns) async throws {
        let things = try await client().items(path).items
        say(access.json ? things.map(line).joined() : tableText(things, columns))
    }
}

struct TokenCreateCommand: AsyncCommand {
    var settings = Administration()
    var subject = ""
    var roles: [String] = []
    var grants: [String] = []
    var lifetimeMs: UInt64?

    static let page = HelpPage(
        name: "token create", summary: "Make a token, with which somebody proves who they are.",
        detail: """
            Prints the token once; nobody can show it again. Clients send it as Authorization: Bearer, or in the variable
            HYPHA_TOKEN of this program. Without --role and --can the role is agent. Waits until all nodes that are alive know the
            token.
            """,
        examples: [
            ("token create ada", "ada may do what agents do"),
            ("token create ada --can 'write topic jobs.>' --for 30d", "only this, for a month"),
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.subject, "For whom it is; agents use their id")] }
    static var flags: [Flag<Self>] {
        [
            .list(
                "role", "ROLE,…", \.roles, "agent, reader, gateway, operator, or your own", variable: false, Read.text),
            .list("can", "GRANT,…", \.grants, "More that it may do: 'write topic jobs.>'", variable: false, Read.text),
            .value(
                "for", "DURATION", \.lifetimeMs, "When it ends", default: "never", variable: false,
                Read.duration(1_000...10 * 365 * 86_400_000)),
        ] + Administration.flags(\.settings)
    }

    func execute() async throws {
        let client = try settings.client()
        let roles = self.roles.isEmpty && grants.isEmpty ? ["agent"] : self.roles
        let body = JSONValue.members([
            "subject": .string(subject), "roles": .texts(roles), "grants": .texts(grants),
            "expires_at": lifetimeMs.map { .number("\(WallClock.milliseconds() + $0)") },
        ])
        let members = try await client.request(.get, "/api/cluster")["reachable"]?.plain ?? "1"
        let made = try await client.request(.post, "/api/access/tokens?ack=mem:\(members)", body: body)
        say(settings.access.json ? line(made) : "\(made["token"]?.plain ?? "")\n")
    }
}

struct TokenListCommand: AsyncCommand {
    var settings = Administration()

    static let page = HelpPage(
        name: "token list", summary: "List the tokens, and what they may do.",
        examples: [("token list --data ~/hypha", "beside the data directory of a node")])
    static var flags: [Flag<Self>] { Administration.flags(\.settings) }

    func execute() async throws {
        try await settings.list(
            "/api/access/tokens",
            [
                "ID": "id", "NAME": "subject", "ROLES": "roles", "GRANTS": "grants", "EXPIRES": "expires_at",
                "REVOKED": "revoked_at",
            ])
    }
}

struct TokenRevokeCommand: AsyncCommand {
    var settings = Administration()
    var id = ""

    static let page = HelpPage(
        name: "token revoke", summary: "End a token: its streams and waiting requests end at every node.",
        examples: [("token revoke 3f9a01c2d4e5", "its id is in `hypha token list`, and behind hyt_ in the token")])
    static var operands: [Operand<Self>] { [Operand("ID", \.id, "The token's id")] }
    static var flags: [Flag<Self>] { Administration.flags(\.settings) }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/access/tokens/\(id)")
        say("nobody accepts \(id) any more\n")
    }
}

struct RoleSetCommand: AsyncCommand {
    var settings = Administration()
    var name = ""
    var grants: [String] = []
    var requests: Int?

    static let page = HelpPage(
        name: "role set", summary: "Say what a role may do.",
        detail: """
            A grant is [not] VERB KIND PATTERN. Verbs: read, write, act, manage. Kinds: scope, topic, context, chat, task, group,
            memory, agent, cluster. `not` is stronger than all others, and {me} is the caller's own name.
            """,
        examples: [
            ("role set auditor --can 'read topic >,not read topic pay.>'", "sees all topics but those below pay")
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The role's name")] }
    static var flags: [Flag<Self>] {
        [
            .list("can", "GRANT,…", \.grants, "What it may do", variable: false, Read.text),
            .value(
                "requests", "COUNT", \.requests, "The most requests in a minute, at each node", variable: false,
                Read.integer(1...1_000_000_000)),
        ] + Administration.flags(\.settings)
    }

    func execute() async throws {
        let body = JSONValue.members(["grants": .texts(grants), "limits": requests.map { ["requests": .number($0)] }])
        let role = try await settings.client().request(.put, "/api/access/roles/\(name)", body: body)
        say(settings.access.json ? line(role) : "\(name) may \(grants.joined(separator: ", "))\n")
    }
}

struct RoleListCommand: AsyncCommand {
    var settings = Administration()

    static let page = HelpPage(
        name: "role list", summary: "List the roles, and what they may do.", examples: [("role list", "all of them")])
    static var flags: [Flag<Self>] { Administration.flags(\.settings) }

    func execute() async throws {
        for role in try await settings.client().items("/api/access/roles").items {
            let grants = (role["grants"]?.elements ?? []).map { "  \($0.plain)\n" }.joined()
            say(settings.access.json ? line(role) : "\(role["name"]?.plain ?? "")\n\(grants)")
        }
    }
}

struct RoleRemoveCommand: AsyncCommand {
    var settings = Administration()
    var name = ""

    static let page = HelpPage(
        name: "role remove", summary: "Remove a role: who has it loses what it gave.",
        examples: [("role remove auditor", "")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The role's name")] }
    static var flags: [Flag<Self>] { Administration.flags(\.settings) }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/access/roles/\(name)")
        say("\(name) is removed\n")
    }
}

/// `hypha can`: a dry run of a permission check.
struct CanCommand: AsyncCommand {
    var settings = Administration()
    var name = ""
    var grant = ""

    static let page = HelpPage(
        name: "can", summary: "Say whether somebody may do something.",
        detail: "Ends with 0 for yes and with 1 for no.",
        examples: [("can ada 'write topic jobs.build'", "asks for all tokens of ada")])
    static var operands: [Operand<Self>] {
        [Operand("NAME", \.name, "Somebody with a token"), Operand("GRANT", \.grant, "VERB KIND PATTERN")]
    }
    static var flags: [Flag<Self>] { Administration.flags(\.settings) }

    func execute() async throws {
        let path = Client.Path("/api/access/check").query(["subject": name, "grant": grant])
        let response = try await settings.client().request(.get, path)
        let isAllowed = response["allowed"]?.plain == "true"
        say(settings.access.json ? line(response) : isAllowed ? "yes\n" : "no: \(name) lacks the grant `\(grant)`\n")
        guard isAllowed else { throw ExitCode.failure }
    }
}
