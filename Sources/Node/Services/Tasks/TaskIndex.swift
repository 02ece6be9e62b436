import CRDT
import JSON
import Kit

/// Finds tasks for lists, and counts them.
struct TaskIndex: Sendable {
    static let maximum = 1_000_000

    struct Entry: DocumentEntry {
        let created: HybridTimestamp
        let status: TaskState.Status
        /// Its current or last agent; empty for none.
        let agent: Name
        let skills: [Name]
        /// The only agents that may do it; empty for any.
        let reservedFor: [Name]
        let conversation: Name?

        init(_ state: TaskState) {
            (created, status) = (state.created, state.status)
            agent = state.agent ?? ""
            skills = state.terms.skills
            reservedFor = state.terms.reservedFor
            conversation = state.terms.input.conversation
        }
    }

    private(set) var all = DocumentsByAge<Entry>()
    /// The tasks that each agent has claimed.
    private var claims: [Name: Set<Name>] = [:]

    var hasCapacity: Bool { all.count < Self.maximum }
    func claimed(by agent: Name) -> Set<Name> { claims[agent] ?? [] }

    /// Updates a task's entry; nil removes it.
    mutating func note(_ key: Name, _ entry: Entry?) {
        if let before = all.note(key, entry), before.status == .claimed {
            claims[before.agent]?.remove(key)
            if claims[before.agent]?.isEmpty ?? false { claims[before.agent] = nil }
        }
        if let entry, entry.status == .claimed { claims[entry.agent, default: []].insert(key) }
    }
}
