import Gossip

/// Connected agents take turns in one chat. At times one of them crashes, as the holder or in the queue, and stays
/// away for long. `TurnInvariants` checks that the others continue.
final class TurnWorkload: Workload {
    /// The number of agents that never crash at once.
    private static let survivors = 2
    private static let settleLimitMs: UInt64 = 120_000

    private let speakers: [TurnTaker]
    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var invariants = TurnInvariants()

    init(_ cluster: Cluster, _ random: SeededRandom) {
        (self.cluster, self.random) = (cluster, random)
        speakers = (0..<4).map { TurnTaker("speaker-\($0)", cluster) }
    }

    private var living: [TurnTaker] { speakers.filter { $0.state != .stopped } }

    func step() {
        if living.count > Self.survivors, random.oneIn(30), let victim = random.oneIn(2) ? holder : random.pick(living)
        {
            crash(victim)
        }
        if random.oneIn(40) { random.pick(speakers)?.restart() }
        takeTurns()
    }

    private var holder: TurnTaker? { speakers.first { $0.token != nil } }

    private func crash(_ speaker: TurnTaker) {
        cluster.statistics.add(.agentCrashes)
        cluster.trace.line(at: cluster.now, "\(speaker.agent.name) crashes while it is \(speaker.state)")
        speaker.crash()
    }

    private func takeTurns() {
        if let broken = invariants.violation(among: speakers, cluster) {
            return cluster.fail(broken.invariant, broken.detail)
        }
        for speaker in speakers { speaker.step(orConnectTo: cluster.anyNode(&random)) }
    }

    /// Faults often follow each other too quickly for the checker. So the next holder crashes after they have ended,
    /// and all other agents must get the turn again.
    func settle() throws(Violation) {
        invariants.assumeDetection(cluster)
        try takeTurns { holder != nil }
        if let holder { crash(holder) }
        let crashedAt = cluster.now
        try takeTurns { living.allSatisfy { $0.grantedAt > crashedAt } }
        for speaker in speakers { speaker.crash() }
        // Let the nodes see the connections end, before the final checks count their sessions.
        try cluster.run(milliseconds: 1)
    }

    private func takeTurns(until isDone: () -> Bool) throws(Violation) {
        try cluster.eventually("a present agent that asks for the turn gets it", withinMs: Self.settleLimitMs) { _ in
            if !isDone() { takeTurns() }
            return isDone() ? nil : "the agents are \(speakers.map(\.state))"
        }
    }

    /// All invariants of this workload are checked while its agents run.
    func check() {}
}
