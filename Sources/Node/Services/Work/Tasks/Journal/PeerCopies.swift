import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Finds out whether a second node has a write, which is the acknowledgement level `peer`. The engine's levels are
/// chosen by the client, and do not apply to the commands of services.
///
/// A frame is a `Kind`, a log and a sequence number. A peer confirms a request as soon as it has applied that entry.
struct PeerCopies: Sendable {
    private enum Kind: UInt8 { case request, confirmation }

    /// The limit for each table. A client whose request is forgotten gets 503, and repeats it.
    private static let maximumCount = 4_096
    private static let repeatMs: UInt64 = 1_000

    /// By log: the latest request, and the last entry that any peer has confirmed.
    private var requested = Cache<ReplicaID, (sequence: UInt64, at: Instant)>(maximumCount: maximumCount)
    private var confirmed = Cache<ReplicaID, UInt64>(maximumCount: maximumCount)
    /// The requests of peers for entries that have not arrived yet.
    private var incoming: [(peer: ReplicaID, entry: EntryName)] = []

    /// Whether this node sees no live peer, so that its own copy has to do.
    static func isAlone(_ tx: borrowing Transaction) -> Bool {
        let me = tx.cluster.me
        return !tx.cluster.members.contains { $0.state == .alive && $0.replica != me }
    }

    /// Whether a peer has an entry. If that is unknown, the linked peers are asked.
    mutating func isCopied(_ entry: EntryName, _ tx: inout Transaction) -> Bool {
        if confirmed[entry.log] ?? 0 >= entry.sequence || Self.isAlone(tx) { return true }
        if let last = requested[entry.log], last.sequence >= entry.sequence,
            tx.now.milliseconds(since: last.at) < Self.repeatMs
        {
            return false
        }
        requested[entry.log] = (entry.sequence, tx.now)
        for peer in tx.cluster.linkedPeers { Self.send(.request, entry, to: peer, &tx) }
        return false
    }

    var awaitsEntries: Bool { !incoming.isEmpty }

    mutating func confirmArrivals(_ tx: inout Transaction) {
        guard !incoming.isEmpty else { return }
        for request in exchange(&incoming, with: []) { receive(.request, request.entry, from: request.peer, &tx) }
    }

    mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .linked: requested.removeAll()
        case .unlinked(let peer):
            incoming.removeAll { $0.peer == peer }
            requested.removeAll()
            confirmed.removeAll()
        case .frame(.journalCopies, let peer, let bytes):
            guard let (kind, entry) = try? Self.decode(bytes.span.bytes) else {
                return tx.cluster.closeLink(to: peer, "malformed frame about the copy of a commit")
            }
            receive(kind, entry, from: peer, &tx)
        default: break
        }
    }

    private mutating func receive(_ kind: Kind, _ entry: EntryName, from peer: ReplicaID, _ tx: inout Transaction) {
        switch kind {
        case .confirmation: confirmed[entry.log] = max(entry.sequence, confirmed[entry.log] ?? 0)
        case .request where tx.events.hasRead(entry): Self.send(.confirmation, entry, to: peer, &tx)
        case .request: if incoming.count < Self.maximumCount { incoming.append((peer, entry)) }
        }
    }

    private static func send(_ kind: Kind, _ entry: EntryName, to peer: ReplicaID, _ tx: inout Transaction) {
        tx.cluster.send(.journalCopies, to: peer) {
            $0.append(kind.rawValue)
            $0.append(varint: entry.log.rawValue)
            $0.append(varint: entry.sequence)
        }
    }

    private static func decode(_ bytes: RawSpan) throws(DecodeError) -> (Kind, EntryName) {
        var cursor = ByteCursor(bytes)
        guard let kind = Kind(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "kind") }
        return (kind, EntryName(log: ReplicaID(try cursor.varint(bytes)), sequence: try cursor.varint(bytes)))
    }
}
