import CRDT
import Engine
import Gossip
import JSON

/// Messages that this node, as a mailbox's coordinator, reserves for the clients of its peers until they are taken.
struct Reservations: Sendable {
    /// A request that a peer has forwarded.
    struct Request: Hashable, Sendable {
        let peer: ReplicaID
        let number: UInt64
    }

    struct Reservation: Sendable {
        let request: Request
        let entries: [EntryName]
        /// The newest lease of the entries at the time. A newer one replaces the reservation.
        let leaseVersion: UInt64
        /// The expiry. By then the client has taken the messages, or never will.
        let until: Instant
    }

    private var byAgent: [Name: [Reservation]] = [:]
    private var agents: [Request: Name] = [:]
    /// The time of the next sweep, which removes expired reservations from idle mailboxes.
    private(set) var wake: Instant?
    private static let sweepEveryMs: UInt64 = 10_000

    var count: Int { agents.count }

    /// The mailboxes that have reservations, in order.
    var mailboxes: [Name] { byAgent.keys.sorted() }

    func entries(of agent: Name) -> Set<EntryName> { Set((byAgent[agent] ?? []).flatMap(\.entries)) }

    func entries(of agent: Name, for request: Request) -> [EntryName]? {
        byAgent[agent]?.first { $0.request == request }?.entries
    }

    /// Adds a reservation, replacing an earlier one for the same request.
    mutating func add(_ reservation: Reservation, of agent: Name, now: Instant) {
        release(reservation.request)
        byAgent[agent, default: []].append(reservation)
        agents[reservation.request] = agent
        wake = wake ?? now.advanced(milliseconds: Self.sweepEveryMs)
    }

    mutating func release(_ request: Request) {
        if let agent = agents[request] { remove(of: agent) { $0.request == request } }
    }

    mutating func remove(of agent: Name, where isOver: (Reservation) -> Bool) {
        for reservation in byAgent.removeValue(forKey: agent) ?? [] {
            if isOver(reservation) {
                agents[reservation.request] = nil
            } else {
                byAgent[agent, default: []].append(reservation)
            }
        }
    }

    mutating func sweep(_ now: Instant) {
        guard let wake, wake <= now else { return }
        for agent in byAgent.keys { remove(of: agent) { $0.until <= now } }
        self.wake = byAgent.isEmpty ? nil : now.advanced(milliseconds: Self.sweepEveryMs)
    }
}
