import Gossip

/// One of four nodes is repeatedly paused for up to eight seconds, as by a debugger or by swapping.
struct StoppedProcess: Scenario {
    static let name = "stopped-process"
    static let invariant =
        "A node that was paused declares no peer dead, keeps its clock, and is seen as alive within 10 s."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 4
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let others = [0, 1, 2]
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 5_000)
        for _ in 0..<4 {
            let stopMs = 500 + cluster.faults.below(7_500)
            cluster.pause(3, milliseconds: stopMs)
            try cluster.run(milliseconds: stopMs + 1)
            for _ in 0..<20 {
                try check(cluster, "a node that was paused declares no peer dead") { (cluster) throws(Violation) in
                    try cluster.memberViews(of: cluster.nodes[3]).allSatisfy { $0.state != "dead" }
                }
                try check(cluster, "the other nodes see each other as alive") { (cluster) throws(Violation) in
                    try cluster.all(others, take: others, for: "alive")
                }
                try cluster.run(milliseconds: 500)
            }
            try check(cluster, "a node that was paused is seen as alive again") { (cluster) throws(Violation) in
                try cluster.membershipMismatch() == nil
            }
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 5_000)
        try cluster.checkFinalState()
    }
}
