import CRDT
import Gossip
import JSON

/// The calls at all nodes that wait for a part of a budget, as far as this node has heard of them.
///
/// If each call needs most of a budget, nodes would take the shares from each other for ever, or the node that has them
/// would serve only its own calls. So the older call goes first. The queue decides only the order; budgets hold without it.
struct ShareQueue: Sendable {
    struct Ticket: Hashable, Sendable {
        let ledger: Name, unit: Unit
        let node: ReplicaID
        /// When the call began to wait, on its node's wall clock.
        let sinceMs: UInt64
    }

    /// A node repeats the ticket of a waiting call several times within this period.
    private static let lifetimeMs: UInt64 = 1_000
    /// A call may pass an older one that is more than this many times as large.
    private static let passingRatio: UInt64 = 4

    private var waiting: [Ticket: (amount: UInt64, heardAt: Instant)] = [:]

    func contains(_ ticket: Ticket) -> Bool { waiting[ticket] != nil }

    /// An amount of 0 ends the wait.
    mutating func note(_ ticket: Ticket, amount: UInt64, now: Instant) {
        waiting = waiting.filter { now.milliseconds(since: $0.value.heardAt) < Self.lifetimeMs }
        waiting[ticket] = amount == 0 ? nil : (min(amount, 1 << 40), now)
    }

    /// The amount that calls at other nodes, or only at `node`, get before this one.
    func amount(before ticket: Ticket, wanting amount: UInt64, at node: ReplicaID? = nil, now: Instant) -> UInt64 {
        var sum: UInt64 = 0
        for (other, entry) in waiting where other.ledger == ticket.ledger && other.unit == ticket.unit {
            guard other.node != ticket.node, other.node == node ?? other.node,
                (other.sinceMs, other.node) < (ticket.sinceMs, ticket.node), entry.amount / Self.passingRatio <= amount,
                now.milliseconds(since: entry.heardAt) < Self.lifetimeMs
            else { continue }
            sum += entry.amount
        }
        return sum
    }
}
