import Access
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// A user or service of a tenant, by id.
    package static let principal = DocumentKind(rawValue: "principal")
}

/// The tenant of a caller whose token was issued by the identity service.
///
/// Tenants reuse each other's agent names, but names in a cluster are global. So the subject of every such token starts
/// with `TENANT.`, and the adapter puts that before the names of the caller's agents, event types and schemas, and removes
/// it in responses. Soorma's examples run all agents of a tenant with the token of its administrator, which therefore has
/// the grant `act agent TENANT.>`. It can use any name, and never acts as an agent outside its tenant.
package struct TenantScope: Sendable {
    /// Nil for other callers, who see all tenants and use names as they are.
    package private(set) var tenant: Name?
    /// The user for whom the caller works by default.
    package private(set) var user: Name?
    /// The id of the principal if it is an end user, who can neither see the events of others nor publish for them.
    package private(set) var endUser: Name?

    package init() {}

    /// The scope of a token's subject, as far as names are concerned.
    package init(subject: String?) { tenant = subject.flatMap { Self.tenant(of: Name($0)) } }

    package init(_ tx: borrowing Transaction) throws(NodeError) {
        self.init(subject: tx.caller.subject)
        guard tenant != nil, let principal = Access.principal(of: tx.caller, tx) else { return }
        // A user's grant for its memory has the user's name.
        let type = try Stored(.principal, "type", .anyName).value(of: principal, tx)
        if type?.text.lowercased() == "user" { endUser = principal }
        user = endUser == nil ? principal : shown(Name(tx.caller.rights.subject))
    }

    /// Whether a `user_id` names the caller, by its name or by the id of its principal.
    package func isUser(_ id: Name?) -> Bool { id != nil && (id == user || id == endUser) }

    /// The grant to act as all agents of a tenant.
    package static func grant(of tenant: Name) -> String { "act agent \(Grant.segment(tenant.text)).>" }

    /// The tenant at the start of a qualified name. The ids of tenants are UUIDs.
    package static func tenant(of name: Name) -> Name? { Owner.tenant(of: name.text) }

    /// The cluster's name for a name in a request.
    package func qualified(_ name: Name) -> Name {
        guard let tenant, !name.isEmpty else { return name }
        return "\(tenant).\(name)"
    }

    /// The name that the caller sees; nil if it belongs to another tenant.
    package func shown(_ name: Name) -> Name? {
        guard let tenant, let owner = Self.tenant(of: name) else { return name }
        return owner == tenant ? Name(name.text.dropping(bytes: 37)) : nil
    }

    /// The names under which the caller looks for something: that in its tenant, and then the cluster-wide one.
    package func candidates(_ name: Name) -> [Name] {
        guard let tenant else { return [name] }
        return ["\(tenant).\(name)"] + (Self.tenant(of: name) == nil ? [name] : [])
    }
}
