import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Learns, in signals, which agents do well at which skills.
enum SkillSignals {
    /// The strength of the path to an agent without a history.
    private static let unknownStrength = Signal.initialStrength

    /// A success adds `reward` to a path's strength, and a failure multiplies it by `punishment`.
    private static let reward = 0.12

    private static let punishment = 0.25

    /// The minimum strength after a failure. A path that vanished would count as unknown.
    private static let weakest = 0.02

    private static func path(from skill: Name, to agent: Name, _ tx: borrowing Transaction) -> Double? {
        let (scope, pattern) = (RoutingScope.name(for: skill).canonical, agent.canonical)
        return tx.events.signals.reading(
            scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: tx.cluster.stampMs)?.strength
    }

    /// Draws an agent's success rate from the ranking of each of the task's skills, and returns the lowest.
    static func sampleSuccessRate(of agent: Name, for terms: TaskTerms, seed: UInt64, _ tx: borrowing Transaction)
        -> Double
    {
        let pattern = agent.canonical
        var generator = SeededRandom(seed: XXH64.hash(pattern.span.bytes, seed: seed))
        let counts = terms.skills.map {
            tx.events.ranking(of: RoutingScope.name(for: $0)).counts(of: pattern.span.bytes)
        }
        return counts.map { $0.sample(using: &generator) }.min() ?? OutcomeCounts().sample(using: &generator)
    }

    /// Rewards or penalizes the paths to an agent after an attempt, for tasks with `choose: signals`.
    static func mark(_ merit: Merit, of agent: Name, _ terms: TaskTerms, _ tx: inout Transaction) throws(NodeError) {
        guard terms.choice == .signals else { return }
        for skill in terms.skills {
            func emit(_ type: SEMPType, _ value: Double, _ tx: inout Transaction) throws(NodeError) {
                try tx.posting.emit(
                    type, for: agent.text, in: RoutingScope.name(for: skill).text, value: value, trace: terms.id.text)
            }
            let known = path(from: skill, to: agent, tx)
            let strength = known ?? unknownStrength
            if merit == .completed {
                try emit(.reward, min(1, strength + reward) - (known ?? 0), &tx)
            } else {
                // A penalty creates no signal.
                if known == nil { try emit(.proposal, 0, &tx) }
                try emit(.penalty, max(0, strength - max(weakest, strength * punishment)), &tx)
            }
        }
    }
}
