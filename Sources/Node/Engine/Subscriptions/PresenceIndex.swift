import CRDT
import JSON

/// The sessions of `Presence` by agent and by queue group, so that no lookup depends on the other sessions.
struct PresenceIndex: Sendable {
    /// A reader that has missed more changes than this reads all sessions again.
    private static let maximumChanges = 4_096

    /// The sessions of each agent at all nodes, visible or not.
    private(set) var byAgent: [Name: [ConsumerID]] = [:]
    private(set) var byGroup: [String: Set<ConsumerID>] = [:]
    /// The keys of `byAgent`.
    private(set) var agents = SortedList<Name>()
    /// The agents of the latest changes, and the number of all changes.
    private var changes: ArraySlice<Name> = []
    private(set) var revision = 0

    /// Notes that a session has opened, changed or ended.
    mutating func replace(_ old: Presence.Session?, with new: Presence.Session?, at seat: ConsumerID) {
        for group in (old?.groups ?? [:]).keys where new?.groups[group] == nil {
            byGroup[group]?.remove(seat)
            if byGroup[group]?.isEmpty == true { byGroup[group] = nil }
        }
        for group in (new?.groups ?? [:]).keys { byGroup[group, default: []].insert(seat) }
        if let agent = old?.agent { noteChange(of: agent) }
        guard old?.agent != new?.agent else { return }
        if let agent = old?.agent { remove(seat, of: agent) }
        guard let agent = new?.agent else { return }
        noteChange(of: agent)
        if byAgent[agent] == nil { agents.insert(agent, <) }
        byAgent[agent, default: []].append(seat)
    }

    private mutating func remove(_ seat: ConsumerID, of agent: Name) {
        guard let at = byAgent[agent]?.firstIndex(of: seat) else { return }
        byAgent[agent]?.remove(at: at)
        guard byAgent[agent]?.isEmpty == true else { return }
        byAgent[agent] = nil
        agents.remove(agent, <)
    }

    mutating func noteChange(of agent: Name) {
        revision += 1
        changes.append(agent)
        if changes.count > Self.maximumChanges { changes.removeFirst() }
    }

    /// Nil if some of the changes since that revision are forgotten.
    func agents(changedSince earlier: Int) -> Set<Name>? {
        revision - earlier > changes.count ? nil : Set(changes.suffix(revision - earlier))
    }
}
