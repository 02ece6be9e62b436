import Engine
import JSON
import ServiceKit

/// The id that a worker process has chosen for itself, and sends on each of its WebSockets.
///
/// Several processes may serve one agent. Without the id, a node could not tell a process that has reconnected, and
/// still runs its tasks, from another one, which would start them a second time.
struct WorkerInstance: Hashable, Sendable {
    /// See `Workers.group`.
    static let commonGroup = "\u{27e8}work\u{27e9}"

    /// Leaves space for `commonGroup` within `Presence.maximumGroupBytes`.
    private static let maximumBytes = 64

    let text: String

    static let type: JSONType<WorkerInstance> = JSONType<String>.text(bytes: 1...maximumBytes, pattern: "^[ -~]+$")
        .converting(
            expecting: "1 to \(maximumBytes) printable ASCII characters",
            read: { text in text.utf8.allSatisfy { (0x20...0x7e).contains($0) } ? WorkerInstance(text: text) : nil },
            write: { $0.text })

    /// The presence group that its sessions join instead of `commonGroup`. This is how peers learn the id.
    var group: String { Self.commonGroup + text }
}

extension Presence.Session {
    /// How many tasks the session takes at a time, and its process; nil unless it has asked for work.
    var work: (limit: Int, instance: WorkerInstance?)? {
        if let limit = groups[WorkerInstance.commonGroup] { return (limit, nil) }
        for (group, limit) in groups {
            if let text = group.dropping(prefix: WorkerInstance.commonGroup) {
                return (limit, WorkerInstance(text: text))
            }
        }
        return nil
    }
}

/// A connection of an agent. A restarted node may give the same connection id to another agent or process.
struct Worker: Hashable, Sendable {
    let connection: ConsumerID
    let agent: Name
    let instance: WorkerInstance?
    var version: String?
}
