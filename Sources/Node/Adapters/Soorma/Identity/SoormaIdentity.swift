import Access
import CRDT
import Engine
import JSON
import Kit
import Soorma

extension DocumentKind {
    /// Somebody whom a tenant knows, by id.
    package static let principal = DocumentKind(rawValue: "principal")
    /// An agent's name for which a tenant has issued a token. The field `tenant` keeps the name for that tenant.
    static let principalName = DocumentKind(rawValue: "principal-name")
}

/// Soorma's identity service, as its SDK 0.9.1 calls it: tenants, their principals, and tokens for these. The tokens are the
/// cluster's own (`Access`), so they count for every protocol.
///
/// A tenant's administrator delegates its own access: its key holds the grants that it hands out, and a new token
/// inherits the issuer's denials and expiry. Only the grants for the new agent's own name are added.
package struct SoormaIdentity: Service {
    package typealias Request = SoormaIdentityRequest

    package static let declarations = Declarations(reportedFields: [.principal: .all, .principalName: .all])
    private static let maximumPrincipals = 10_000
    private static let maximumNameBytes = 255

    package init() {}

    package func answer(
        _ request: SoormaIdentityRequest, _ call: Call, _ bytes: RawSpan, _ access: inout Access,
        _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        let body = try RequestBody(soorma: bytes, mayBeEmpty: true)
        switch request.action {
        case .onboard:
            let (tenant, admin) = (tx.newID().text, tx.newID().text)
            let name = try body.text("bootstrapAdminExternalRef") ?? admin
            // The key comes first, because only it can be refused.
            let key = try access.issue(
                request.token, subject: name, roles: [], grants: Self.administration(tenant), for: admin, call, &tx)
            try put(admin, tenant, type: "admin", state: "active", name, &tx)
            reaction.reply(
                call.id,
                .object([
                    ("tenant_domain_id", .string(tenant)), ("platform_tenant_id", .string(tenant)),
                    ("bootstrap_admin_principal_id", .string(admin)), ("tenant_admin_api_key", .string(key)),
                    ("status", .string("active")),
                ]))
        case .createPrincipal, .updatePrincipal:
            guard try body.requiredText("tenantDomainId") == request.tenant else {
                throw NodeError(status: 403, message: "tenantDomainId is another tenant than that of X-Tenant-ID")
            }
            let type = try body.requiredText("principalType")
            let state = try body.text("lifecycleState") ?? "active"
            let id: String
            if case .updatePrincipal(let known) = request.action {
                id = known
                _ = try principal(id, request.tenant, tx)
            } else {
                id = tx.newID().text
                guard tx.keys(of: .principal).count < Self.maximumPrincipals else {
                    throw NodeError(
                        status: 507, message: "there are \(Self.maximumPrincipals) principals, which is the most")
                }
            }
            let name = try body.text("externalRef", limit: Self.maximumNameBytes) ?? id
            try put(id, request.tenant, type: type, state: state, name, &tx)
            if state != "active" { try access.revoke(for: id, call, &tx) }
            reply(call, id, request.tenant, state)
        case .revokePrincipal(let id):
            let known = try principal(id, request.tenant, tx)
            try put(id, request.tenant, type: known.type, state: "revoked", known.name, &tx)
            try access.revoke(for: id, call, &tx)
            reply(call, id, request.tenant, "revoked")
        case .issueToken:
            guard try body.text("issuanceType") ?? "platform" == "platform" else {
                throw .invalid(
                    field: "issuanceType", "this cluster issues platform tokens; it accepts those of others with --jwks"
                )
            }
            let id = try body.requiredText("principalId")
            let known = try principal(id, request.tenant, tx)
            guard known.state == "active" else { throw .conflict("principal \(id.shown) is \(known.state.shown)") }
            // A user reaches its own memory. Services work for every user of the tenant.
            let wanted = Self.grants(request.tenant, users: known.type.lowercased() == "user" ? "{me}" : ">")
            let grants = try Self.delegate(wanted, from: tx.caller, to: known.name)
            guard isAvailable(known.name, to: request.tenant, access, tx) else {
                throw .conflict(
                    "\(known.name.shown) is somebody whose tokens this tenant did not issue; choose another externalRef"
                )
            }
            // JSON Web Tokens and certificates are issued elsewhere, so an unused name may still belong to a client.
            let isClaimed = tx.documents.exists(DocumentKind.principalName.name(known.name))
            guard
                isClaimed || known.name == id || tx.caller.isOperator
                    || tx.settings.signers.values.joined().isEmpty
            else {
                throw NodeError(
                    status: 403,
                    message: "\(known.name.shown) may be the name in a JSON Web Token or a client certificate; let an "
                        + "operator issue its first token, or create the principal without externalRef")
            }
            let token = try access.issue(
                request.token, subject: known.name, roles: [], grants: AgentGrants.own + grants,
                untilMs: Self.expiry(of: tx.caller), for: id, call, &tx)
            try tx.putOrCreate(
                DocumentKind.principalName.name(known.name),
                [.set(field: "tenant", value: JSONValue.string(request.tenant).encoded())])
            reaction.reply(call.id, .object([("token", .string(token)), ("token_type", .string("Bearer"))]))
        case .rotateAdminKey:
            // The old key ends with this answer.
            let owner =
                Access.principal(of: tx.caller, tx) ?? administrator(of: request.tenant, tx)
                ?? "\(request.tenant) admin"
            let name = tx.caller.isOperator ? owner : tx.caller.rights.subject
            let grants = try Self.delegate(Self.administration(request.tenant), from: tx.caller, to: name)
            let key = try access.issue(
                request.token, subject: name, roles: [], grants: grants, untilMs: Self.expiry(of: tx.caller),
                for: owner, call, &tx)
            if case .token(let old, _)? = tx.caller.credential { try access.revoke(old, call, &tx) }
            reaction.reply(
                call.id,
                .object([
                    ("credential_id", .string(request.token?.id ?? "")), ("tenant_admin_api_key", .string(key)),
                    ("status", .string("active")),
                ]))
        }
    }

    /// The grants of a tenant's administrator.
    private static func administration(_ tenant: String) -> [String] {
        ["manage cluster identity.\(Grant.segment(tenant))"] + grants(tenant, users: ">")
    }

    /// The grants for shared data, and for the memory of those users of a tenant that match a pattern.
    private static func grants(_ tenant: String, users: String) -> [String] {
        AgentGrants.shared + AgentGrants.readAndWrite(["memory \(Grant.segment(tenant)).\(users)"])
    }

    /// Returns the wanted grants together with the issuer's denials. Throws 403 if the issuer lacks one of them.
    private static func delegate(
        _ wanted: [String], from issuer: Caller, to subject: String
    ) throws(NodeError) -> [String] {
        guard let held = issuer.grants?.all else { return wanted }
        func refusal(_ problem: String) -> NodeError {
            NodeError(status: 403, message: "\(issuer.rights.subject.shown) cannot issue this token: \(problem)")
        }
        for text in wanted {
            let grant = try Grant(text, me: subject)
            guard held.contains(where: { $0.includes(grant) }) else {
                throw refusal("it lacks the grant `\(text)`; an operator can rotate the administrator's key")
            }
        }
        var grants = wanted
        for denial in held where denial.isDenial {
            // A name with special characters does not survive the conversion to text.
            guard try Grant(denial.description, me: subject).includes(denial) else {
                throw refusal("the token cannot inherit `\(denial)`")
            }
            grants.append(denial.description)
        }
        return grants
    }

    private static func expiry(of caller: Caller) -> UInt64? {
        caller.rights.untilMs == .max ? nil : caller.rights.untilMs
    }

    /// Whether a tenant may issue a token for an agent's name. Names belong to the whole cluster, and the token opens
    /// the agent's mailbox and namespace. So the name must be the tenant's already, or show no sign of use.
    private func isAvailable(
        _ name: String, to tenant: String, _ access: Access, _ tx: borrowing Transaction
    ) -> Bool {
        guard name != "operator", Tenancy.agent(of: name).isSame(as: name) else { return false }
        let holders = access.principals(of: name, tx)
        for holder in holders {
            guard let holder, (try? principal(holder, tenant, tx)) != nil else { return false }
        }
        if let owner = tx.documents.value(of: "tenant", in: DocumentKind.principalName.name(name)) {
            return owner == JSONValue.string(tenant).encoded()
        }
        // Version 0.1.0 issued tokens without recording the name.
        guard holders.isEmpty else { return true }
        let isRegistered = tx.documents.names(prefix: DocumentKind.agent.name(name)).contains { rest in
            Tenancy.agent(of: name + String(decoding: rest, as: UTF8.self)).isSame(as: name)
        }
        return !isRegistered && !tx.documents.exists("context/agent.\(name)")
    }

    private func administrator(of tenant: String, _ tx: borrowing Transaction) -> String? {
        tx.keys(of: .principal).lazy.map { String(decoding: $0, as: UTF8.self) }.first {
            (try? principal($0, tenant, tx))?.type == "admin"
        }
    }

    private func reply(_ call: Call, _ id: String, _ tenant: String, _ state: String, _ reaction: inout Reaction) {
        reaction.reply(
            call.id,
            .object([
                ("principal_id", .string(id)), ("tenant_domain_id", .string(tenant)),
                ("lifecycle_state", .string(state)),
            ]))
    }

    private func put(
        _ id: String, _ tenant: String, type: String, state: String, _ name: String, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.putOrCreate(
            DocumentKind.principal.name(id),
            [("tenant", tenant), ("type", type), ("state", state), ("name", name)].map { field, text in
                .set(field: field, value: JSONValue.string(text).encoded())
            })
    }

    private func principal(
        _ id: String, _ tenant: String, _ tx: borrowing Transaction
    ) throws(NodeError) -> (name: String, type: String, state: String) {
        let document = DocumentKind.principal.name(id)
        func text(_ field: String) -> String? {
            tx.documents.value(of: field, in: document).flatMap { (try? JSONValue($0))?.string }
        }
        guard text("tenant") == tenant, let name = text("name") else {
            throw .notFound("tenant \(tenant.shown) has no principal \(id.shown)")
        }
        return (name, text("type") ?? "", text("state") ?? "")
    }
}

/// What Soorma's SDK asks of the identity service, for which tenant.
package struct SoormaIdentityRequest: ServiceRequest {
    package enum Action: Sendable {
        /// `POST /v1/identity/onboarding`: a new tenant, and the key of its administrator.
        case onboard
        /// `POST /v1/identity/principals`.
        case createPrincipal
        /// `PUT /v1/identity/principals/{id}`.
        case updatePrincipal(String)
        /// `POST /v1/identity/principals/{id}/revoke`.
        case revokePrincipal(String)
        /// `POST /v1/identity/tokens/issue`.
        case issueToken
        /// `POST /v1/identity/tenant-admin-credentials/rotate`.
        case rotateAdminKey
    }

    let action: Action
    let tenant: String
    /// What the shell has drawn, where the answer has a token.
    package var token: NewToken?

    init(_ action: Action, _ head: RequestHead) {
        (self.action, tenant) = (action, head.tenant ?? Tenancy.defaultTenant)
    }

    package var traits: RequestTraits { RequestTraits(.write, isSoorma: true) }

    package var needs: [Need] {
        if case .onboard = action { [.manage("access")] } else { [.manage("identity.\(Grant.segment(tenant))")] }
    }
}
