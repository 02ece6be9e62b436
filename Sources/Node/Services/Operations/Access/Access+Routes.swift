import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension Access {
    static let maximumRoles = 1_000
    /// The traits of routes that revoke or remove access. These routes work even while the node refuses other writes
    /// because its storage is full or too slow, since the client that is being locked out could be the cause.
    private static let revoking = RequestTraits(.write, frees: true, needsWritable: false)
    private static let tag = Tag("Access")
    private static let manage = [Need.manage("access")]
    private static let writeTokens = [Need.write(.cluster, "tokens")]
    private static let onlyDescendants = "Without `manage cluster access`, only the caller's descendants."
    private static let unknown = "The name is unknown."

    package static let routes: [Route<Self>] = [
        // `hypha login` calls this, and the cluster key must work even at a node that refuses reads.
        Route(
            .get, "/api/access/me", "Show the caller and its grants", tag: tag, needs: [],
            traits: RequestTraits(.read, needsState: false)
        ) { (_, _: NoInput, tx) in
            switch tx.caller.identity {
            case .key: break
            default: try tx.cluster.checkReadable()
            }
            return .ok(Identity(caller: tx.caller))
        },
        Route(
            .post, "/api/access/me/renew", "Renew the caller's token",
            about:
                "From now on, the token is valid for as long as it was at its creation. Its secret and grants stay the same.",
            tag: tag, needs: [], traits: .end,
            statuses: [
                200: "The token.", 403: "The token is not renewable.", 409: "The credential is not an issued token.",
            ], audit: .byHandler(["token.renewed"])
        ) { (_, _: NoInput, tx) in try renewOwnToken(&tx) },
        Route(
            .get, "/api/access/check", "Check a grant",
            about: "A `subject` requires `manage cluster access`, or `write cluster tokens` and `act agent SUBJECT`.",
            tag: tag, needs: [], statuses: [404: "The subject has no valid token."]
        ) { .ok(try $0.check($1, $2)) },
        Route(
            .get, "/api/access/tokens", "List the tokens",
            about: "Includes tokens that expired or were revoked in the last week. Secrets are never shown. "
                + onlyDescendants, tag: tag, needs: writeTokens
        ) { (_, page: Page<Name>, tx) in
            try page.response(sorting: names(Token.prefix, tx.documents), tx.meter) { (id) -> Token? in
                guard let token = try Token(id, tx.documents), try isManaged(token, by: tx.caller) else { return nil }
                return token
            }
        },
        Route(
            .post, "/api/access/tokens", "Create a token",
            about:
                "A node accepts the token as soon as it has replicated it. With `ack=mem:3`, the response waits until "
                + "three nodes have. The caller's credential is its parent: the token works only while that one does, "
                + "and only for what both allow.", tag: tag,
            needs: writeTokens,
            statuses: [
                201: "The token. It cannot be shown again.", 404: "There is no such role.",
                409: "`expires_at` has passed, or the chain of parents is too long.",
            ], audit: .byHandler(["token.created"])
        ) { try $0.createToken($1, &$2) }.with { $0.attachment = NewToken.self },
        Route(
            .patch, "/api/access/tokens/{id}", "Change the expiry of a token",
            about: "The secret stays the same. A token that has expired within the last week becomes valid again. "
                + onlyDescendants,
            tag: tag,
            needs: writeTokens,
            statuses: [
                200: "The token.", 404: unknown,
                409: "The token is revoked, `expires_at` has passed, or another field differs.",
            ], audit: .byHandler(["token.renewed"])
        ) { (access, renewal: Renewal, tx) -> Response<Token> in
            let token = try managedToken(renewal.path.id, tx)
            try renewal.fixed.check(against: token.json, advice: "create another token")
            return try renewal.untilMs.map { try access.renew(token.id, untilMs: $0, &tx) } ?? .ok(token)
        }.with { $0.body?.isRequired = true }.example(#"{"expires_at":"2099-01-01T00:00:00Z"}"#),
        Route(
            .delete, "/api/access/tokens/{id}", "Revoke a token",
            about: "Its descendants end with it. Each node closes their streams and waiting requests when it receives "
                + "the revocation. " + onlyDescendants,
            tag: tag,
            needs: writeTokens, traits: revoking, statuses: [204: "The token is revoked.", 404: unknown],
            audit: .byHandler(["token.revoked"])
        ) { (access, path: TokenPath, tx) -> Response<NoContent> in
            let token = try managedToken(path.id, tx)
            return .noContent(stamp: token.isRevokedItself ? nil : try access.revoke(sparingSuccessorOf: token, &tx))
        },
        Route(
            .get, "/api/access/roles", "List the roles", about: "Includes the built-in roles.", tag: tag,
            needs: manage
        ) {
            (_, page: Page<Name>, tx) in
            try page.response(sorting: Role.standard.map(\.name) + names(Role.prefix, tx.documents), tx.meter) {
                try Role($0, tx.documents)
            }
        },
        Route(
            .put, "/api/access/roles/{name}", "Define a role", tag: tag, needs: manage,
            statuses: [200: "The role.", 201: "A new role.", 409: "The role is built in."],
            audit: .byHandler(["role.set"])
        ) { try $0.setRole($1, &$2) },
        Route(
            .delete, "/api/access/roles/{name}", "Remove a role", about: "Tokens with this role lose its grants.",
            tag: tag, needs: manage, traits: revoking, statuses: [204: "The role is removed.", 404: unknown],
            audit: .always("role.removed")
        ) { (_, role: RolePath, tx) -> Response<NoContent> in
            guard tx.documents.exists(Role.document(role.name)) else {
                throw NodeError.notFound("there is no role \(role.name.shown); `hypha role list` shows the roles")
            }
            try checkIsOutsideOwnChain(role: role.name, tx)
            return .noContent(stamp: try tx.put(Role.document(role.name), [.remove]))
        },
        Route(.get, "/api/access/tenants", "List the tenants", tag: tag, needs: manage) {
            (_, page: Page<Name>, tx) in
            try page.response(sorting: Tenant.all(tx.documents).map(\.name), tx.meter) { Tenant(name: $0) }
        },
        Route(
            .put, "/api/access/tenants/{name}", "Create a tenant",
            about: "Tenants share only the nodes: each has its own events, agents and documents.", tag: tag,
            needs: manage,
            statuses: [
                200: "The tenant already exists.", 201: "The tenant is created. Every node will serve it shortly.",
                409: "The cluster has no key.",
            ], audit: .byHandler(["tenant.created"])
        ) { try $0.create($1, &$2) },
        Route(
            .delete, "/api/access/tenants/{name}", "Remove a tenant",
            about:
                "The tenant's tokens stop working. Its files stay on the nodes' disks, and a new tenant of the same "
                + "name starts empty.",
            tag: tag, needs: manage, traits: revoking, statuses: [204: "The tenant is removed.", 404: unknown],
            audit: .byHandler(["tenant.removed"])
        ) { try $0.remove($1, &$2) },
    ]

    // MARK: - Shapes

    private static let grantForm = "`[not] VERB KIND PATTERN`, as in `write topic jobs.>`."
    /// The JSON schema of a grant. `Grant.init` does the actual validation. See docs/reference/access.md for the
    /// syntax.
    private static let grantText = JSONType.text(
        bytes: 1...Name.maximumBytes,
        pattern: "^(not )?(\(Grant.Verb.allCases.map(\.rawValue).joined(separator: "|"))) "
            + "(\(Grant.Kind.allCases.map(\.rawValue).joined(separator: "|"))) "
            + "(\\*|[!-)+-\\-/-=?-~]+)(\\.(\\*|[!-)+-\\-/-=?-~]+)){0,8}(\\.>)?$")
    private static let grantTexts = JSONType.distinct(grantText, count: 0...256)
    private static let roleName = JSONType.name(bytes: 1...128)

    private struct Identity: JSONView {
        let caller: Caller

        static let fields: [JSONField<Self>] = [
            .computed("subject", \.caller.subject, .optional(.text), "The caller's name; null without a credential."),
            .computed("agent_id", \.caller.agent, .optional(.anyName), "The agent that the caller acts as."),
            .computed(
                "grants", { $0.caller.grants?.all.map(\.description) ?? ["everything"] }, .list(of: .text),
                "`everything`, or the list of grants."),
        ]
    }

    private struct Check: JSONRecord {
        var grant = "", subject: Name?

        static let fields: [JSONField<Self>] = [
            .required("grant", \.grant, grantText, grantForm),
            .field("subject", \.subject, .optional(.anyName), "The token holder to check. By default the caller."),
        ]
    }

    private struct Verdict: JSONView {
        struct OfToken: JSONView {
            let id: Name, isAllowed: Bool
            static let fields: [JSONField<Self>] = [
                .computed("id", \.id, .anyName), .computed("allowed", \.isAllowed, .bool),
            ]
        }

        let isAllowed: Bool, tokens: [OfToken]

        static let fields: [JSONField<Self>] = [
            .computed("allowed", \.isAllowed, .bool),
            .computed("tokens", \.tokens, .record, "The result for each valid token of `subject`.").omitting(
                json: "[]"),
        ]
    }

    private struct TokenRequest: JSONRecord {
        var subject: Name = "", roles: [Name] = [], grants: [String] = [], untilMs: UInt64?, isRenewable = true

        static let fields: [JSONField<Self>] = [
            .required("subject", \.subject, .name(bytes: 1...LogEntry.maximumByBytes), "The token's holder."),
            .field(
                "roles", \.roles, .distinct(roleName, count: 0...16),
                "`agent`, `reader`, `gateway`, `operator`, or your own. Without roles and grants, it is `agent`."),
            .field("grants", \.grants, grantTexts, "Additional grants: \(grantForm)"),
            .field("expires_at", \.untilMs, .optional(.time), "By default, the token does not expire."),
            .field("renewable", \.isRenewable, .bool, "Whether its holder may renew it before it expires."),
        ]
    }

    private struct IssuedToken: JSONView {
        let id: Name, subject: Name, text: String, modelKey: String?, withheld: [String]

        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .anyName), .computed("subject", \.subject, .anyName),
            .computed("token", \.text, .text),
            .computed("model_key", \.modelKey, .optional(.text), "A form of the token that can only call models.")
                .omittingNull,
            .computed(
                "withheld_grants", \.withheld, .list(of: .text),
                "The grants that are not fully in effect, because its parent lacks them; `everything` for an operator's."
            ).omitting(json: "[]"),
        ]
    }

    private struct TokenPath: JSONRecord {
        var id: Name = ""
        static let fields: [JSONField<Self>] = [.required("id", \.id, .anyName, "The token's id, as in `hyt_ID_…`.")]
    }

    private struct Renewal: JSONRecord {
        var path = TokenPath(), untilMs: UInt64?, fixed = FixedFields()

        static let requestSchemaName: String? = "TokenRenewal"
        static let fields: [JSONField<Self>] = [
            .inline(\.path), .field("expires_at", \.untilMs, .optional(.time), "Without it, the token stays as it is."),
            .fixed(["subject", "roles", "grants", "audience", "renewable"], \.fixed), .readOnly(Token.fieldNames),
        ]
    }

    private struct RolePath: JSONRecord {
        var name: Name = ""
        static let fields: [JSONField<Self>] = [.required("name", \.name, roleName, "The role's name.")]
    }

    private struct RoleRequest: JSONRecord {
        var path = RolePath(), grants: [String] = [], limits: Role.Limits?

        static let fields: [JSONField<Self>] = [
            .inline(\.path), .required("grants", \.grants, grantTexts, grantForm + " `{me}` is the caller's own name."),
            .field("limits", \.limits, .optional(.record), "Limits for each caller at each node."),
        ]
    }

    // MARK: - Handlers

    private mutating func check(_ query: Check, _ tx: borrowing Transaction) throws -> Verdict {
        if let subject = query.subject {
            try tx.check(tx.caller.may(.act, .agent, subject) ? Self.writeTokens : Self.manage)
        }
        let wanted: Grant
        do throws(NodeError) { wanted = try Grant(query.grant) } catch {
            throw NodeError.badQuery("grant", error.problem)
        }
        func allows(_ grants: Grants?) -> Bool { grants?.allows(wanted.verb, wanted.kind, all: wanted.pattern) ?? true }
        guard let subject = query.subject else { return Verdict(isAllowed: allows(tx.caller.grants), tokens: []) }
        let tokens = try self.tokens.valid(of: subject, tx).map { token in
            Verdict.OfToken(id: token.id, isAllowed: allows(try token.rights(tx).grants))
        }
        guard !tokens.isEmpty else { throw NodeError.notFound("\(subject.shown) has no valid token") }
        return Verdict(isAllowed: tokens.contains(where: \.isAllowed), tokens: tokens)
    }

    private mutating func createToken(_ body: TokenRequest, _ tx: inout Transaction) throws(NodeError) -> Response<
        IssuedToken
    > {
        if let until = body.untilMs, until <= tx.nowMs { throw .conflict("expires_at has passed") }
        try checkMayCreateToken(for: body.subject, tx)
        guard try tokens.valid(of: body.subject, tx).allSatisfy({ $0.principal == nil }) else {
            throw .conflict("a tenant has issued a token for \(body.subject.shown); revoke it, or choose another name")
        }
        let (new, roles) = (
            tx.call.attachment as? NewToken, body.roles.isEmpty && body.grants.isEmpty ? ["agent"] : body.roles
        )
        let text = try issue(
            new, subject: body.subject, roles: roles, grants: body.grants, untilMs: body.untilMs,
            isRenewable: body.isRenewable, &tx)
        let id = Name(new?.id ?? "")
        let stated = try Self.rights(body.subject, roles: roles, more: body.grants, tx).grants
        let withheld = tx.caller.grants.map { stated?.exceeding($0).map(\.description) ?? ["everything"] } ?? []
        return .created(
            IssuedToken(id: id, subject: body.subject, text: text, modelKey: new?.modelKey?.text, withheld: withheld),
            stamp: tx.documents.created(Token.document(id)))
    }

    private func setRole(_ body: RoleRequest, _ tx: inout Transaction) throws(NodeError) -> Response<Role> {
        let name = body.path.name
        guard !Role.standard.contains(where: { $0.name == name }) else {
            throw .conflict("the role \(name) is built in; choose another name")
        }
        try Self.checkSyntax(of: body.grants)
        try Self.checkIsOutsideOwnChain(role: name, tx)
        let isNew = !tx.documents.exists(Role.document(name))
        guard !isNew || Self.names(Role.prefix, tx.documents).count < Self.maximumRoles else {
            throw NodeError(.limitReached, "the limit of \(Self.maximumRoles) roles is reached; remove one")
        }
        let stamp = try tx.putOrCreate(
            Role.document(name),
            [Role.storedGrants.set(body.grants), body.limits.map(Role.storedLimits.set) ?? Role.storedLimits.unset])
        tx.audit("role.set", ["name": .string(name.text), "grants": .texts(body.grants)] as JSONValue)
        guard let role = try Role(name, tx.documents) else {
            throw .conflict("the role \(name.shown) has been removed")
        }
        return .with(Reply(status: isNew ? 201 : 200, stamp: stamp), role)
    }
}
