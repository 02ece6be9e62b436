import CRDT
import Gossip

/// Runs `SagaWorkload` with many executions: first without faults, and then with crashes and partitions.
struct RandomWorkflows: Scenario {
    static let name = "random-workflows"
    static let invariant =
        "Random workflows end as a reference interpreter says, respect their guards, and undo their finished steps."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.durable(3, &rng)
        (options.agents, options.roamers, options.clients) = (1, 0, 0)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        for isCalm in [true, false] {
            let workload = SagaWorkload(
                cluster, SeededRandom(seed: cluster.faults.next()), count: isCalm ? 50 : 30, isCalm: isCalm)
            for _ in 0..<60 {
                if !isCalm { Self.strike(cluster) }
                workload.step()
                try cluster.run(milliseconds: isCalm ? 500 : 1_000)
            }
            cluster.heal()
            cluster.startAll()
            try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
            try workload.settle()
            try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 5_000)
            try workload.check()
        }
        try cluster.checkFinalState()
    }

    /// Sometimes crashes or restarts nodes, or starts or ends a partition.
    static func strike(_ cluster: Cluster) {
        let node = Int(cluster.faults.below(3))
        switch cluster.faults.below(30) {
        case 0 where cluster.running.count > 1: cluster.crash(node)
        case 1, 2, 3: cluster.startAll()
        case 4, 5, 6: cluster.cut(Cut.between([node], cluster.nodes.indices.filter { $0 != node }))
        case 7, 8: cluster.heal()
        default: break
        }
    }
}
