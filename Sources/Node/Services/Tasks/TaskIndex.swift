import CRDT
import Kit

/// Finds tasks for lists, and counts them. Names are bytes.
struct TaskIndex: Sendable {
    /// The most tasks that there may be.
    static let maximum = 1_000_000

    /// What lists have to know of a task.
    struct Entry: DocumentEntry {
        let created: HybridTimestamp
        let status: TaskState.Status
        /// Who does it, or did it last; empty for nobody.
        let agent: [UInt8]
        let skills: [[UInt8]]
        /// The only agents that may do it; empty for any.
        let reservedFor: [[UInt8]]

        init(_ state: TaskState) {
            (created, status) = (state.created, state.status)
            agent = Array((state.agent ?? "").utf8)
            skills = state.terms.skills.map { Array($0.utf8) }
            reservedFor = state.terms.reservedFor.map { Array($0.utf8) }
        }
    }

    private(set) var all = DocumentsByAge<Entry>()
    /// The tasks that each agent has claimed.
    private var claims: [[UInt8]: Set<[UInt8]>] = [:]

    var hasRoom: Bool { all.count < Self.maximum }
    func claimed(by agent: [UInt8]) -> Set<[UInt8]> { claims[agent] ?? [] }

    /// Notes what has become of a task; nil if it is gone.
    mutating func note(_ key: [UInt8], _ entry: Entry?) {
        if let before = all.note(key, entry), before.status == .claimed {
            claims[before.agent]?.remove(key)
            if claims[before.agent]?.isEmpty ?? false { claims[before.agent] = nil }
        }
        if let entry, entry.status == .claimed { claims[entry.agent, default: []].insert(key) }
    }
}
