import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// A task's place in its queue: by priority, and then the oldest first.
struct TaskTicket: Comparable, Sendable {
    let priority: Int, createdMs: UInt64, index: Int, task: Name
    /// See `TaskState.subject`.
    let subject: Name
    var isStrict = false
    /// The process that may still have the task's function in its memory.
    var suspendedBy: WorkerInstance?

    static func < (a: Self, b: Self) -> Bool {
        (b.priority, a.createdMs, a.index, a.task) < (a.priority, b.createdMs, b.index, b.task)
    }
}
