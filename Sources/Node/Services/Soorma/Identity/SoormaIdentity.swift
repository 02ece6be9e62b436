import API
import Access
import CRDT
import Engine
import JSON
import Soorma

extension DocumentKind {
    /// Somebody whom a tenant knows, by id.
    package static let principal = DocumentKind(rawValue: "principal")
}

/// Soorma's identity service, as its SDK 0.9.1 calls it: tenants, their principals, and tokens for these. The tokens are the
/// cluster's own (`Access`), so they count for every protocol.
package struct SoormaIdentity: Service {
    package typealias Request = SoormaIdentityRequest

    package static let declarations = Declarations(reportedFields: [.principal: .all])
    private static let maximumPrincipals = 10_000

    package init() {}

    package func answer(
        _ request: SoormaIdentityRequest, _ call: Call, _ bytes: RawSpan, _ access: inout Access,
        _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        let body = try RequestBody(soorma: bytes, mayBeEmpty: true)
        switch request.action {
        case .onboard:
            let (tenant, admin) = (engine.newID().text, engine.newID().text)
            let name = try body.text("bootstrapAdminExternalRef") ?? admin
            try put(admin, tenant, type: "admin", state: "active", name, &engine, &reaction)
            let key = try access.issue(
                request.token, subject: name, roles: [], grants: [Self.administration(tenant)], for: admin, call,
                &engine,
                &reaction)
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
                _ = try principal(id, request.tenant, engine)
            } else {
                id = engine.newID().text
                guard engine.keys(of: .principal).count < Self.maximumPrincipals else {
                    throw NodeError(
                        status: 507, message: "there are \(Self.maximumPrincipals) principals, which is the most")
                }
            }
            let name = try body.text("externalRef") ?? id
            try put(id, request.tenant, type: type, state: state, name, &engine, &reaction)
            if state != "active" { try access.revoke(for: id, call, &engine, &reaction) }
            reply(call, id, request.tenant, state, &reaction)
        case .revokePrincipal(let id):
            let known = try principal(id, request.tenant, engine)
            try put(id, request.tenant, type: known.type, state: "revoked", known.name, &engine, &reaction)
            try access.revoke(for: id, call, &engine, &reaction)
            reply(call, id, request.tenant, "revoked", &reaction)
        case .issueToken:
            guard try body.text("issuanceType") ?? "platform" == "platform" else {
                throw .invalid(
                    field: "issuanceType", "this cluster issues platform tokens; it accepts those of others with --jwks"
                )
            }
            let id = try body.requiredText("principalId")
            let known = try principal(id, request.tenant, engine)
            guard known.state == "active" else { throw .conflict("principal \(id.shown) is \(known.state.shown)") }
            // Names of agents are the cluster's, not the tenant's.
            for owner in access.principals(of: known.name, engine, reaction) {
                guard let owner, (try? principal(owner, request.tenant, engine)) != nil else {
                    throw .conflict(
                        "\(known.name.shown) is somebody whose tokens this tenant did not issue; choose another externalRef"
                    )
                }
            }
            let token = try access.issue(
                request.token, subject: known.name, roles: [], grants: Self.grants(request.tenant), for: id, call,
                &engine,
                &reaction)
            reaction.reply(call.id, .object([("token", .string(token)), ("token_type", .string("Bearer"))]))
        case .rotateAdminKey:
            // The old key ends with this answer.
            let old = access.origin(of: call.caller, engine)
            let owner = old.principal ?? administrator(of: request.tenant, engine) ?? "\(request.tenant) admin"
            let key = try access.issue(
                request.token, subject: call.caller.subject ?? "admin", roles: [],
                grants: [Self.administration(request.tenant)], untilMs: old.untilMs, for: owner, call, &engine,
                &reaction)
            if case .token(let old, _)? = call.caller.credential { try access.revoke(old, call, &engine, &reaction) }
            reaction.reply(
                call.id,
                .object([
                    ("credential_id", .string(request.token?.id ?? "")), ("tenant_admin_api_key", .string(key)),
                    ("status", .string("active")),
                ]))
        }
    }

    /// What lets somebody manage a tenant's principals.
    private static func administration(_ tenant: String) -> String { "manage cluster identity.\(tenant)" }

    /// What agents may do, with the memory of their own tenant alone.
    private static func grants(_ tenant: String) -> [String] {
        let kinds = ["scope", "topic", "context", "chat", "task", "group", "agent"]
        return ["act agent {me}", "read cluster status", "read cluster registry", "write cluster registry"]
            + kinds.flatMap { ["read \($0) >", "write \($0) >"] }
            + ["read memory \(Tenancy.segment(tenant)).>", "write memory \(Tenancy.segment(tenant)).>"]
    }

    private func administrator(of tenant: String, _ engine: borrowing Engine) -> String? {
        engine.keys(of: .principal).lazy.map { String(decoding: $0, as: UTF8.self) }.first {
            (try? principal($0, tenant, engine))?.type == "admin"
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
        _ id: String, _ tenant: String, type: String, state: String, _ name: String, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.putOrCreate(
            DocumentKind.principal.name(id),
            [("tenant", tenant), ("type", type), ("state", state), ("name", name)].map { field, text in
                .set(field: field, value: JSONValue.string(text).encoded())
            }, &reaction)
    }

    private func principal(
        _ id: String, _ tenant: String, _ engine: borrowing Engine
    ) throws(NodeError) -> (name: String, type: String, state: String) {
        let document = DocumentKind.principal.name(id)
        func text(_ field: String) -> String? {
            engine.documents.value(of: field, in: document).flatMap { (try? JSONValue($0))?.string }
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
        if case .onboard = action { [.manage("access")] } else { [.manage("identity.\(tenant)")] }
    }
}
