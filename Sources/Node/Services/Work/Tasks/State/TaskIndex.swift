import CRDT
import JSON
import ServiceKit

/// Finds tasks for lists, and counts them.
struct TaskIndex: Sendable {
    static let maximum = 1_000_000

    /// A class, so that the free slots of the index's hash table are small.
    final class Entry: DocumentEntry {
        let created: HybridTimestamp, summary: TaskSummary

        var status: TaskState.Status { summary.status }

        init(_ summary: TaskSummary, created: HybridTimestamp) { (self.summary, self.created) = (summary, created) }
    }

    private(set) var all = DocumentsByAge<Entry>()
    /// The tasks that each agent has claimed.
    private var claims: [Name: Set<Name>] = [:]

    /// The number of tasks that each agent has completed, and the sum of their `completedInMs`.
    private(set) var completed: [Name: (count: Int, ms: UInt64)] = [:]

    /// The posted tasks and the steps that have a pending question.
    var asking: [Name: AskingTask] = [:]

    var claimants: some Collection<Name> { claims.keys }
    func claimed(by agent: Name) -> Set<Name> { claims[agent] ?? [] }

    func checkInvariants() {
        let (byAgent, byStatus) = (claims.values.reduce(0) { $0 + $1.count }, all.count(of: .claimed))
        precondition(byAgent == byStatus, "agents have claimed \(byAgent) tasks, but \(byStatus) are claimed")
        let (done, finished) = (completed.values.reduce(0) { $0 + $1.count }, all.count(of: .completed))
        precondition(done == finished, "agents have completed \(done) tasks, but \(finished) are completed")
    }

    /// Most writes, such as heartbeats and the commits of a journal, leave a task's entry as it is.
    mutating func note(_ key: Name, _ summary: TaskSummary, created: HybridTimestamp) {
        if let known = all[key], known.created == created, known.summary == summary { return }
        note(key, Entry(summary, created: created))
    }

    /// Updates a task's entry; nil removes it.
    mutating func note(_ key: Name, _ entry: Entry?) {
        let (before, entry) = (all.note(key, entry)?.summary, entry?.summary)
        if let before, let ms = before.completedInMs, let sum = completed[before.agent] {
            completed[before.agent] = sum.count > 1 ? (sum.count - 1, sum.ms - ms) : nil
        }
        if let entry, let ms = entry.completedInMs {
            let sum = completed[entry.agent] ?? (0, 0)
            completed[entry.agent] = (sum.count + 1, sum.ms + ms)
        }
        if let before, before.status == .claimed {
            claims[before.agent]?.remove(key)
            if claims[before.agent]?.isEmpty ?? false { claims[before.agent] = nil }
        }
        if let entry, entry.status == .claimed { claims[entry.agent, default: []].insert(key) }
    }
}

/// The offered tasks that are claimed, counted by agent.
struct ClaimedSteps: Sendable {
    private var claimants: [Name: Name] = [:]
    private var counts: [Name: Int] = [:]

    var agents: [Name] { Array(counts.keys) }
    func count(of agent: Name) -> Int { counts[agent] ?? 0 }

    func checkInvariants() {
        let total = counts.values.reduce(0, +)
        precondition(total == claimants.count, "agents have claimed \(total) steps, but \(claimants.count) are claimed")
    }

    mutating func note(_ task: Name, claimedBy agent: Name?) {
        let old = exchange(&claimants[task], with: agent)
        guard old != agent else { return }
        if let old { counts[old] = counts[old].flatMap { $0 > 1 ? $0 - 1 : nil } }
        if let agent { counts[agent, default: 0] += 1 }
    }
}
