import CRDT
import Engine
import JSON
import ServiceKit

/// Serializes the requests of concurrent imports, which would otherwise all find a line missing and write it.
///
/// Only the coordinator of imports writes. A request cannot run at another node than the one that received it, because it
/// needs that node's blobs and archive. So the role moves instead: the coordinator names the requesting node as its
/// successor. That write follows its imports in the log, so the successor has applied those when it takes over.
extension Imports {
    static let key: Name = "coordinator"
    private static let successor = Stored<ReplicaID>(.imported, "node", .replica)
    /// How long a new coordinator keeps the role for its first request. Two nodes could otherwise pass it back and forth.
    private static let reservedMs: UInt64 = 1_000

    static let coordination = Coordination<Self, ImportRequest, ImportResults>(
        by: { _, _, tx in
            let node = tx.cluster.coordinator(of: "imports", preferred: try successor.value(of: key, tx))
            if case .peer = tx.call.client { return Coordinator(node, of: "imports") }
            try checkCaller(tx)
            return node == tx.cluster.me ? nil : Coordinator(node, of: "imports", guarantee: "nothing was imported")
        }, confirm: { _, _, _, _ in .restart })

    static func lastHandover(_ tx: borrowing Transaction) -> DocumentMap.Field? {
        tx.documents.fields(of: DocumentKind.imported.name(key)).first
    }

    /// Passes the role to a peer, unless it is still reserved. In both cases the peer then starts its request again.
    func handOver(to peer: ReplicaID, _ tx: inout Transaction) throws {
        guard try Self.successor.value(of: Self.key, tx) != peer else {
            throw NodeError.unavailable("this node is not healthy enough to import; retry, or import at another node")
        }
        if let last = Self.lastHandover(tx), last.stamp != usedHandover,
            max(last.wallMs, tx.nowMs) - min(last.wallMs, tx.nowMs) < Self.reservedMs
        {
            return
        }
        try tx.set(Self.successor, in: Self.key, to: peer)
    }
}
