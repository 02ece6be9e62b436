import Engine
import Gossip
import JSON
import NodeCore

/// Both sides of a partition post more outcomes than their logs retain, so that they must merge snapshots. Then a node
/// restarts, another joins, and an operator resets the ranking on one side of a second partition.
struct RankingsThroughMerges: Scenario {
    static let name = "rankings-through-merges"
    static let invariant =
        "Rankings keep the outcomes of both sides through merges, restarts and joins, and count each once."

    private static let scope = ClientPool.scopes[0]

    func options(_ rng: inout SeededRandom) -> Options { .longAbsence(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func post(_ count: Int, at node: Int) throws(Violation) {
            for _ in 0..<count {
                let pattern = cluster.faults.pick(ClientPool.patterns) ?? ""
                cluster.postOutcome(cluster.faults.oneIn(2), of: pattern, in: Self.scope, at: node)
                try cluster.run(milliseconds: 20)
            }
        }
        func healAndCompare() throws(Violation) {
            try cluster.healAndConverge()
            try cluster.checkRankings(listed: []) { cluster.survives($0) }
        }
        for node in 0..<2 { cluster.start(node) }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try post(20, at: 0)
        cluster.inject(.partition([1]))
        try cluster.run(milliseconds: 30_000)
        try post(2 * cluster.options.keptEntries, at: 0)
        try post(3 * cluster.options.keptEntries, at: 1)
        try healAndCompare()
        try check(cluster, "short logs make nodes merge snapshots") { $0.nodes.contains { $0.snapshots > 0 } }

        try cluster.restartNow(1)
        try post(10, at: 1)
        cluster.start(2)
        try healAndCompare()

        try cluster.isolate([1])
        try post(10, at: 1)
        let ranking = "/api/rankings/\(Self.scope)" as URLText
        try cluster.expect(
            204..<205, "an operator resets a ranking", .delete(ranking), by: cluster.nodes[0].operatorCredential, [],
            at: 0)
        // The reading of this outcome shows the reset to the oracle.
        try post(1, at: 0)
        try healAndCompare()
        try cluster.everywhere("a reset also forgets concurrent outcomes", .get(ranking)) { _, rows in
            let counts = (rows.array ?? []).flatMap { [$0["successes"], $0["failures"]] }
            return abs(counts.reduce(0) { $0 + ($1?.number ?? 0) } - 1) < 1e-6
        }
    }
}

extension Cluster {
    /// Posts a reward or a penalty through the write history. The request arrives within the next milliseconds.
    func postOutcome(_ isSuccess: Bool, of pattern: String, in scope: String, at node: Int) {
        let (key, type) = (PostedID(&faults), isSuccess ? "reward" : "penalty")
        let body =
            #"{"id":"\#(key.text)","type":"\#(type)","scope":"\#(scope)","trace_id":"t0","agent_id":"agent-0","#
            + #""payload":{"pattern":"\#(pattern)","value":0.1}}"#
        let event = PostedEvent(
            key: key, scope: scope, parents: [], body: Array(body.utf8), traits: Traits(scope, type, 0))
        statistics.add(.events)
        begin(.event(writeHistory.add(event), other: false), agent: 0, at: node, level: .local)
    }
}
