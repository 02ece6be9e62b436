import Engine
import Gossip
import JSON
import NodeCore

/// `simulate swarm`: five agents, one at each node, learn which of three approaches works best, and take turns to
/// report their results in a chat. During a partition, the best approach stops working on the smaller side.
///
/// The agents know nothing of the success rates. Each lets its node choose an approach, tries it, and posts a reward or
/// a penalty. Every figure in the report counts responses that they have got.
struct LearningSwarm: Scenario {
    static let name = "swarm"
    static let invariant = "Each side of a partition learns its own best approach, and its agents keep taking turns."

    private struct Phase {
        let title: String
        let seconds: UInt64
        var isPartitioned = false
        /// The percentage of successful tries, by side and then by approach.
        var rates = [usualRates, usualRates]
        let note: String
    }

    private static let scope = "dates"
    private static let approaches = ["parser", "regex", "guess"]
    private static let usualRates: [UInt64] = [95, 60, 10]
    private static let sides = [[0, 1], [2, 3, 4]]
    private static let sideNames = ["Side A: n0–n1", "Side B: n2–n4"]
    private static let stepMs: UInt64 = 500
    private static let phases = [
        Phase(title: "Before the partition", seconds: 30, note: "The agents find the best approach."),
        Phase(
            title: "During the partition", seconds: 75, isPartitioned: true, rates: [[0, 60, 10], usualRates],
            note: "The parser fails on side A, which changes to the next best approach. Both sides keep talking."),
        Phase(
            title: "After the heal", seconds: 30,
            note: "The parser works again. The ranking adds the evidence of both sides, and is the same at all nodes."),
    ]

    var command: String { "swift run simulate swarm" }

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = Self.sides.joined().count
        // The script is the only client.
        (options.agents, options.roamers, options.clients, options.subscribersPerNode) = (1, 0, 0, 0)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        var group = SpeakingGroup(at: Array(cluster.nodes.indices), of: cluster)
        cluster.charts = Self.sideNames.map {
            ShareChart(title: "\($0), share of the choices", options: Self.approaches, start: cluster.now)
        }
        for phase in Self.phases {
            if phase.isPartitioned {
                cluster.inject(.partition(Self.sides[0]))
            } else if !cluster.network.cuts.isEmpty {
                cluster.heal()
            }
            let (start, turnsBefore) = (cluster.now, group.speakers.map(\.turns))
            for _ in 0..<phase.seconds * 1_000 / Self.stepMs {
                for (side, nodes) in Self.sides.enumerated() {
                    for node in nodes { work(as: group.speakers[node], on: side, phase, cluster) }
                }
                try group.run(milliseconds: Self.stepMs)
            }
            try report(phase, from: start, turns: zip(group.speakers, turnsBefore).map { $0.turns - $1 }, cluster)
        }
        group.stop()
        try cluster.healAndCheck()
    }

    /// Chooses an approach, tries it, and reports the outcome.
    private func work(as speaker: TurnTaker, on side: Int, _ phase: Phase, _ cluster: Cluster) {
        guard let node = speaker.agent.node else { return }
        speaker.agent.send(.post("/api/rankings/\(Self.scope)/choose"), #"{"patterns":\#(Self.approaches)}"#) {
            (response) throws(Violation) in
            guard let approach = response.json["pattern"]?.text.flatMap(Self.approaches.firstIndex) else {
                throw Violation("every side chooses one of the given patterns", "\(response.json)")
            }
            let hasWorked = cluster.faults.below(100) < phase.rates[side][approach]
            cluster.charts[side].add(approach, at: cluster.now)
            cluster.postOutcome(hasWorked, of: Self.approaches[approach], in: Self.scope, at: node.index)
            speaker.message = "\(Self.approaches[approach]): \(hasWorked)"
        }
    }

    /// Checks that each side has learnt and talked in a phase that has just ended, and adds a table to the report.
    private func report(_ phase: Phase, from start: UInt64, turns: [Int], _ cluster: Cluster) throws(Violation) {
        let lastSeconds = phase.seconds / 3
        let choices = cluster.charts.map { $0.totals(in: cluster.now - lastSeconds * 1_000_000..<cluster.now) }
        for (side, rates) in phase.rates.enumerated() {
            let best = rates.firstIndex { $0 == rates.max() } ?? 0
            guard choices[side].count(where: { $0 >= choices[side][best] }) == 1 else {
                throw Violation("agents learn to choose the best approach most often", "\(phase.title): \(choices)")
            }
        }
        if turns.contains(0) {
            throw Violation("a present agent that asks for the turn gets it", "\(phase.title): \(turns)")
        }
        let shares = Self.approaches.enumerated().map { approach, name in
            let values = zip(choices, phase.rates).map { counts, rates in
                let percent = Int((100 * Double(counts[approach]) / Double(counts.reduce(0, +))).rounded())
                return "\(percent) % (works in \(rates[approach]) %)"
            }
            return (label: "chose \(name)", values: values)
        }
        let talk = (label: "turns taken", values: Self.sides.map { nodes in "\(nodes.reduce(0) { $0 + turns[$1] })" })
        cluster.comparisons.append(
            Comparison(
                title: "\(phase.title), from \(start / 1_000_000) to \(cluster.now / 1_000_000) s",
                sides: Self.sideNames,
                rows: shares + [talk], notes: [phase.note, "The shares are those of the last \(lastSeconds) s."]))
    }
}
