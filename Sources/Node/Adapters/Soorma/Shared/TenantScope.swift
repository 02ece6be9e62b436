import Access
import Engine
import JSON
import Kit

extension DocumentKind {
    /// A user or service of a tenant, by id.
    package static let principal = DocumentKind(rawValue: "principal")
}

/// The tenant of a caller whose token was issued by the identity service.
///
/// Soorma's examples run all agents of a tenant with its administrator's token, and different tenants use the same
/// agent names, but names in a cluster are global. That token therefore has the grant `act agent TENANT.>`. The adapter
/// adds the prefix `TENANT.` to the names of its agents, event types and schemas, and removes it in responses. The
/// token can thus use any name without ever acting as an agent outside its tenant.
package struct TenantScope: Sendable {
    /// Nil for other callers, which see all tenants and use names unchanged.
    package private(set) var tenant: Name?
    /// The default user of the caller's requests.
    package private(set) var user: Name?
    /// Whether the caller has the tenant's token, as opposed to the token of one agent.
    private var qualifiesNames = false

    package init() {}

    package init(_ tx: borrowing Transaction) throws(NodeError) {
        guard let principal = Access.principal(of: tx.caller, tx) else { return }
        tenant = try Stored(.principal, "tenant", .anyName).value(of: principal, tx)
        // A user's memory grant contains its name, not its principal id.
        let type = try Stored(.principal, "type", .anyName).value(of: principal, tx)
        user = type?.text.lowercased() == "user" ? Name(tx.caller.rights.subject) : principal
        qualifiesNames =
            tenant.map { tx.caller.grants?.all.map(\.description).contains(Self.grant(of: $0)) == true } ?? false
    }

    /// The scope of a caller with these grants. It only qualifies names; `user` is nil.
    package init(grants: [String]) {
        tenant = grants.lazy.compactMap { Self.tenant(of: Name($0.dropping(prefix: "act agent ") ?? "")) }.first {
            grants.contains(Self.grant(of: $0))
        }
        qualifiesNames = tenant != nil
    }

    /// The grant to act as all agents of a tenant.
    package static func grant(of tenant: Name) -> String { "act agent \(Grant.segment(tenant.text)).>" }

    /// The tenant prefix of a qualified name, if any. Tenant ids are UUIDs.
    package static func tenant(of name: Name) -> Name? {
        let head = name.text.utf8.prefix(37)
        return head.last == UInt8(ascii: ".") && UUID(String(decoding: head.dropLast(), as: UTF8.self)) != nil
            ? Name(bytes: head.dropLast()) : nil
    }

    /// The cluster-wide name for a name in a request.
    package func qualified(_ name: Name) -> Name {
        guard qualifiesNames, let tenant, !name.isEmpty else { return name }
        return "\(tenant).\(name)"
    }

    /// The name that the caller sees; nil if it belongs to another tenant.
    package func shown(_ name: Name) -> Name? {
        guard let tenant, let owner = Self.tenant(of: name) else { return name }
        return owner == tenant ? Name(name.text.dropping(bytes: 37)) : nil
    }

    /// The names to try in a lookup: the name in the caller's tenant, then the cluster-wide one.
    package func candidates(_ name: Name) -> [Name] {
        guard let tenant else { return [name] }
        return ["\(tenant).\(name)"] + (Self.tenant(of: name) == nil ? [name] : [])
    }
}
