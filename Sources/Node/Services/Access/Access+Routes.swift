import JSON
import Kit

extension Access {
    private static let tag = Tag(name: "Access", label: "access")
    private static let unknown = Operation.Answer.refusal(404, "There is none of that name.")
    private static let id = Operation.Parameter.path("id", .wanted, "The token's id, as in `hyt_ID_…`.")
    private static let name = Operation.Parameter.path("name", .text(length: 1...128), "The role's name.")
    private static let grant = "`[not] VERB KIND PATTERN`, as in `write topic jobs.>`."

    /// The form of a grant; what its words may be is said in docs/operations/access.md.
    private static let grantText = Schema.text(
        length: 1...512,
        pattern: "^(not )?(read|write|act|manage|relay) (scope|topic|context|chat|task|group|memory|agent|cluster) "
            + "(\\*|[!-)+-\\-/-=?-~]+)(\\.(\\*|[!-)+-\\-/-=?-~]+)){0,8}(\\.>)?$")
    /// A name that each entry can bear.
    private static let subject = Schema.text(length: 1...255)

    package static let routes: [Endpoint<AccessRequest>] = [
        Endpoint(
            method: .get, path: "/api/access/me", tag: tag, summary: "Who asks, and what it may do",
            answers: [
                .ok(
                    "The caller.",
                    .object([
                        .orNull("subject", .text(), "Its name; null for a caller who proves nothing."),
                        .orNull("agent", .text(), "The agent in whose name it asks."),
                        .required("grants", .array(.text()), "`everything`, or each grant."),
                    ]))
            ], make: { _, _, _ in .me }),
        Endpoint(
            method: .get, path: "/api/access/check", tag: tag, summary: "Whether somebody may do something",
            parameters: [
                .query("grant", grantText, grant, isRequired: true),
                .query("subject", .wanted, "Somebody with tokens; the caller unless told."),
            ],
            answers: [
                .ok(
                    "The answer.",
                    .object([
                        .required("allowed", .boolean()),
                        .maybe(
                            "tokens", .array(.object([.required("id", .text()), .required("allowed", .boolean())]))),
                    ])), unknown,
            ],
            make: { _, query, _ in
                guard let grant = query["grant"] else { throw BadQuery(message: "query parameter grant: required") }
                return .check(grant: grant, subject: query["subject"])
            }),
        Endpoint(
            method: .get, path: "/api/access/tokens", tag: tag, summary: "The tokens",
            about: "Also those that ended in the last week. Nobody can see their secrets.",
            answers: [.ok("The tokens.", .array(.named("Token")))], make: { _, _, _ in .tokens }),
        Endpoint(
            method: .post, path: "/api/access/tokens", tag: tag, summary: "Make a token",
            about:
                "Every node accepts it as soon as it has read of it. With `ack=mem:3`, three have when the answer comes.",
            body: Operation.Content(
                schema: .object(
                    [
                        .required("subject", subject, "For whom it is."),
                        .maybe(
                            "roles", .array(.text(length: 1...128)),
                            "`agent`, `reader`, `gateway`, `operator`, or your own; `agent` unless told."),
                        .maybe("grants", .array(grantText), "More that it may do: \(grant)"),
                        .orNull("expires_at", .time, "Never, unless told."),
                    ], isOpen: false)),
            answers: [
                .created(
                    "The token. Nobody can show it again.",
                    .object([.required("id", .text()), .required("subject", .text()), .required("token", .text())])),
                .refusal(404, "There is no such role."), .refusal(409, "`expires_at` has passed."),
            ], make: { _, _, _ in .createToken(nil) }),
        Endpoint(
            method: .delete, path: "/api/access/tokens/{id}", tag: tag, summary: "Revoke a token",
            about: "Its streams and waiting requests end at every node that has read of it.", parameters: [id],
            answers: [.noContent("Nobody accepts it any more."), unknown],
            make: { path, _, _ in .revokeToken(path["id"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/access/roles", tag: tag, summary: "The roles",
            answers: [.ok("Those that are built in, and your own.", .array(.named("Role")))],
            make: { _, _, _ in .roles }),
        Endpoint(
            method: .put, path: "/api/access/roles/{name}", tag: tag, summary: "Say what a role may do",
            parameters: [name],
            body: Operation.Content(
                schema: .object(
                    [
                        .required(
                            "grants", .array(grantText), grant + " `{me}` is the caller's own name."),
                        .maybe("limits", limits, "For each caller, at each node."),
                    ], isOpen: false)),
            answers: [
                .ok("The role.", .named("Role")), .created("A new role.", .named("Role")),
                .refusal(409, "The role is built in."),
            ], make: { path, _, _ in .setRole(path["name"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/access/roles/{name}", tag: tag, summary: "Remove a role",
            about: "Tokens with that role lose what it gave them.", parameters: [name],
            answers: [.noContent("It is gone."), unknown], make: { path, _, _ in .removeRole(path["name"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/access/tenants", tag: tag, summary: "The tenants",
            answers: [.ok("Their names.", .array(.object([.required("name", .text())])))],
            make: { _, _, _ in .tenants }),
        Endpoint(
            method: .put, path: "/api/access/tenants/{name}", tag: tag, summary: "Create a tenant",
            about: "It shares the nodes and nothing else: its events, agents and documents are unknown to all others.",
            parameters: [tenant],
            answers: [
                .ok("It is there already.", .object([.required("name", .text())])),
                .created("Every node will serve it in a moment.", .object([.required("name", .text())])),
                .refusal(409, "The cluster has no key."),
            ], make: { path, _, _ in .createTenant(try tenantName(path["name"] ?? "")) }),
        Endpoint(
            method: .delete, path: "/api/access/tenants/{name}", tag: tag, summary: "Remove a tenant",
            about:
                "Its tokens end. Its files stay on the nodes' disks, and a new tenant of the same name starts empty.",
            parameters: [tenant],
            answers: [.noContent("No node serves it any more."), unknown],
            make: { path, _, _ in .removeTenant(try tenantName(path["name"] ?? "")) }),
    ]

    private static let tenant = Operation.Parameter.path(
        "name", .text(length: 1...32, pattern: "^[a-z0-9-]+$"), "The tenant's name.")

    private static func tenantName(_ name: String) throws(BadQuery) -> String {
        guard isTenantName(name) else {
            throw BadQuery(message: "name: a tenant's name has 1 to 32 lower-case letters, digits and hyphens")
        }
        return name
    }

    /// Names of tenants are parts of tokens, paths and keys.
    package static func isTenantName(_ name: String) -> Bool {
        (1...32).contains(name.utf8.count)
            && name.utf8.allSatisfy {
                (0x61...0x7a).contains($0) || (0x30...0x39).contains($0) || $0 == UInt8(ascii: "-")
            }
    }

    private static let limits = Schema.object([
        .maybe("requests", .integer(1...Int.max)), .maybe("bytes", .integer(1...Int.max), "Of the bodies."),
        .maybe("within_ms", .integer(1_000...86_400_000), "A minute by default."),
        .maybe("documents_bytes", .integer(1...Int.max), "By default a quarter of `--documents-bytes`."),
    ])

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "Token",
            schema: .object([
                .required("id", .text()), .required("subject", .text(), "For whom it is."),
                .required("roles", .array(.text())), .required("grants", .array(.text())),
                .required("created_at", .time), .maybe("expires_at", .time), .maybe("revoked_at", .time),
            ])),
        NamedSchema(
            name: "Role",
            schema: .object([
                .required("name", .text()), .required("grants", .array(.text()), "`everything`, or each grant."),
                .maybe("limits", limits),
            ])),
    ]
}
