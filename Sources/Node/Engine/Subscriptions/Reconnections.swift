import CRDT
import Gossip
import JSON

/// The agents and nodes that have just lost a connection, and may still come back. It is a part of `Presence`.
struct Reconnections: Sendable {
    /// Keys that are each kept for `Presence.reconnectMs`. If there are too many, the oldest periods end early.
    struct Periods<Key: Hashable & Comparable & Sendable>: Sendable {
        private struct End: Comparable {
            let at: Instant, key: Key

            static func < (a: Self, b: Self) -> Bool { (a.at, a.key) < (b.at, b.key) }
        }

        private(set) var ends: [Key: Instant] = [:]
        /// One entry for each key. It is earlier than the key's end if the period has begun again since.
        private var heap = Heap<End>()

        var wake: Instant? { isOverfull ? Instant(microseconds: 0) : heap.min?.at }
        private var isOverfull: Bool { ends.count > Presence.maximumLingering }

        func contains(_ key: Key) -> Bool { ends[key] != nil }

        /// Begins a key's period, or begins it again.
        mutating func begin(_ key: Key, now: Instant) {
            let end = now.advanced(milliseconds: Presence.reconnectMs)
            if ends.updateValue(end, forKey: key) == nil { heap.insert(End(at: end, key: key)) }
        }

        mutating func takeEnded(now: Instant) -> [Key] {
            var ended: [Key] = []
            while let first = heap.min, first.at <= now || isOverfull {
                heap.removeMin()
                if let end = ends[first.key], end > first.at {
                    heap.insert(End(at: end, key: first.key))
                } else {
                    ends[first.key] = nil
                    ended.append(first.key)
                }
            }
            return ended
        }
    }

    /// Whether sessions that this node does not know yet are expected. After its start, its own clients have to reconnect.
    /// After a new link, the peer and the others on its side have to send their lists.
    private enum Settling: Equatable {
        case starting
        case until(Instant)
        case settled
    }

    private(set) var agents = Periods<Name>()
    private(set) var nodes = Periods<ReplicaID>()
    private var settling = Settling.starting
    private var changedAgents: Set<Name> = []

    var isSettled: Bool { settling == .settled }

    /// When `advance` is due.
    var wake: Instant? {
        guard changedAgents.isEmpty else { return Instant(microseconds: 0) }
        let periodEnd = Instant.earliest(agents.wake, nodes.wake)
        guard case .until(let end) = settling else { return periodEnd }
        return .earliest(periodEnd, end)
    }

    mutating func noteChange(of agent: Name) { changedAgents.insert(agent) }

    mutating func noteLoss(of agent: Name, now: Instant) { agents.begin(agent, now: now) }

    mutating func noteLoss(of node: ReplicaID, now: Instant) { nodes.begin(node, now: now) }

    mutating func expectSessions(forMs ms: UInt64, now: Instant) {
        let end = now.advanced(milliseconds: ms)
        switch settling {
        case .starting: settling = .until(max(end, now.advanced(milliseconds: Presence.reconnectMs)))
        case .until(let earlier): settling = .until(max(end, earlier))
        case .settled: settling = .until(end)
        }
    }

    /// Ends the periods that are over, and reports whose presence may have changed. Called once for every input.
    mutating func advance(now: Instant, into occurrences: inout [Occurrence]) {
        if settling == .starting { expectSessions(forMs: Presence.reconnectMs, now: now) }
        guard let due = wake, due <= now else { return }
        let changed = exchange(&changedAgents, with: []).union(agents.takeEnded(now: now))
        occurrences += changed.sorted().map { .presenceChanged(agent: $0) }
        var concernsAll = !nodes.takeEnded(now: now).isEmpty
        if case .until(let end) = settling, end <= now { (settling, concernsAll) = (.settled, true) }
        if concernsAll { occurrences.append(.presenceChanged(agent: nil)) }
    }
}
