import HyphaClient
import CLISupport
import JSON
import Transport

/// The settings that the operator's commands share: the node and the operator's credential.
struct OperatorOptions {
    var options = ClientOptions()
    var source = KeySource()
    var tenant = ""

    /// The flags that the operator's commands share. `includesTenant` adds `--tenant`, which applies the command to
    /// one tenant.
    static func flags<Settings>(
        _ path: WritableKeyPath<Settings, OperatorOptions>, includesTenant: Bool = true
    ) -> [Flag<Settings>] {
        let tenant = Flag<Settings>.value(
            "tenant", "NAME", path.appending(path: \.tenant), "The tenant that the command applies to",
            default: "none", variable: false, Read.text)
        return (includesTenant ? [tenant] : []) + KeySource.flags(path.appending(path: \.source))
            + ClientOptions.flags(path.appending(path: \.options))
    }

    func client() throws -> Client {
        .forUser(options.nodes, token: try source.token(), tenant: tenant.isEmpty ? nil : tenant, retryTimeout: .zero)
    }

    /// Prints a list as a table, or as lines of JSON.
    func list(_ path: Client.Path, _ columns: Columns) async throws {
        let items = try await client().items(path).items
        printOutput(options.json ? items.map(line).joined() : tableText(items, columns))
    }
}

struct TokenCreateCommand: AsyncCommand {
    var settings = OperatorOptions()
    var subject = ""
    var roles: [String] = []
    var grants: [String] = []
    var lifetimeMs: UInt64?
    var isFinal = false

    static let page = HelpPage(
        name: "token create", summary: "Create an access token.",
        detail: """
            Prints the token, which cannot be shown again. If you may read the cluster's status, it first waits until all
            live nodes have the token. Clients send it as Authorization: Bearer, and this program reads it from
            HYPHA_TOKEN. Without --role and --can, the token has the role agent. It works only while your own
            credential does, and only with the grants that both have.
            """,
        examples: [
            ("token create ada", "a token with the role agent"),
            ("token create ada --can 'write topic jobs.>' --for 30d", "a token with one grant, valid for 30 days"),
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.subject, "The subject; for an agent, its id")] }
    static var flags: [Flag<Self>] {
        [
            .list(
                "role", "ROLE,…", \.roles, "agent, reader, gateway, operator or a custom role", variable: false,
                Read.text),
            .list(
                "can", "GRANT,…", \.grants, "Additional grants, such as 'write topic jobs.>'", variable: false,
                Read.text),
            .value(
                "for", "DURATION", \.lifetimeMs, "How long the token is valid", default: "no expiry", variable: false,
                Read.duration(1_000...10 * 365 * 86_400_000)),
            .toggle("no-renewal", \.isFinal, "Do not let its holder renew the token", variable: false),
        ] + OperatorOptions.flags(\.settings)
    }

    func execute() async throws {
        let client = try settings.client()
        let roles = self.roles.isEmpty && grants.isEmpty ? ["agent"] : self.roles
        let body = JSONValue.members([
            "subject": .string(subject), "roles": .texts(roles), "grants": .texts(grants), "renewable": .bool(!isFinal),
            "expires_at": lifetimeMs.map { .number("\(WallClock.milliseconds() + $0)") },
        ])
        let members: String
        do {
            members = try await client.request(.get, "/api/cluster")["reachable"]?.plain ?? "1"
        } catch let error as APIError where error.status == 403 {
            members = "1"
        }
        let made = try await client.request(.post, "/api/access/tokens?ack=mem:\(members)", body: body)
        printOutput(settings.options.json ? line(made) : "\(made["token"]?.plain ?? "")\n")
        guard let withheld = made["withheld_grants"]?.elements else { return }
        printError(
            "warning: these grants are not fully in effect, because your own credential lacks them: "
                + printable(withheld.map(\.plain).joined(separator: ", ")))
    }
}

struct TokenListCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "token list", summary: "List the tokens with their parents, roles and grants.",
        examples: [("token list --data ~/hypha", "authenticate with the key in a local node's data directory")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        let items = try await settings.client().items("/api/access/tokens").items
        printOutput(settings.options.json ? items.map(line).joined() : ListedToken.table(items.map(ListedToken.init)))
    }
}

struct TokenRenewCommand: AsyncCommand {
    var options = ClientOptions()

    static let page = HelpPage(
        name: "token renew", summary: "Renew your own token before it expires.",
        detail:
            "From now on, the token is valid for as long as it was at its creation. Its text and grants stay the same.",
        examples: [("token renew", "renew the token of HYPHA_TOKEN or of `hypha login`")])
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        let token = try await Client.forUser(options.nodes, retryTimeout: .zero).request(
            .post, "/api/access/me/renew", body: [:])
        let expiry = ListedToken(token).expiry.map { "is valid until \($0.plain)" } ?? "does not expire"
        printOutput(options.json ? line(token) : "the token \(token["id"]?.plain ?? "") \(expiry)\n")
    }
}

struct TokenRevokeCommand: AsyncCommand {
    var settings = OperatorOptions()
    var id = ""

    static let page = HelpPage(
        name: "token revoke", summary: "Revoke a token and its descendants, and end their connections at every node.",
        examples: [
            ("token revoke 3f9a01c2d4e5", "the id is shown by `hypha token list`, and follows hyt_ in the token")
        ])
    static var operands: [Operand<Self>] { [Operand("ID", \.id, "The token's id")] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        let client = try settings.client()
        // List first, because the caller's own token may end. A failure here must not prevent the revocation.
        let tokens = (try? await client.items("/api/access/tokens").items.map(ListedToken.init)) ?? []
        try await client.request(.delete, "/api/access/tokens/\(id)")
        let count = ListedToken.descendants(of: id, among: tokens).count { !$0.isRevoked }
        let descendants = count == 0 ? "" : " and \(count) \(count == 1 ? "descendant" : "descendants")"
        settings.options.confirm("revoked the token \(id)\(descendants)")
    }
}

struct RoleSetCommand: AsyncCommand {
    var settings = OperatorOptions()
    var name = ""
    var grants: [String] = []
    var requests: Int?

    static let page = HelpPage(
        name: "role set", summary: "Create a role or replace its grants.",
        detail: """
            A grant is [not] VERB KIND PATTERN. Verbs: read, write, define, start, work, act, relay, use, manage.
            Kinds: scope, topic, context, chat, task, group, memory, agent, model, cluster. A grant with `not` overrides
            all others, and {me} stands for the caller's name.
            """,
        examples: [
            ("role set auditor --can 'read topic >,not read topic pay.>'", "read all topics except those under pay")
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The role's name")] }
    static var flags: [Flag<Self>] {
        [
            .list("can", "GRANT,…", \.grants, "The role's grants", variable: false, Read.text),
            .value(
                "requests", "COUNT", \.requests, "The rate limit, in requests per minute and node", variable: false,
                Read.integer(1...1_000_000_000)),
        ] + OperatorOptions.flags(\.settings)
    }

    func execute() async throws {
        let body = JSONValue.members(["grants": .texts(grants), "limits": requests.map { ["requests": .number($0)] }])
        let role = try await settings.client().request(.put, "/api/access/roles/\(name)", body: body)
        printOutput(settings.options.json ? line(role) : "\(name) may \(grants.joined(separator: ", "))\n")
    }
}

struct RoleListCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "role list", summary: "List the roles and their grants.", examples: [("role list", "list all roles")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        for role in try await settings.client().items("/api/access/roles").items {
            let grants = (role["grants"]?.elements ?? []).map { "  \($0.plain)\n" }.joined()
            printOutput(settings.options.json ? line(role) : "\(role["name"]?.plain ?? "")\n\(grants)")
        }
    }
}

struct RoleRemoveCommand: AsyncCommand {
    var settings = OperatorOptions()
    var name = ""

    static let page = HelpPage(
        name: "role remove", summary: "Remove a role. Tokens with that role lose its grants.",
        examples: [("role remove auditor", "remove the role auditor")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The role's name")] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/access/roles/\(name)")
        settings.options.confirm("removed the role \(name)")
    }
}

/// `hypha can`: a dry run of a permission check.
struct CanCommand: AsyncCommand {
    var settings = OperatorOptions()
    var name = ""
    var grant = ""

    static let page = HelpPage(
        name: "can", summary: "Check whether a subject has a grant.",
        detail: "The exit code is 0 if it has the grant, and 1 otherwise.",
        examples: [("can ada 'write topic jobs.build'", "considers all of ada's tokens")])
    static var operands: [Operand<Self>] {
        [Operand("NAME", \.name, "The subject of a token"), Operand("GRANT", \.grant, "VERB KIND PATTERN")]
    }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        let path = Client.Path("/api/access/check").query(["subject": name, "grant": grant])
        let response = try await settings.client().request(.get, path)
        let isAllowed = response["allowed"]?.plain == "true"
        printOutput(
            settings.options.json ? line(response) : isAllowed ? "yes\n" : "no: \(name) lacks the grant `\(grant)`\n")
        guard isAllowed else { throw ExitCode.failure }
    }
}
