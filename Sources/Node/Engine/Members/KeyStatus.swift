import CRDT
import Gossip
import JSON

/// One cluster key, and which members have it.
package struct KeyStatus: JSONView {
    let key: ClusterKey, isInUse: Bool, revealsAuthority: Bool, holders: [String], missing: [String]

    package static let schemaName: String? = "Key"
    package static let fields: [JSONField<Self>] = [
        .computed("id", { "\($0.key.id)" }, .text),
        .computed(
            "created_at", { $0.key.createdMs == 0 ? nil : $0.key.createdMs }, .optional(.time),
            "Null for a key that was given to every node by hand."),
        .computed("in_use", \.isInUse, .bool, "Whether this node encrypts with the key."),
        .computed(
            "reveals_authority", { $0.revealsAuthority ? true : nil }, .optional(.bool),
            "Present if the certificate authority is derived from the key, which can then sign until a revocation."
        ).omittingNull,
        .computed("members", \.holders, .list(of: .text), "Linked members that have the key."),
        .computed("missing", \.missing, .list(of: .text), "Members that have not reported having the key."),
    ]
}
