import Access
import CRDT
import Engine
import JSON
import ServiceKit
import Soorma

/// Soorma's identity service, as used by SDK 0.9.1: tenants, principals and tokens. The tokens are cluster tokens
/// (`Access`) that only Soorma's routes accept, and whose subjects start with the tenant (`TenantScope`).
///
/// A tenant's administrator delegates its own access: its key holds the grants that it hands out, and a new token
/// inherits the issuer's denials and expiry. It is a child of the key, so it also ends with the key.
package struct SoormaIdentity: Service, ~Copyable {
    package static let declarations = Declarations(
        reportedFields: [.principal: .all],
        limits: [principals])
    private static let principals = CountLimit("principals", 10_000, of: [.principal], remedy: "revoke unused ones") {
        document, documents in
        documents.value(of: "state", in: document) != Array(#""revoked""#.utf8)
    }
    /// The lifetime of a tenant token. Soorma's clients request one in every process, and expired tokens are deleted.
    private static let tenantTokenMs: UInt64 = 86_400_000

    package static let exports: [ExportRule] = [.exportOnly(.principal, .login)]

    package init() {}

    static func onboard(_ request: Onboarding, _ tx: inout Transaction) throws(NodeError) -> NewTenant {
        let (tenant, admin) = (Name(tx.newID().text), Name(tx.newID().text))
        let name = request.name ?? admin
        try tx.checkCapacity(toCreate: admin, of: .principal)
        // Issue the key first, because that is the only other step that can be refused.
        let key = try issue(administration(tenant), to: "\(tenant).\(name)", untilMs: nil, for: admin, &tx)
        try Principal(id: admin, tenant: tenant, type: "admin", state: "active", name: name).save(&tx)
        return NewTenant(tenant: tenant, admin: admin, key: key)
    }

    /// Replaces a known principal, or creates one.
    static func save(_ draft: PrincipalDraft, as known: Name?, _ tx: inout Transaction) throws(NodeError) -> Principal {
        let tenant = try managedTenant(draft.tenancy, tx)
        guard draft.tenant == tenant else {
            throw .forbidden("tenantDomainId and X-Tenant-ID name different tenants; send the same tenant in both")
        }
        if let known { _ = try principal(known, tenant, tx) }
        let id = known ?? Name(tx.newID().text)
        return try save(
            Principal(id: id, tenant: tenant, type: draft.type, state: draft.state, name: draft.name ?? id), &tx)
    }

    static func revoke(_ path: Revocation, _ tx: inout Transaction) throws(NodeError) -> Principal {
        var known = try principal(path.id, try managedTenant(path.request.tenancy, tx), tx)
        known.state = "revoked"
        return try save(known, &tx)
    }

    /// Stores a principal, and revokes its tokens unless it is active.
    private static func save(_ principal: Principal, _ tx: inout Transaction) throws(NodeError) -> Principal {
        try principal.save(&tx)
        if principal.state != "active" { try tx.with(Access.self) { try $0.revoke(for: principal.id, &$1) } }
        return principal
    }

    static func issueToken(_ request: TokenRequest, _ tx: inout Transaction) throws(NodeError) -> IssuedToken {
        let (id, tenant) = (request.principal, try managedTenant(request.tenancy, tx))
        let known = try principal(id, tenant, tx)
        guard known.state == "active" else { throw .conflict("principal \(id.shown) is \(known.state.shown)") }
        // A user can access only its own memory. Other principals can access that of every user in the tenant.
        let isTenantToken = known.type == "admin"
        let wanted =
            (known.type.text.lowercased() == "user" ? grants(tenant, ofUser: known.name) : grants(tenant, users: ">"))
            + (isTenantToken ? [TenantScope.grant(of: tenant)] : [])
        let subject: Name = "\(tenant).\(known.name)"
        let grants = try delegate(wanted, from: tx.caller, to: subject)
        let untilMs = [expiry(of: tx.caller), isTenantToken ? tx.nowMs + tenantTokenMs : nil].compactMap(\.self).min()
        let token = try issue(AgentGrants.own + grants, to: subject, untilMs: untilMs, for: id, &tx)
        // Clients reuse a token only if they can read its expiry.
        let claims = JSONValue.members([
            "sub": .name(id), "principal_id": .name(id), "tenant_id": .name(tenant),
            "exp": untilMs.map { .number(Int($0 / 1_000)) },
        ])
        return IssuedToken(token: NewToken.wrap(token, claims: claims))
    }

    /// Issues a new key for the tenant's administrator, and revokes the caller's with the tokens that it has issued.
    static func rotateKey(_ request: TenantRequest, _ tx: inout Transaction) throws(NodeError) -> RotatedKey {
        let (tenant, caller) = (try managedTenant(request.tenancy, tx), tx.caller)
        var known = Access.principal(of: caller, tx)
        if known == nil { known = try administrator(of: tenant, tx) }
        let owner = known ?? "\(tenant) admin"
        let name = caller.isOperator ? "\(tenant).\(owner)" : Name(caller.rights.subject)
        let grants = try delegate(administration(tenant), from: caller, to: name)
        let key = try issue(grants, to: name, untilMs: expiry(of: caller), for: owner, replacesCaller: true, &tx)
        if case .token(let old, _)? = caller.identity {
            _ = try tx.with(Access.self) { try $0.revoke(Name(old), &$1) }
        }
        return RotatedKey(id: (tx.call.attachment as? NewToken)?.id ?? "", key: key)
    }

    /// The tenant of a request. Throws 401 or 403 unless the caller may manage its principals.
    private static func managedTenant(_ tenancy: Tenancy, _ tx: borrowing Transaction) throws(NodeError) -> Name {
        try tx.check([.manage("identity.\(Grant.segment(tenancy.tenant.text))")])
        guard UUID(tenancy.tenant.text) != nil else {
            throw .invalid(field: "X-Tenant-ID", "expected the id of a tenant, which onboarding returns")
        }
        return tenancy.tenant
    }

    private static func issue(
        _ grants: [String], to subject: Name, untilMs: UInt64?, for principal: Name, replacesCaller: Bool = false,
        _ tx: inout Transaction
    ) throws(NodeError) -> String {
        let new = tx.call.attachment as? NewToken
        return try tx.with(Access.self) {
            try $0.issue(
                new, subject: subject, roles: [], grants: grants, untilMs: untilMs, for: principal,
                audience: Dialect.soorma.audience, replacesCaller: replacesCaller, &$1)
        }
    }

    /// The grants of a tenant's administrator.
    private static func administration(_ tenant: Name) -> [String] {
        ["manage cluster identity.\(Grant.segment(tenant.text))", TenantScope.grant(of: tenant)]
            + grants(tenant, users: ">")
    }

    /// The grants for shared data, and for the memory of those users of a tenant that match a pattern.
    private static func grants(_ tenant: Name, users: String) -> [String] {
        AgentGrants.shared + AgentGrants.readAndWrite(["memory \(Grant.segment(tenant.text)).\(users)"])
    }

    /// A user is no worker, because a task would show it another caller's request. Nor does it define event types.
    private static func grants(_ tenant: Name, ofUser user: Name) -> [String] {
        grants(tenant, users: Grant.segment(user.text)).filter {
            !$0.hasSuffix(" task >") && $0 != "write cluster registry" && $0 != CapabilityGrant.all
        }
    }

    /// Returns the wanted grants together with the issuer's denials. Throws 403 if the issuer lacks one of them.
    private static func delegate(
        _ wanted: [String], from issuer: Caller, to subject: Name
    ) throws(NodeError) -> [String] {
        guard let held = issuer.grants?.all else { return wanted }
        func refusal(_ problem: String) -> NodeError {
            .forbidden("\(issuer.rights.subject.shown) cannot issue this token: \(problem)")
        }
        for text in wanted {
            let grant = try Grant(text, me: subject.text)
            guard held.contains(where: { $0.includes(grant) }) else {
                throw refusal("it lacks the grant `\(text)`; an operator can rotate the administrator's key")
            }
        }
        var grants = wanted
        for denial in held where denial.isDenial {
            // A name with special characters does not survive the conversion to text.
            guard try Grant(denial.description, me: subject.text).includes(denial) else {
                throw refusal("the token cannot inherit `\(denial)`")
            }
            grants.append(denial.description)
        }
        return grants
    }

    private static func expiry(of caller: Caller) -> UInt64? {
        caller.rights.untilMs == .max ? nil : caller.rights.untilMs
    }

    private static func administrator(of tenant: Name, _ tx: borrowing Transaction) throws(NodeError) -> Name? {
        for id in tx.keys(of: .principal) where try Principal(id, of: tenant, tx)?.type == "admin" { return id }
        return nil
    }

    private static func principal(_ id: Name, _ tenant: Name, _ tx: borrowing Transaction) throws(NodeError)
        -> Principal
    {
        guard let principal = try Principal(id, of: tenant, tx) else {
            throw .notFound("tenant \(tenant.shown) has no principal \(id.shown)")
        }
        return principal
    }
}

/// A user or service of a tenant.
struct Principal: JSONView {
    let id: Name
    var tenant: Name = "", type: Name = "", state: Name = "", name: Name = ""

    static let fields: [JSONField<Self>] = [
        .computed("principal_id", \.id, .anyName), .computed("tenant_domain_id", \.tenant, .anyName),
        .computed("lifecycle_state", \.state, .anyName),
    ]

    private static let stored: [(field: Stored<Name>, path: JSONField<Self>.Path<Name>)] = [
        (field("tenant"), \.tenant), (field("type"), \.type), (field("state"), \.state), (field("name"), \.name),
    ]

    private static func field(_ name: String) -> Stored<Name> { Stored(.principal, name, .anyName) }

    func save(_ tx: inout Transaction) throws(NodeError) {
        try tx.putOrCreate(DocumentKind.principal.name(id), Self.stored.map { $0.field.set(self[keyPath: $0.path]) })
        tx.audit("principal.set", self)
    }
}

extension Principal {
    /// Nil if the tenant has no such principal.
    init?(_ id: Name, of tenant: Name, _ tx: borrowing Transaction) throws(NodeError) {
        self.init(id: id)
        let fields = tx.documents.fields(of: DocumentKind.principal.name(id))
        for (field, path) in Self.stored { self[keyPath: path] = try field.value(in: fields) ?? "" }
        guard self.tenant == tenant, !name.isEmpty else { return nil }
    }
}
