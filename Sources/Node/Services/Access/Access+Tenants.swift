import CRDT
import Engine
import Gossip
import JSON

/// Creates and removes tenants. The shell runs a separate core for each one (`Effect.tenants`).
///
/// A tenant is the document `tenant/NAME`. Each creation adds a field `created.SUFFIX`, whose suffix starts with the time, and the
/// field that sorts first gives the tenant its id. So a repeated creation at a node that is behind does not replace the tenant.
/// A removal hides all fields, so the next creation gets a new id.
extension Access {
    /// Each has a core at every node.
    static let maximumTenants = 64
    private static let tenantPrefix = "tenant/"
    private static let creationField = "created"

    private static func tenantDocument(_ name: String) -> String { DocumentKind.access.name(tenantPrefix + name) }

    /// This document exists once a tenant of that name has been removed.
    private static func removalDocument(_ name: String) -> String {
        DocumentKind.access.name("removed-tenant/" + name)
    }

    private static func identities(_ documents: DocumentMap) -> [TenantIdentity] {
        var found: [TenantIdentity] = []
        for name in names(tenantPrefix, documents) {
            guard let creation = documents.fields(of: tenantDocument(name), prefix: creationField).first else {
                continue
            }
            let id = name + String(creation.name.dropFirst(creationField.count))
            let isReused = documents.exists(removalDocument(name))
            found.append(TenantIdentity(name: name, id: id, notBeforeMs: isReused ? creation.wallMs : 0))
        }
        return found
    }

    /// Notifies the shell if the tenants have changed.
    mutating func tellTenants(_ engine: borrowing Engine, _ reaction: inout Reaction) {
        guard engine.settings.tenant == nil else { return }
        let current = Self.identities(engine.documents)
        guard current != tenants else { return }
        tenants = current
        reaction.effects.append(.tenants(current))
    }

    func listTenants(_ call: Call, _ engine: borrowing Engine, _ reaction: inout Reaction) {
        reaction.reply(call.id, list: Self.names(Self.tenantPrefix, engine.documents)) { name, out in
            out += JSONValue.object([("name", .string(name))]).encoded()
            return true
        }
    }

    mutating func createTenant(
        _ name: String, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        guard engine.settings.tenant == nil else { throw .conflict("a tenant has no tenants") }
        guard engine.cluster.hasKeys else {
            throw .conflict("tenants need a cluster with a key: `hypha key new` makes one, and --key-file names it")
        }
        let known = Self.names(Self.tenantPrefix, engine.documents)
        guard !known.contains(name) else { return reaction.reply(call.id, .object([("name", .string(name))])) }
        guard known.count < Self.maximumTenants else {
            throw NodeError(status: 507, message: "there are \(known.count) tenants, which is the most; remove one")
        }
        let now = engine.nowMs(reaction)
        let random = engine.newID().text.prefix(8)
        let field = "\(Self.creationField).\(String(now, radix: 16))\(random)"
        let stamp = try engine.put(
            Self.tenantDocument(name), [.create, .set(field: field, value: JSONValue.number(Int(now)).encoded())],
            &reaction)
        audit("tenant.created", call, [("name", .string(name))], &engine, &reaction)
        reaction.reply(call.id, Reply(status: 201, stamp: stamp), .object([("name", .string(name))]))
    }

    mutating func removeTenant(
        _ name: String, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        guard engine.documents.exists(Self.tenantDocument(name)) else {
            throw .notFound("there is no tenant \(name.shown)")
        }
        try engine.put(Self.removalDocument(name), [.create], &reaction)
        let stamp = try engine.put(Self.tenantDocument(name), [.remove], &reaction)
        audit("tenant.removed", call, [("name", .string(name))], &engine, &reaction)
        reaction.reply(call.id, Reply(status: 204, stamp: stamp))
    }
}
