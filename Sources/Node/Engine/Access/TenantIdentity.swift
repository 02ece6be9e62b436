import CRDT

/// One tenant, from its creation to its removal.
///
/// A name can be reused after a removal, so a tenant's isolation never depends on the name alone. Its keys, its
/// directory and its links between nodes are all derived from `id`. Tokens are documents in the tenant's own core, so
/// they are removed with it.
package struct TenantIdentity: Equatable, Sendable {
    package let name: String
    /// `NAME.N`, where N distinguishes successive tenants with the same name.
    package let id: String
    /// Credentials that name the tenant but were issued before this time belong to an earlier tenant of the same name.
    /// In milliseconds since the Unix epoch; 0 if there was no earlier one.
    package let notBeforeMs: UInt64
    /// When the tenant was first created, in milliseconds since the Unix epoch.
    package let createdMs: UInt64
    /// The logs that record its creation; several if both sides of a partition have created it.
    package let creators: [ReplicaID]

    package init(name: String, id: String, notBeforeMs: UInt64, createdMs: UInt64, creators: [ReplicaID]) {
        (self.name, self.id, self.notBeforeMs) = (name, id, notBeforeMs)
        (self.createdMs, self.creators) = (createdMs, creators)
    }
}
