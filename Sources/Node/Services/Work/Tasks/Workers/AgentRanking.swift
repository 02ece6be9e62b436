import CRDT
import Engine
import JSON

/// The agents that take work, by skill and in the order in which a coordinator prefers them. Choosing an agent for a task
/// therefore looks only at the first few, however many are idle.
struct AgentRanking: Sendable {
    /// The lowest is preferred.
    struct Rank: Comparable, Sendable {
        let agent: Name
        /// Whether none of its connections has capacity.
        var isFull = false
        /// Its `Reputation.qualityInTasks` in tenths. Reputations that differ little count as equal, or one agent would get
        /// everything.
        let quality: Int
        /// The number of tasks that it holds.
        var load = 0
        let price: Double
        /// Whether all its connections are at other nodes.
        let isRemote: Bool

        static func < (a: Self, b: Self) -> Bool {
            (a.isFull ? 1 : 0, b.quality, a.load, a.price, a.isRemote ? 1 : 0, a.agent)
                < (b.isFull ? 1 : 0, a.quality, b.load, b.price, b.isRemote ? 1 : 0, b.agent)
        }
    }

    private var agents: [Name: (rank: Rank, skills: Set<Name>)] = [:]
    /// By skill, and all agents under nil.
    private var lists: [Name?: SortedList<Rank>] = [:]

    func rank(of agent: Name) -> Rank? { agents[agent]?.rank }
    func skills(of agent: Name) -> Set<Name> { agents[agent]?.skills ?? [] }

    /// Adds an agent, or moves it.
    mutating func set(_ rank: Rank, skills: Set<Name>) {
        if let known = agents[rank.agent], known == (rank, skills) { return }
        remove(rank.agent)
        agents[rank.agent] = (rank, skills)
        for key in Self.keys(skills) { lists[key, default: SortedList()].insert(rank, <) }
    }

    mutating func remove(_ agent: Name) {
        guard let (rank, skills) = agents.removeValue(forKey: agent) else { return }
        for key in Self.keys(skills) {
            lists[key]?.remove(rank, <)
            if lists[key]?.isEmpty == true { lists[key] = nil }
        }
    }

    private static func keys(_ skills: Set<Name>) -> [Name?] { [nil] + skills.map(Optional.some) }

    /// Visits the agents that have the rarest of some skills, the best first, until `body` returns false.
    func forEachCandidate(for skills: [Name], _ body: (Rank) -> Bool) {
        lists[skills.min { lists[$0]?.count ?? 0 < lists[$1]?.count ?? 0 }]?.forEach(body)
    }
}
