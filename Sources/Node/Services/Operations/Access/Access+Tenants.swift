import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Creates and removes tenants. The server runs a separate core for each one (`Effect.tenants`).
///
/// Each name has a document `tenant/NAME`, whose fields are only ever added. Tenants of that name are numbered from 1:
/// a creation adds `created.NUMBER.LOG`, and a removal adds `removed.NUMBER`. The number is part of the tenant's id. So
/// both sides of a partition that create a name get one merged tenant, and a removed tenant never returns.
extension Access {
    /// The number of tenants is limited because every node runs a separate `NodeCore` for each of them.
    static let maximumTenants = 64
    static let tenantPrefix = "tenant/"

    private static func tenantDocument(_ name: Name) -> String {
        DocumentKind.access.name(Name(tenantPrefix + name.text))
    }

    /// Returns the lowest generation number of this tenant name that has not been removed: the number of the current
    /// tenant, or of the next one to be created.
    static func generation(_ name: Name, _ documents: DocumentMap) -> Int {
        documents.fields(of: tenantDocument(name), prefix: "removed.").count + 1
    }

    package static func identities(_ documents: DocumentMap) -> [TenantIdentity] {
        names(tenantPrefix, documents).compactMap { name in
            let number = generation(name, documents)
            let creations = documents.fields(of: tenantDocument(name), prefix: "created.\(number).")
            return creations.map(\.wallMs).min().map {
                TenantIdentity(
                    name: name.text, id: "\(name).\(number)", notBeforeMs: number > 1 ? $0 : 0, createdMs: $0,
                    creators: creations.map(\.stamp.replica))
            }
        }
    }

    /// Notifies the server if the tenants have changed.
    mutating func announceTenants(_ tx: inout Transaction) {
        guard tx.settings.tenant == nil, tx.cluster.allows(.read) else { return }
        let current = Self.identities(tx.documents)
        guard current != tenants else { return }
        tenants = current
        tx.cluster.serve(current)
    }

    /// Tenant names are restricted because they appear in tokens, paths and keys.
    package static func isTenantName(_ name: String) -> Bool {
        (1...32).contains(name.utf8.count)
            && name.utf8.allSatisfy {
                (0x61...0x7a).contains($0) || (0x30...0x39).contains($0) || $0 == UInt8(ascii: "-")
            }
    }

    struct Tenant: JSONRecord {
        var name: Name = ""

        static let fields: [JSONField<Self>] = [
            .required("name", \.name, .name(bytes: 1...32, pattern: "^[a-z0-9-]+$"), "The tenant's name.")
        ]

        func validate() throws(NodeError) {
            guard isTenantName(name.text) else {
                throw .invalid(field: "name", "a tenant's name has 1 to 32 lower-case letters, digits and hyphens")
            }
        }

        static func all(_ documents: DocumentMap) -> [Tenant] {
            identities(documents).map { Tenant(name: Name($0.name)) }
        }
    }

    func create(_ tenant: Tenant, _ tx: inout Transaction) throws(NodeError) -> Response<Tenant> {
        guard tx.settings.tenant == nil else { throw .conflict("a tenant cannot have tenants") }
        guard tx.cluster.keyRing != nil else {
            throw .conflict(
                "tenants need a cluster with a key; create one with `hypha key new`, and start the nodes with "
                    + "--key-file")
        }
        let known = Tenant.all(tx.documents).map(\.name)
        guard !known.contains(tenant.name) else { return .ok(tenant) }
        guard known.count < Self.maximumTenants else {
            throw NodeError(.limitReached, "the limit of \(known.count) tenants is reached; remove one")
        }
        let field = "created.\(Self.generation(tenant.name, tx.documents)).\(tx.cluster.myLog)"
        let stamp = try tx.putOrCreate(Self.tenantDocument(tenant.name), [.set(field: field, value: [])])
        tx.audit("tenant.created", tenant)
        return .created(tenant, stamp: stamp)
    }

    func remove(_ tenant: Tenant, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        guard Tenant.all(tx.documents).contains(where: { $0.name == tenant.name }) else {
            throw .notFound("there is no tenant \(tenant.name.shown); `hypha tenant list` shows the tenants")
        }
        let field = "removed.\(Self.generation(tenant.name, tx.documents))"
        let stamp = try tx.put(Self.tenantDocument(tenant.name), [.set(field: field, value: [])])
        tx.audit("tenant.removed", tenant)
        return .noContent(stamp: stamp)
    }
}
