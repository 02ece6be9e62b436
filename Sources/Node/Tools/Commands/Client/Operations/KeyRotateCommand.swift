import HyphaClient
import CLISupport
import Glibc
import JSON
import Transport

struct KeyRotateCommand: AsyncCommand {
    var settings = OperatorOptions()
    var evicted: String?
    var revokes = false
    var kept: [String] = []
    var isDryRun = false
    var isConfirmed = false
    var isForced = false

    static let page = HelpPage(
        name: "key rotate", summary: "Rotate the cluster key without a restart.",
        detail: """
            The old key stays valid for --forget-after, and until every member has the new one, so that offline
            members can rejoin. Clients keep their tokens and the certificate authority.

            With --revoke or --evict, the old keys are dropped immediately, the authority and the data key are
            replaced, and all tokens end except those of --keep. The command lists the tokens first, and in a terminal
            asks whether to continue. Members that are offline must be given the new key manually (HYPHA_KEY).
            """,
        examples: [
            ("key rotate --data ~/hypha", "rotate the key"),
            ("key rotate --data ~/hypha --evict node-3 --dry-run", "list the tokens that an eviction would end"),
            ("key rotate --data ~/hypha --evict node-3 --keep 3f9a01c2d4e5", "evict node-3, and keep one token"),
        ])
    static var flags: [Flag<Self>] {
        [
            .value(
                "evict", "NODE", \.evicted, "Evict this member by withholding the new key", variable: false, Read.text),
            .toggle("revoke", \.revokes, "Revoke the old keys, tokens and authority, after a leak", variable: false),
            .list("keep", "ID,…", \.kept, "Keep these tokens, without their descendants", variable: false, Read.text),
            .toggle("dry-run", \.isDryRun, "Only list the tokens that would end", variable: false),
            .toggle("yes", \.isConfirmed, "Do not ask for confirmation", variable: false),
            .toggle("force", \.isForced, "Evict or revoke without a majority", variable: false),
        ]
            + OperatorOptions.flags(\.settings, includesTenant: false)
    }

    private var isRevocation: Bool { revokes || evicted != nil }

    private var path: Client.Path { withOptions("/api/cluster/keys") }

    private func withOptions(_ path: Client.Path) -> Client.Path {
        path.query(["evict": evicted, "revoke": revokes ? "true" : nil, "force": isForced ? "true" : nil])
    }

    func check() throws(UsageError) {
        guard !isRevocation, isDryRun || !kept.isEmpty else { return }
        throw Self.usageError("--keep and --dry-run need --revoke or --evict; a routine rotation keeps all tokens")
    }

    func execute() async throws {
        let client = try settings.client()
        guard !isRevocation else { return try await revoke(client) }
        let response = try await client.request(.post, path)
        warnOfSigning(by: (try? await client.items("/api/cluster/keys").items) ?? [])
        printOutput(
            settings.options.json ? line(response) : "the cluster's new key is \(response["id"]?.plain ?? "")\n")
    }

    /// The revocation may end the credential of `client`, so later requests use the new key.
    private func revoke(_ client: Client) async throws {
        let preview = try await preview(client)
        guard !isDryRun else { return printOutput(settings.options.json ? line(preview) : Self.text(of: preview)) }
        writeAll(Array(Self.text(of: preview).utf8), to: settings.options.json ? STDERR_FILENO : STDOUT_FILENO)
        guard isConfirmed || Keyboard.confirms("Continue?") else { throw Problem("nothing was changed") }

        let response = try await client.request(.post, path, body: ["keep": .texts(kept)])
        guard !settings.options.json else { return printOutput(line(response)) }
        let (key, fingerprint) = (response["key"]?.plain ?? "", response["fingerprint"]?.plain ?? "")
        printOutput(
            """
            the cluster's new key is \(printable(response["id"]?.plain ?? ""))
            log in again on a node's machine: hypha login URL --data DIR
            replace each ended token that is still needed: hypha token create NAME
            remote clients must log in again: hypha login URL --fingerprint \(printable(fingerprint))
            restart the runners, and put the stopped workflows and schedules again
            members that were offline need this key: \(printable(key))

            """)
        // The revocation has succeeded even if this check fails.
        guard let names = try? await members(without: key, fingerprint), !names.isEmpty
        else { return }
        printError(
            "warning: the new key is not confirmed by \(printable(names.prefix(10).joined(separator: ", "))); restart "
                + "each member that stays unreachable in `hypha members` with that key, because it still accepts the "
                + "old key and tokens")
    }

    private func preview(_ client: Client) async throws -> JSONValue {
        try await client.request(.post, withOptions("/api/cluster/revocation-preview"), body: ["keep": .texts(kept)])
    }

    private static func text(of preview: JSONValue) -> String {
        func section(_ field: String, _ title: String, else none: String) -> String {
            let tokens = preview[field]?.elements ?? []
            guard !tokens.isEmpty else { return none }
            var table = Table(["ID", "NAME", "TENANT", "ROLES", "CREATED", "PARENT"])
            for token in tokens {
                let listed = ListedToken(token)
                let details = ["subject", "tenant", "roles", "created_at"].map { cell(token[$0]) }
                table.add([listed.qualified(listed.id)] + details + [listed.parentText])
            }
            return "\(title)\n\(table.text)\n"
        }
        let ending = preview["truncated"] == .bool(true) ? "These tokens end, among others:" : "These tokens end:"
        return section("kept", "These tokens are kept:", else: "")
            + section("ending", ending, else: "This node knows no valid token that ends.\n")
                + """
                The operator's token ends too, as do expired tokens and those that this node does not know yet.
                The schedules and running executions of all ended tokens stop.

                """
    }

    /// The members that have not linked with the new key within five seconds. They may have been offline, or have revoked
    /// the old key themselves at the same time.
    private func members(without key: String, _ fingerprint: String) async throws -> [String] {
        guard let node = settings.options.nodes.first else { return [] }
        let authority = node.isSecure ? try await ClusterAuthority.Download(from: node).certificate(fingerprint) : nil
        var client = Client(nodes: [node], token: try OperatorToken.make(from: key), trust: .only(authority ?? ""))
        client.retryTimeout = .zero
        return try await client.members(lackingAllOf: { Array($0.prefix(1)) })
    }
}
