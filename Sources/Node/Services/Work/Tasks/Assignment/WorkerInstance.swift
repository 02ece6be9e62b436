import Engine
import JSON
import ServiceKit

/// The id that a worker process has chosen for itself, and sends on each of its WebSockets.
///
/// Several processes may serve one agent. Without the id, a node could not tell a process that has reconnected, and
/// still runs its tasks, from another one, which would start them a second time.
struct WorkerInstance: Hashable, Sendable {
    /// Leaves space for `Workers.group` within `Presence.maximumGroupBytes`.
    private static let maximumBytes = 64

    let text: String

    static let type: JSONType<WorkerInstance> = JSONType<String>.text(bytes: 1...maximumBytes, pattern: "^[ -~]+$")
        .converting(
            expecting: "1 to \(maximumBytes) printable ASCII characters",
            read: { text in text.utf8.allSatisfy { (0x20...0x7e).contains($0) } ? WorkerInstance(text: text) : nil },
            write: { $0.text })

    /// The presence group that its sessions join instead of `Workers.group`. This is how peers learn the id.
    var group: String { Workers.group + text }
}

extension Presence.Session {
    /// How many tasks the session takes at a time, and its process; nil unless it has asked for work.
    var work: (limit: Int, instance: WorkerInstance?)? {
        if let limit = groups[Workers.group] { return (limit, nil) }
        for (group, limit) in groups {
            if let text = group.dropping(prefix: Workers.group) { return (limit, WorkerInstance(text: text)) }
        }
        return nil
    }
}
