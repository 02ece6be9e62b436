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

    /// The number of tasks that each agent has completed, and the sum of their `completedInMs`.
    private(set) var completed: [Name: (count: Int, ms: UInt64)] = [:]

    func checkInvariants() {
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
    }
}
