import Gossip

/// Runs the property tests of the CRDTs, without any nodes.
struct ValuesMerge: Scenario {
    static let name = "values-merge"
    static let invariant = "Documents, counters, signals and version vectors converge in any order of writes."

    func options(_ rng: inout SeededRandom) -> Options { Options() }

    func run(_ cluster: Cluster) throws(Violation) {
        var laws = CRDTLaws(seed: cluster.seed)
        try laws.check(histories: 2_000)
    }
}
