import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// A client writes on the larger side of a partition, and reads with its clock at the node that is cut off. Later the
/// writer restarts, so the clock names a log of which that node has never heard.
struct LateWrite: Scenario {
    static let name = "late-write"
    static let invariant = "A read with the clock of an absent member's write gets 503, however long the absence lasts."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        (options.knowsAll, options.forgetMs) = (false, 20_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.writeKey("door", 1, at: 1)
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([0])
        try cluster.expectRead(503, after: cluster.writeDoor(2, at: 1), at: 0, Self.invariant)
        try cluster.restartNow(1)
        let clock = try cluster.writeDoor(3, at: 1)
        try cluster.passAYear()
        try cluster.expectRead(503, after: clock, at: 0, Self.invariant)
        try cluster.healAndConverge()
        try cluster.expectRead(200, after: clock, at: 0, "a late write arrives")
        try cluster.expectKey("door", 3, at: [0], "a late write arrives")
    }
}

/// A node without a disk writes a key and is replaced. The only copy is on the disk of a member that is switched off.
struct CopyOnAbsentDisk: Scenario {
    static let name = "copy-on-absent-disk"
    static let invariant = "A write is lost only once its writer and every absent member have left the roster."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 4, &rng)
        options.disks = Options.allDisks(3)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.writeKey("door", 1, at: 3)
        try cluster.run(milliseconds: 10_000)
        try cluster.isolate([2, 3])
        let clock = try cluster.writeDoor(2, at: 3)
        try cluster.run(milliseconds: 1_000)
        for node in [2, 3] { cluster.crash(node) }
        cluster.heal()
        cluster.start(3)
        try cluster.run(milliseconds: 20_000)
        try cluster.expectRead(503, after: clock, at: 0, Self.invariant)
        try cluster.removeMember(2, at: 0)
        try cluster.run(milliseconds: 5_000)
        try cluster.expectRead(200, after: clock, at: 0, "the removal of the absent member ends the wait")
    }
}

extension Cluster {
    /// Writes the key `door`, and returns a clock that covers the write.
    fileprivate func writeDoor(_ value: Int, at node: Int) throws(Violation) -> CompactVector {
        try writeKey("door", value, at: node)
        let log = ReplicaID(nodes[node].logs.last ?? 0)
        return CompactVector(log, sequence: nodes[node].read[log])
    }

    fileprivate func expectRead(
        _ expected: UInt16, after clock: CompactVector, at node: Int, _ guarantee: String
    ) throws(Violation) {
        let (status, body) = try ask(nodes[node], .get("/api/context/\(AgentAction.namespace)/\("door")"), after: clock)
        if let violation { throw violation }
        guard status != expected else { return }
        throw Violation(guarantee, "node \(node): \(status) \(String(decoding: body, as: UTF8.self))")
    }
}
