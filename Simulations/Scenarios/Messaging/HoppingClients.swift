import CRDT
import Gossip

/// Twelve resuming clients, some of them slow, move between four nodes that are partitioned, killed and shut down. A
/// third of the runs have short retention, and half have disks.
struct HoppingClients: Scenario {
    static let name = "hopping-clients"
    static let invariant =
        "A client that resumes at another node gets no duplicates, and misses no event without a reported "
        + "gap."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 4
        options.clients = 12
        options.agents = 8
        options.postIntervalMs = 150 + rng.below(200)
        options.duplicateIDRate = 0.1
        options.keptEntries = rng.below(3) == 0 ? 100 : 0
        options.disks = rng.below(2) == 0 ? Options.allDisks(4) : 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.run(milliseconds: 5_000)
        for _ in 0..<3 {
            let side = Int(cluster.faults.below(4))
            cluster.inject(.partition([side]))
            try cluster.run(milliseconds: 1_000 + cluster.faults.below(8_000))
            cluster.heal()
            try cluster.run(milliseconds: cluster.faults.below(4_000))
            cluster.inject(.crash(Int(cluster.faults.below(4)), downMs: 200 + cluster.faults.below(4_000)))
            try cluster.run(milliseconds: 1_000 + cluster.faults.below(6_000))
            cluster.inject(.leave(Int(cluster.faults.below(4)), awayMs: 500 + cluster.faults.below(4_000)))
            try cluster.run(milliseconds: 2_000 + cluster.faults.below(6_000))
        }
        try cluster.run(milliseconds: 10_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 20_000, eventsMs: 15_000)
        try check(cluster, "clients have resumed, some at a node that was behind them") {
            $0.statistics[.resumes] >= 40 && $0.statistics[.aheadResumes] >= 1
        }
        try cluster.checkFinalState()
    }
}

/// Two new nodes find each other first, and then a restarted node with a long history. A client resumes at a new node
/// that has received only a part of the restarted node's previous log. That log is retired, so the client's cursor no
/// longer mentions it.
struct ResumeAtNewcomer: Scenario {
    static let name = "resume-at-newcomer"
    static let invariant = "A node that has not read a retirement yet does not redeliver the events of the retired log."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        (options.disks, options.bytesPerMs) = (Options.allDisks(1), 200)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let client = Client(
            number: 0, rng: SeededRandom(seed: 0), interests: [.events, .bus], budget: nil, wantsAll: true)
        cluster.clientPool.clients = [client]
        func connect(at node: Int) throws(Violation) {
            client.suggestedNodes = [node]
            cluster.connect(client.number)
            try cluster.run(milliseconds: 100)
        }
        try cluster.startTogether()
        cluster.publishJob(at: 0)
        let padding = Array(#"{"value":"\#(String(repeating: "x", count: 20_000))"}"#.utf8)
        for _ in 0..<8 {
            try cluster.expect(
                200..<300, "a key is written", AgentAction(operation: .context(key: 0)).request, padding, at: 0)
        }
        try cluster.restartNow(0)
        cluster.publishJob(at: 0)
        try cluster.run(milliseconds: 20_000)
        try connect(at: 0)
        cluster.drop(client)

        let retired = cluster.nodes[0].replica
        try check(cluster, "a cursor leaves out a retired log") { _ in
            client.cursor.flatMap(CompactVector.init(cursor:))?.entries.contains { $0.matches(retired) } == false
        }
        for node in [1, 2] { cluster.crash(node) }
        cluster.cut(Cut.between([0], [1, 2]))
        cluster.startAll()
        cluster.publishJob(at: 1)
        try cluster.run(milliseconds: 5_000)
        cluster.heal()
        try cluster.eventually("a new node reads the history", withinMs: 60_000) {
            $0.nodes[2].read[retired] > 0 ? nil : "node 2 has none of it"
        }
        try check(cluster, "the history arrives in several parts") {
            $0.nodes[2].read[retired] < $0.nodes[0].read[retired]
        }
        try connect(at: 2)
        try cluster.awaitConvergence(trustMs: 20_000, eventsMs: 20_000)
        try cluster.checkResumingClients()
    }
}
