import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The messages between the deciders and the consumers of groups, within this node and between nodes.
struct GroupMail: ~Copyable, Sendable {
    /// `inbox` has the group messages that this node has yet to process, and `outbox` the encoded frames that it has
    /// yet to send to each peer.
    var inbox: [(from: ReplicaID, group: String, message: GroupMessage)] = []

    var outbox: [ReplicaID: [[UInt8]]] = [:]

    /// The approximate size limit of a frame.
    private static let frameBytes = 64 << 10

    private static let maximumUnsentBytes = 16 << 20

    /// Sends a message to a node. A message to this node is received in the same loop iteration.
    mutating func send(_ message: GroupMessage, of group: String, to node: ReplicaID, _ watch: borrowing ClusterWatch) {
        guard node != watch.view.me else { return inbox.append((node, group, message)) }
        var frames = outbox.removeValue(forKey: node) ?? []
        if frames.isEmpty { frames.append([]) }
        message.encode(group, into: &frames[frames.count - 1])
        // An event shares its frame with the assignment that follows it.
        if case .event = message {} else if frames[frames.count - 1].count >= Self.frameBytes { frames.append([]) }
        outbox[node] = frames
    }

    /// Whether the link to a peer has no capacity for events. A link that overflows is closed.
    func isCongested(_ node: ReplicaID, _ watch: borrowing ClusterWatch, _ tx: borrowing Transaction) -> Bool {
        node != watch.view.me
            && outbox[node, default: []].reduce(tx.cluster.unsentBytes(to: node)) { $0 + $1.count }
                > Self.maximumUnsentBytes
    }
}
