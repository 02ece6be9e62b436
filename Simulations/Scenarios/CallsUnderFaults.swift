import CRDT
import Gossip

/// Runs `CallWorkload`: first without faults, and then with crashes and partitions.
struct CallsUnderFaults: Scenario {
    static let name = "calls-under-faults"
    static let invariant =
        "A suspended step continues when its call has ended, and a replay receives the same outcomes."

    func options(_ rng: inout SeededRandom) -> Options { RandomWorkflows().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        for isCalm in [true, false] {
            let workload = CallWorkload(cluster, SeededRandom(seed: cluster.faults.next()), isCalm: isCalm)
            for _ in 0..<120 {
                if !isCalm { RandomWorkflows.strike(cluster) }
                workload.step()
                try cluster.run(milliseconds: 500)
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
}
