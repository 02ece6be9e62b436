import Engine
import Gossip
import JSON

/// The open tasks of other coordinators. A node leaves an agent's capacity to those with a higher priority than its own.
///
/// The other node may be unable to assign them, for example without a majority. So a node yields to a group of tasks only for as
/// long as one of them is assigned every `patienceMs`.
struct RivalTasks: Sendable {
    struct Rival: Equatable, Sendable {
        let priority: Int, need: Workers.Need
    }

    private struct Group: Sendable {
        var count = 0
        /// When this node first yielded since one of the tasks was assigned.
        var yieldedAt: Instant?
    }

    static let patienceMs: UInt64 = 1_000

    private var tasks: [Name: Rival] = [:]
    private var groups: [Int: [Workers.Need: Group]] = [:]

    /// Adds a task, or with nil removes it. Returns whether a task has left its group.
    mutating func note(_ task: Name, _ rival: Rival?) -> Bool {
        let old = tasks[task]
        guard old != rival else { return false }
        tasks[task] = rival
        if let rival { groups[rival.priority, default: [:]][rival.need, default: Group()].count += 1 }
        guard let old, let count = groups[old.priority]?[old.need]?.count else { return false }
        groups[old.priority]?[old.need] = count > 1 ? Group(count: count - 1) : nil
        if groups[old.priority]?.isEmpty == true { groups[old.priority] = nil }
        return true
    }

    /// Whether an agent should get one of these tasks before a task of this node.
    mutating func comeFirst(at agent: Name, before priority: Int, _ tx: borrowing Transaction) -> Bool {
        var yields = false
        for higher in groups.keys.filter({ $0 > priority }) {
            tx.meter.charge(steps: 4 * (groups[higher]?.count ?? 0))
            for need in groups[higher]?.keys.filter({ $0.fits(agent, tx) }) ?? [] {
                let since = groups[higher]?[need]?.yieldedAt ?? tx.now
                groups[higher]?[need]?.yieldedAt = since
                if tx.now.milliseconds(since: since) < Self.patienceMs { yields = true }
            }
        }
        return yields
    }
}
