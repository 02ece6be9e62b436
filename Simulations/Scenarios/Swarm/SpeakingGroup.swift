/// Agents that take turns in one chat, each at a fixed node, while `TurnInvariants` watches them.
struct SpeakingGroup {
    let speakers: [TurnTaker]
    private let homes: [Int]
    private let cluster: Cluster
    private var invariants = TurnInvariants()

    /// The cluster must have converged.
    init(at homes: [Int], of cluster: Cluster) {
        (self.homes, self.cluster) = (homes, cluster)
        speakers = homes.indices.map { TurnTaker("speaker-\($0)", cluster) }
        assumeDetection()
    }

    /// Starts the time within which the chat must continue. See `TurnInvariants.assumeDetection`.
    mutating func assumeDetection() { invariants.assumeDetection(cluster) }

    /// Lets each agent take one step, and advances time.
    mutating func run(milliseconds: UInt64) throws(Violation) {
        if let broken = invariants.violation(among: speakers, cluster) { throw broken }
        for (speaker, home) in zip(speakers, homes) { speaker.step(orConnectTo: cluster.nodes[home]) }
        try cluster.run(milliseconds: milliseconds)
    }

    /// Runs the agents until a condition holds, for at most two minutes.
    mutating func run(until invariant: String, _ isDone: () throws(Violation) -> Bool) throws(Violation) {
        let limit = cluster.now + 120_000_000
        while try !isDone() {
            guard cluster.now < limit else { throw Violation(invariant, "the agents are \(speakers.map(\.state))") }
            try run(milliseconds: 250)
        }
    }

    /// Runs until this agent holds the turn, and returns its token.
    mutating func awaitTurn(of speaker: TurnTaker) throws(Violation) -> Int {
        try run(until: "a present agent that asks for the turn gets it") { speaker.token != nil }
        return speaker.token ?? 0
    }

    /// Runs until each agent that has a connection has had another turn.
    mutating func awaitRound() throws(Violation) {
        let (start, speakers) = (cluster.now, speakers)
        try run(until: "a present agent that asks for the turn gets it") {
            speakers.allSatisfy { $0.grantedAt > start || $0.turns > 0 && $0.agent.node == nil }
        }
    }

    func stop() { for speaker in speakers { speaker.crash() } }
}
