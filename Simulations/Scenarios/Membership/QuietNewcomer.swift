import Gossip

/// A node joins an idle cluster, so all entries that it receives come from the initial repair.
struct QuietNewcomer: Scenario {
    static let name = "quiet-newcomer"
    static let invariant =
        "A node that joins an idle cluster needs one repair, and receives each entry once, in causal order."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 4
        options.agents = 10
        options.postIntervalMs = 200
        options.hopRate = 0.6
        options.filler = 1_000
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<3 { cluster.start(node) }
        cluster.startClientPool()
        try cluster.run(milliseconds: 15_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 5_000)
        // Wait until the nodes have exchanged their version vectors, so that the links are idle.
        try cluster.run(milliseconds: 5_000)
        let frames = cluster.statistics[.framesSent]
        try cluster.run(milliseconds: 10_000)
        try check(cluster, "a quiet cluster sends nothing over its links") { $0.statistics[.framesSent] == frames }

        let links = cluster.statistics[.linksOpened]
        cluster.start(3)
        try cluster.eventually("a newcomer has the history", withinMs: 1_000) { (cluster) throws(Violation) in
            try cluster.disagreement()
        }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 100)
        let metrics = try cluster.metrics(of: cluster.nodes[3])
        // If two nodes dial each other at once, one link replaces the other, and a repair on the old link restarts.
        let spareLinks = cluster.statistics[.linksOpened] - links - 3
        for (name, allowed) in [
            ("hypha_repairs_total", 1...1 + max(0, spareLinks)), ("hypha_replicated_duplicates_total", 0...0),
            ("hypha_replicated_waited_total", 0...0),
        ] {
            try check(
                cluster, "a quiet cluster gives a newcomer its history once and in order: \(name) is in \(allowed)"
            ) {
                _ in allowed.contains(metrics[name] ?? -1)
            }
        }
        try cluster.checkFinalState()
    }
}
