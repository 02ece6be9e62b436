import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The data for a new cluster key that a core does not have. The server attaches it to the request.
package struct KeyMaterial: Sendable {
    let bytes: [UInt8]
    let tenants: [String: DocumentMap]
    let fingerprint: @Sendable (Cluster.Secrets) -> String?

    /// - Parameter bytes: 36 random bytes.
    /// - Parameter tenants: The documents of each tenant, whose tokens a revocation ends too.
    /// - Parameter fingerprint: Identifies the certificate authority that signs.
    package init(
        _ bytes: [UInt8], tenants: [String: DocumentMap] = [:],
        fingerprint: @escaping @Sendable (Cluster.Secrets) -> String? = { _ in nil }
    ) {
        (self.bytes, self.tenants, self.fingerprint) = (bytes, tenants, fingerprint)
    }
}

/// The routes for the cluster's keys.
extension NodeCore {
    private struct Rotation: JSONRecord {
        var evicted: String?
        var revokes = false
        var isForced = false
        var kept: [String] = []

        static let fields: [JSONField<Self>] = [
            .field(
                "evict", \.evicted, .optional(.text(bytes: 1...Int.max)),
                "The name or replica id of a member to evict. It does not get the new key. Implies `revoke`."
            ).inQuery,
            .field(
                "revoke", \.revokes, .bool,
                "Drop all older keys at once, end the tokens, and replace the certificate authority and the data key."
            ).inQuery,
            .field("force", \.isForced, .bool, "Evict or revoke although this node reaches no majority.").inQuery,
            .field(
                "keep", \.kept, .list(of: .text(bytes: 1...128), count: 0...TokenCutoff.maximumKept),
                "The ids of the tokens that stay valid, without their descendants. For a tenant's token, `TENANT.ID`."),
        ]

        var isRevocation: Bool { revokes || evicted != nil }

        func validate() throws(NodeError) {
            guard !isRevocation else { return }
            for (field, isSet) in [("force", isForced), ("keep", !kept.isEmpty)] where isSet {
                throw .invalid(
                    field: field,
                    "applies only to an eviction or a revocation; add `evict` or `revoke`, or omit `\(field)`")
            }
        }
    }

    private struct NewKey: JSONView {
        let key: ClusterKey, fingerprint: String?
        static let fields: [JSONField<Self>] = [
            .computed("id", { "\($0.key.id)" }, .text),
            .computed("key", \.key.text, .text),
            .computed("fingerprint", \.fingerprint, .optional(.text), "Identifies the certificate authority.")
                .omittingNull,
        ]
    }

    private struct NamedKey: JSONRecord {
        var id = ""
        static let fields: [JSONField<Self>] = [.required("id", \.id, .text, "The key's id.")]
    }

    static var keyRoutes: [Entry] {
        let (needs, noKeys) = (
            [Need.manage("keys")], "The cluster has no key, or the keys cannot be changed at the moment."
        )
        let list = route(
            .get, "/api/cluster/keys", "List the cluster's keys and the members that have them", label: "keys",
            needs: needs,
            statuses: [401: forOperator, 409: noKeys]
        ) { (core, page: Page<Int>, _, _) in
            try page.response(
                ranking: KeyCommands.list(core.engine.removalState, core.engine.kernel), core.engine.kernel.meter
            ) { $0 }
        }
        let rotate = route(
            .post, "/api/cluster/keys", "Create a new key",
            about: """
                Members switch to the new key as soon as all linked peers have it. They accept the old key until it is \
                dropped. With `revoke` or `evict`, all tokens end except those of `keep`, also in tenants, and also \
                those that this node does not know yet. The caller also needs the grant `read cluster secrets`.
                """, label: "keys", needs: needs,
            statuses: [
                201: "The new key. A machine that is offline when the old key is dropped must be given it by hand.",
                401: forOperator,
                404: "There is no such member, or no such token to keep.",
                409: noKeys + " `evict` and `revoke` also need a majority, or `force`. A kept token must be valid, and "
                    + "its parent token must be kept.",
            ], audit: .byHandler(["key.created", "member.evicted", "authority.replaced", "tokens.ended"])
        ) {
            $0.attachment = KeyMaterial.self
        } _: { (core, rotation: Rotation, request, reaction) -> Response<NewKey> in
            let material = try core.keyMaterial(of: request)
            guard !rotation.isRevocation else { return try core.revoke(rotation, material, &reaction) }
            let key = try KeyCommands.rotate(random: material.bytes, &core.engine.kernel, &reaction)
            try core.audit("key.created", "", &reaction)
            let fingerprint = core.engine.kernel.cluster.secrets.flatMap(material.fingerprint)
            return .created(NewKey(key: key, fingerprint: fingerprint))
        }
        let preview = route(
            .post, "/api/cluster/revocation-preview", "List the tokens that a revocation would end",
            about: "It takes the input and needs the grants of `POST /api/cluster/keys`, and changes nothing.",
            label: "keys", needs: needs,
            statuses: [
                200: "The tokens.", 401: forOperator, 404: "There is no such member, or no such token to keep.",
                409: "The revocation would be refused.",
            ], audit: .exempt(.readOnly)
        ) {
            $0.attachment = KeyMaterial.self
        } _: { (core, rotation: Rotation, request, reaction) -> Response<CutoffPlan.Preview> in
            let material = try core.keyMaterial(of: request)
            return .ok(try core.plan(rotation, material, &reaction).preview())
        }
        let drop = route(
            .delete, "/api/cluster/keys/{id}", "Drop a key",
            about: "An offline member that has no other key must then be given a new one by hand.", label: "keys",
            needs: needs,
            statuses: [401: forOperator, 404: "There is no such key.", 409: noKeys], audit: .byHandler(["key.dropped"])
        ) { (core, key: NamedKey, _, reaction) -> Response<NoContent> in
            try core.engine.kernel.checkJoined()
            try KeyCommands.drop(key.id, &core.engine.kernel, &reaction)
            try core.audit("key.dropped", key.id, &reaction)
            return .noContent()
        }
        return [list, rotate, preview, drop]
    }

    /// Throws unless the caller may obtain a key, and this node can create one.
    private mutating func keyMaterial(of request: Request) throws -> KeyMaterial {
        try engine.kernel.check(.read, .cluster, Grants.secrets)
        guard let material = request.attachment as? KeyMaterial else {
            throw NodeError.unavailable("this node has no source of random bytes")
        }
        // A node whose disk has an entry, such as an audit event, does not found a cluster by itself.
        try engine.kernel.checkJoined()
        return material
    }

    /// Throws if the revocation is not possible now, or cannot keep its tokens.
    private mutating func plan(_ rotation: Rotation, _ material: KeyMaterial, _ reaction: inout Reaction) throws
        -> CutoffPlan
    {
        try KeyCommands.checkRevocation(
            evicting: rotation.evicted, force: rotation.isForced, engine.removalState, &engine.kernel)
        return try withTransaction(&reaction) { try CutoffPlan(keep: rotation.kept, tenants: material.tenants, $0) }
    }

    private mutating func revoke(_ rotation: Rotation, _ material: KeyMaterial, _ reaction: inout Reaction) throws
        -> Response<NewKey>
    {
        _ = try plan(rotation, material, &reaction)
        let key = try engine.revokeKeys(
            random: material.bytes, evicting: rotation.evicted, keeping: Set(rotation.kept), force: rotation.isForced,
            &reaction)
        try audit(rotation.evicted == nil ? "key.created" : "member.evicted", rotation.evicted ?? "", &reaction)
        try audit("authority.replaced", "", &reaction)
        try withTransaction(&reaction) { $0.audit("tokens.ended", ["kept": .texts(rotation.kept)] as JSONValue) }
        let fingerprint = engine.kernel.cluster.secrets.flatMap(material.fingerprint)
        return .created(NewKey(key: key, fingerprint: fingerprint))
    }
}
