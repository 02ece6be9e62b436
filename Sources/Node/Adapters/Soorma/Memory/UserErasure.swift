import CRDT
import Engine
import JSON
import ServiceKit
import Soorma

/// The deletion of all that the memory service has of one user. It takes several turns if the tenant has much data.
private struct UserErasure: JSONRecord {
    private var tenant: Name = "", serviceTenant: Name = "", user: Name = ""
    /// The kinds that are still to be listed, the last first.
    private var kinds = SoormaMemory.kinds
    private var unchecked: [(kind: DocumentKind, key: Name)] = []
    private var lastWrite: HybridTimestamp?

    /// A key has up to 1 KiB.
    private static let changesPerWrite = 500

    static let fields: [JSONField<Self>] = [
        .required("platform_tenant_id", \.tenant, .name, "The tenant, as in `X-Tenant-ID`."),
        .required("service_tenant_id", \.serviceTenant, .name, "Any value: data is stored by tenant and user only."),
        .required("service_user_id", \.user, .name, "The user, as in `X-User-ID`."),
    ]

    /// Deletes until the turn's budget is used, and then continues in the next turn.
    func run(_ tx: inout Transaction) throws -> Response<NoContent> {
        try tx.check([Tenancy(tenant: tenant).need(writes: true, wholeTenant: true)])
        var rest = self
        let slice = tx.meter.slice()
        while !tx.meter.isOver(slice) {
            if let (kind, key) = rest.unchecked.popLast() {
                tx.meter.charge(steps: 20)
                let changes = changes(to: kind, key, tx)
                guard !changes.isEmpty else { continue }
                let blobs = tx.blobs.references(inDocument: kind.name(key))
                for start in stride(from: 0, to: changes.count, by: Self.changesPerWrite) {
                    let some = Array(changes[start...].prefix(Self.changesPerWrite))
                    rest.lastWrite = try tx.put(kind.name(key), some)
                }
                tx.blobs.eraseEverywhere(blobs.subtracting(tx.blobs.references(inDocument: kind.name(key))))
            } else if let kind = rest.kinds.popLast() {
                let wanted = Tenancy.key(tenant)
                rest.unchecked = tx.keys(of: kind).filter { Tenancy.tenantKey(of: $0) == wanted }.map { (kind, $0) }
            } else {
                return .noContent(stamp: rest.lastWrite)
            }
        }
        return .wait(ms: 60_000, retryAt: tx.now, else: try Self.timeout()) { [rest] (_: inout SoormaMemory, tx) in
            try rest.run(&tx)
        }
    }

    private static func timeout() throws(NodeError) -> Response<NoContent> {
        throw .unavailable("only a part of the user's data was deleted within a minute; repeat the request")
    }

    private func changes(to kind: DocumentKind, _ key: Name, _ tx: borrowing Transaction) -> [DocumentMap.Change] {
        let documents = tx.documents
        guard documents.exists(kind.name(key)) else { return [] }
        if kind == .episodes { return Tenancy.parts(key).dropFirst().first == user ? [.remove] : [] }
        let owners: [DocumentKind] = kind == .working || kind == .planContext ? [kind, .plan] : [kind]
        if owners.contains(where: { documents.value(of: "userId", in: $0.name(key)) == user.encoded() }) {
            return [.remove]
        }
        guard kind == .working else { return [] }
        let (count, own) = (documents.keyCount(kind.name(key)), documents.keys(writtenBy: user, in: kind.name(key)))
        tx.meter.charge(steps: 20 * count)
        if own.count == count, count > 0 { return [.remove] }
        return own.flatMap { [.unset(field: "key/\($0)"), .unset(field: "user/\($0)")] }
    }
}

extension SoormaMemory {
    static let erasureRoute = Route<Self>(
        .delete, "/v1/memory/admin/user/{platform_tenant_id}/{service_tenant_id}/{service_user_id}",
        "Delete a user's data",
        about: """
            Deletes the user's interactions, knowledge, procedures, sessions and task contexts, and the plans that the user \
            created, with their contexts and working memory. Of other plans, it deletes the user's contexts and the keys that the user wrote last. \
            It needs write access to the whole tenant's memory.
            """, tag: Route<Self>.memoryTag, needs: [.write(.memory)], traits: .end, audit: .unlessOwn("user.erased")
    ) { (_, erasure: UserErasure, tx) in try erasure.run(&tx) }
}
