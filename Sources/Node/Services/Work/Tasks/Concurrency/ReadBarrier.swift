import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Delays a request until this node has applied all that its peers had written when the request arrived.
///
/// Work with a concurrency key passes it. Its `Permit` then follows those of all work that was accepted before, at any
/// node and whatever the clocks say, as if the client had sent a `Hypha-Clock`.
///
/// A node asks each linked peer for its last entry, with one probe at a time for all waiting requests. It stops waiting
/// for a peer that takes too long, until that probe is complete.
///
/// A probe is an empty frame. The response has the peer's log and the entry's sequence number, as varints.
package struct ReadBarrier: Service, ~Copyable {
    private struct Peer: Sendable {
        /// This node has applied all that the peer had written at this time.
        var readUntil: Instant?
        var probe: (sentAt: Instant, response: EntryName?)?
    }

    private static let patienceMs: UInt64 = 1_000
    private static let responded = WaitKey.condition("read barrier", "")

    private var peers: [ReplicaID: Peer] = [:]

    package init() {}

    /// Nil if the request may continue.
    static func wait<Body>(_ tx: inout Transaction) throws(NodeError) -> Response<Body>? {
        let waitedMs = tx.now.milliseconds(since: tx.call.startedAt)
        guard waitedMs < patienceMs else { return nil }
        var isWaiting = false
        for peer in tx.cluster.linkedPeers where try tx.with(Self.self, { $0.awaits(peer, &$1) }) { isWaiting = true }
        guard isWaiting else { return nil }
        // It polls for entries that follow the response, because a wake-up for each entry would slow down all writes.
        return .retry(
            after: [responded], orAt: tx.now.advanced(milliseconds: min(1 + waitedMs / 2, patienceMs - waitedMs)),
            ms: Int(patienceMs) + 1, else: .catchingUp)
    }

    /// After `wait`: the linked peers for which it has stopped waiting.
    static func unreadPeers(_ tx: borrowing Transaction) -> [ReplicaID] {
        let startedAt = tx.call.startedAt
        let peers = tx.reading(Self.self) { $0.peers }
        return tx.cluster.linkedPeers.filter { id in peers[id]?.readUntil.map { $0 < startedAt } ?? true }
    }

    private mutating func awaits(_ id: ReplicaID, _ tx: inout Transaction) -> Bool {
        var peer = peers[id] ?? Peer()
        defer { peers[id] = peer }
        if let (sentAt, response) = peer.probe, let response, tx.events.hasRead(response) {
            peer = Peer(readUntil: sentAt)
        }
        if let readUntil = peer.readUntil, readUntil >= tx.call.startedAt { return false }
        if let probe = peer.probe { return tx.now.milliseconds(since: probe.sentAt) < Self.patienceMs }
        guard tx.cluster.send(.readBarrier, to: id, { _ in }) else { return false }
        peer.probe = (tx.now, nil)
        return true
    }

    package static let interests = Interests(frames: [.readBarrier])

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .linked(let peer, _), .unlinked(let peer): peers[peer] = nil
        case .frame(.readBarrier, let peer, let bytes) where bytes.isEmpty:
            let log = tx.cluster.myLog
            let sequence = tx.events.vector[log]
            tx.cluster.send(.readBarrier, to: peer) {
                $0.append(varint: log.rawValue)
                $0.append(varint: sequence)
            }
        case .frame(.readBarrier, let peer, let bytes):
            guard let entry = try? Self.entry(in: bytes.span.bytes) else {
                return tx.cluster.closeLink(to: peer, "malformed response to a read barrier")
            }
            peers[peer]?.probe?.response = entry
            tx.wake(Self.responded)
        default: break
        }
    }

    private static func entry(in bytes: RawSpan) throws(DecodeError) -> EntryName {
        var cursor = ByteCursor(bytes)
        return EntryName(log: ReplicaID(try cursor.varint(bytes)), sequence: try cursor.varint(bytes))
    }
}
