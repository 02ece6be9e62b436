import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Creates and removes tenants. The shell runs a separate core for each one (`Effect.tenants`).
///
/// A name is the document `tenant/NAME`, whose fields only grow. The tenants of that name are numbered from 1: a creation
/// adds `created.NUMBER.LOG`, and a removal adds `removed.NUMBER`. The number is part of the tenant's id. So two sides of a
/// partition that create the same name get one tenant, whose data merge, and a removed tenant never comes back.
extension Access {
    /// Each has a core at every node.
    static let maximumTenants = 64
    private static let tenantPrefix = "tenant/"

    private static func tenantDocument(_ name: String) -> String { DocumentKind.access.name(tenantPrefix + name) }

    /// The number of the first tenant of a name that has not been removed. It may not have been created yet.
    private static func generation(_ name: String, _ documents: DocumentMap) -> Int {
        documents.fields(of: tenantDocument(name), prefix: "removed.").count + 1
    }

    static func identities(_ documents: DocumentMap) -> [TenantIdentity] {
        names(tenantPrefix, documents).compactMap { name in
            let number = generation(name, documents)
            let createdMs = documents.fields(of: tenantDocument(name), prefix: "created.\(number).").map(\.wallMs).min()
            return createdMs.map {
                TenantIdentity(name: name, id: "\(name).\(number)", notBeforeMs: number > 1 ? $0 : 0)
            }
        }
    }

    /// Notifies the shell if the tenants have changed, or the number of nodes that they run on.
    mutating func tellTenants(_ tx: inout Transaction) {
        guard tx.settings.tenant == nil else { return }
        let current = Self.identities(tx.documents)
        let size = current.isEmpty ? 0 : tx.cluster.roster.electorate.count
        guard current != tenants || size != tenantClusterSize else { return }
        (tenants, tenantClusterSize) = (current, size)
        reaction.effects.append(.tenants(current))
    }

    func listTenants(_ call: Call, _ tx: inout Transaction) {
        reaction.reply(call.id, list: Self.identities(tx.documents).map(\.name)) { name, out in
            out += JSONValue.object([("name", .string(name))]).encoded()
            return true
        }
    }

    mutating func createTenant(
        _ name: String, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        guard tx.settings.tenant == nil else { throw .conflict("a tenant has no tenants") }
        guard tx.cluster.hasKeys else {
            throw .conflict("tenants need a cluster with a key: `hypha key new` makes one, and --key-file names it")
        }
        let known = Self.identities(tx.documents).map(\.name)
        guard !known.contains(name) else { return reaction.reply(call.id, .object([("name", .string(name))])) }
        guard known.count < Self.maximumTenants else {
            throw NodeError(status: 507, message: "there are \(known.count) tenants, which is the most; remove one")
        }
        let field = "created.\(Self.generation(name, tx.documents)).\(tx.cluster.myLog)"
        let stamp = try tx.putOrCreate(Self.tenantDocument(name), [.set(field: field, value: [])])
        audit("tenant.created", call, [("name", .string(name))], &tx)
        reaction.reply(call.id, Reply(status: 201, stamp: stamp), .object([("name", .string(name))]))
    }

    mutating func removeTenant(
        _ name: String, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        guard Self.identities(tx.documents).contains(where: { $0.name == name }) else {
            throw .notFound("there is no tenant \(name.shown)")
        }
        let field = "removed.\(Self.generation(name, tx.documents))"
        let stamp = try tx.put(Self.tenantDocument(name), [.set(field: field, value: [])])
        audit("tenant.removed", call, [("name", .string(name))], &tx)
        reaction.reply(call.id, Reply(status: 204, stamp: stamp))
    }
}
