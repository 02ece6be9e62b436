import CRDT
import Gossip
import JSON

/// The time of each agent's latest heartbeat, at any node (docs/reference/agents.md).
///
/// Like `Presence`, this is soft state. A node sends the heartbeats that it takes to its peers, and the whole table over each
/// new link. It also passes on those from a peer that it loses, which may not have reached the others (Cachin, Guerraoui and
/// Rodrigues, 2011, "Lazy Reliable Broadcast"). The table merges by maximum.
///
/// Only the beginning and the end of an agent's heartbeats are written to the log (`PresenceField.beating`). From these, a
/// node that starts without peers knows who may have sent one just before.
///
/// A frame is `completeSinceMs`, a count, and for each heartbeat the agent's name and the time. Numbers are varints.
package struct Heartbeats: Sendable {
    /// For each of the two generations. It is the default limit of agents.
    private static let maximumCount = 1_000_000
    private static let perFrame = 1_000
    /// How long a registration or a heartbeat keeps an agent present.
    static let timeoutMs: UInt64 = 300_000
    /// How long a heartbeat is known. Its end has normally been written after half of this.
    private static let generationMs = 2 * Heartbeats.timeoutMs

    private struct Heartbeat {
        /// Milliseconds since the Unix epoch.
        let atMs: UInt64
        /// The peer that has sent it. Nil once this node has sent it to all its peers.
        var sender: ReplicaID?
    }

    /// `recent` becomes `older` at `rotateAtMs`, which drops that table.
    private var recent: [Name: Heartbeat] = [:], older: [Name: Heartbeat] = [:]
    private var rotateAtMs: UInt64 = 0
    /// Heartbeats before this time may be missing: the earliest start of this node and of the peers that it has heard from.
    private(set) var completeSinceMs: UInt64
    private var unsent: [(agent: Name, atMs: UInt64)] = []

    init(startedMs: UInt64) { completeSinceMs = startedMs }

    /// The time of an agent's latest heartbeat. It expires at the same time at all nodes, whenever they rotate their tables.
    package func latest(of agent: Name, nowMs: UInt64) -> UInt64? {
        (recent[agent] ?? older[agent]).flatMap { $0.atMs + Self.generationMs > nowMs ? $0.atMs : nil }
    }

    /// An upper bound for the number of agents.
    package var count: Int { recent.count + older.count }
    package var agents: some Sequence<Name> { [recent.keys, older.keys].joined() }
    var hasUnsent: Bool { !unsent.isEmpty }

    /// Records a heartbeat that this node has taken.
    mutating func add(_ agent: Name, nowMs: UInt64) {
        merge(agent, atMs: nowMs, from: nil, nowMs: nowMs)
        unsent.append((agent, nowMs))
    }

    private mutating func merge(_ agent: Name, atMs: UInt64, from sender: ReplicaID?, nowMs: UInt64) {
        // The clock may have been ahead at the start.
        completeSinceMs = min(completeSinceMs, nowMs)
        if nowMs >= rotateAtMs { (older, recent, rotateAtMs) = (recent, [:], nowMs + Self.generationMs) }
        guard atMs > latest(of: agent, nowMs: nowMs) ?? 0, atMs + Self.generationMs > nowMs else { return }
        guard recent.count < Self.maximumCount || recent[agent] != nil else { return }
        recent[agent] = Heartbeat(atMs: atMs, sender: sender)
    }

    // MARK: - Peers

    /// Queues the heartbeats from a peer whose last link has closed.
    mutating func unlinked(_ peer: ReplicaID) {
        for (agent, heartbeat) in sorted(where: { $0.sender == peer }) {
            unsent.append((agent, heartbeat.atMs))
            if recent[agent] != nil { recent[agent]?.sender = nil } else { older[agent]?.sender = nil }
        }
    }

    /// The frames with the heartbeats that this node has taken or queued since the last call.
    mutating func takeUnsent() -> [[UInt8]] { frames(exchange(&unsent, with: [])) }

    /// The frames for a peer that has just been linked.
    func whole() -> [[UInt8]] { frames(sorted { _ in true }.map { ($0, $1.atMs) }) }

    private func sorted(where isIncluded: (Heartbeat) -> Bool) -> [(key: Name, value: Heartbeat)] {
        older.merging(recent) { $1 }.filter { isIncluded($0.value) }.sorted { $0.key < $1.key }
    }

    /// Only the last frame has this node's `completeSinceMs`, because the receiver's table is not complete before.
    private func frames(_ heartbeats: [(agent: Name, atMs: UInt64)]) -> [[UInt8]] {
        stride(from: 0, to: max(1, heartbeats.count), by: Self.perFrame).map { start in
            let part = heartbeats[start...].prefix(Self.perFrame)
            var out: [UInt8] = []
            out.append(varint: part.endIndex == heartbeats.endIndex ? completeSinceMs : .max)
            out.append(varint: UInt64(part.count))
            for (agent, atMs) in part {
                out.append(varint: UInt64(agent.text.utf8.count))
                out += agent.text.utf8
                out.append(varint: atMs)
            }
            return out
        }
    }

    mutating func receive(_ bytes: RawSpan, from peer: ReplicaID, nowMs: UInt64) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let sinceMs = try cursor.varint(bytes)
        for _ in 0..<(try cursor.count(bytes, limit: Self.perFrame)) {
            let agent = Name(try cursor.text(bytes, limit: 64 << 10))
            // A time from a clock that runs ahead would keep the agent present for too long.
            let atMs = min(try cursor.varint(bytes), nowMs + Heartbeats.timeoutMs)
            merge(agent, atMs: atMs, from: peer, nowMs: nowMs)
        }
        completeSinceMs = min(completeSinceMs, sinceMs)
    }
}
