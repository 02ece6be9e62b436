import CRDT
import Context
import Engine
import Gossip
import JSON
import NodeCore

/// A node passes its last entries to one peer and is replaced. The third node learns of the replacement before it reads
/// those entries.
struct ReplacedWriter: Scenario {
    static let name = "replaced-writer"
    static let invariant = "Nodes do not compact past the entries of a replaced member that a peer still holds."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        (options.operationsMs, options.bytesPerMs) = (1_000, 200)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.isolate([2])
        try cluster.writeBacklog(at: 2)
        for node in [2, 1] { try cluster.reward(at: node) }
        try cluster.run(milliseconds: 15_000)
        cluster.cut(Cut.between([1], [0, 2]))
        try cluster.run(milliseconds: 40_000)
        cluster.crash(0)
        cluster.inject(.wipe(downMs: 100), cluster.nodes[2])
        cluster.heal()
        try cluster.run(milliseconds: 20_000)
        cluster.start(0)
        try cluster.healAndConverge()
        try cluster.expectZero(FinalStateInvariants.approximations)
    }
}

/// All machines lose power. Two nodes without disks start first and meet, and the node with the disk follows.
struct LateDisk: Scenario {
    static let name = "late-disk"
    static let invariant = "Empty nodes wait for the member that has the state, so nothing is compacted without it."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        (options.disks, options.knowsAll, options.operationsMs, options.skewMs) = (1 << 2, true, 200, 0)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.reward(at: 2)
        for node in 0..<3 { cluster.crash(node) }
        for node in 0..<2 { cluster.start(node) }
        for _ in 0..<28 { try cluster.reward(at: 0) }
        try cluster.expectJoining([0, 1], Self.invariant)
        cluster.start(2)
        try cluster.healAndConverge()
        try cluster.expectZero(FinalStateInvariants.approximations)
    }
}

/// A node returns from a partition over a slow link. Meanwhile a third node has written more entries and died, and the
/// remaining peer has applied them and retired the dead node's log.
struct RetiredWhileAway: Scenario {
    static let name = "retired-while-away"
    static let invariant = "A node that is catching up reports no write as lost that its peer holds in a retired log."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        (options.forgetMs, options.bytesPerMs) = (20_000, 200)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.writeKey("first", 1, at: 2)
        try cluster.run(milliseconds: 1_000)
        cluster.cut(Cut.between([1], [0, 2]))
        cluster.statistics.add(.partitions)
        try cluster.writeBacklog(at: 2)
        let clock = CompactVector(cluster.nodes[2].read)
        try cluster.run(milliseconds: 20_000)
        cluster.crash(2)
        try cluster.run(milliseconds: 60_000)
        cluster.heal()
        try cluster.eventually("the nodes meet again", withinMs: 60_000) { cluster in
            cluster.nodes[1].core?.engine.kernel.cluster.replication.isBehindPeer == true ? nil : "node 1 has no link"
        }
        try cluster.reward(at: 1, after: clock)
        try cluster.run(milliseconds: 10_000)
        try cluster.expectZero("hypha_clock_lost_total")
    }
}

/// A cluster retires the log of a member that is only cut off. The member returns, and its snapshot is slow.
struct DistantReturn: Scenario {
    static let name = "distant-return"
    static let invariant = "A node reports no write as lost that a returning member holds."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 7, &rng)
        (options.forgetMs, options.bytesPerMs, options.keptEntries) = (20_000, 40, 60)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.writeKey("first", 1, at: 6)
        try cluster.run(milliseconds: 5_000)
        try cluster.isolate([6])
        try cluster.run(milliseconds: 60_000)
        try cluster.overflowLog(at: 6)
        try cluster.writeBacklog(at: 6)
        let clock = CompactVector(cluster.nodes[6].read)
        cluster.heal()
        try cluster.eventually("all running nodes see each other as alive", withinMs: 60_000) {
            (cluster) throws(Violation) in
            try cluster.membershipMismatch()
        }
        for _ in 0..<20 {
            for node in 0..<6 { try cluster.reward(at: node, after: clock) }
            try cluster.run(milliseconds: 1_000)
        }
        try cluster.expectZero("hypha_clock_lost_total")
    }
}

/// A disk loses a write. The only other copy is at a member that has just been cut off.
struct DistantCopy: Scenario {
    static let name = "distant-copy"
    static let invariant = "A damaged node queries every member before it gives up an entry."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 4, hasDisks: true, &rng)
        options.segmentBytes = 1 << 20
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.run(milliseconds: 5_000)
        let (holder, others) = (1, [2, 3])
        cluster.cut(Cut.between([0, holder], others))
        cluster.statistics.add(.partitions)
        for key in ["first", "damaged-key", "third", "fourth"] { try cluster.writeKey(key, 1, at: 0) }
        try cluster.run(milliseconds: 2_500)
        cluster.damage("damaged-key", at: 0)
        cluster.cut(Cut.between([holder], [0] + others))
        cluster.start(0)
        try cluster.run(milliseconds: 10_000)
        try cluster.healAndConverge()
        try cluster.expectZero("hypha_log_lost_total")
    }
}

extension Cluster {
    /// Writes a megabyte, which takes five seconds over a link of 200 bytes a millisecond.
    func writeBacklog(at node: Int) throws(Violation) {
        let body = Array(#"{"value":"\#(String(repeating: "x", count: 20_000))"}"#.utf8)
        for _ in 0..<50 {
            let request = Request.put("/api/context/\(AgentAction.namespace)/padding")
            try expect(200..<300, "writes succeed during a partition", request, body, at: node)
        }
    }

    fileprivate func expectZero(_ counter: String) throws(Violation) {
        for node in running {
            let value = try metrics(of: node)[counter]
            if value != 0 { throw Violation("\(counter) stays 0", "\(value ?? -1) at node \(node.index)") }
        }
    }
}
