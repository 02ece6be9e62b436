import Gossip

/// A random run with three more nodes and a low mesh limit, so that not all nodes are linked to each other.
struct RandomPartialMesh: Scenario {
    static let name = "random-partial-mesh"
    static let invariant = "The invariants of random runs also hold when nodes link only to a few neighbours."

    private var randomRun = RandomRun()

    mutating func prepare(seed: UInt64, keep: Plan?) {
        var schedule = keep ?? Plan(seed: seed)
        if keep == nil {
            schedule.options.size += 3
            schedule.options.meshLimit = 1 + seed % 4
        }
        randomRun.prepare(seed: seed, keep: schedule)
    }

    var plan: Plan? { randomRun.plan }

    func options(_ rng: inout SeededRandom) -> Options { randomRun.options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) { try randomRun.run(cluster) }
}
