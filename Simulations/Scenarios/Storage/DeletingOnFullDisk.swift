import Engine
import Gossip
import JSON
import NodeCore

/// A node fills its disk with values, and another program takes the rest. A client then deletes most of the values, while
/// the power fails again and again. The node has to remove its older snapshot before it can write a smaller one.
struct DeletingOnFullDisk: Scenario {
    static let name = "deleting-on-full-disk"
    static let invariant = "Deleting makes a full node writable again, and loses no other value."

    private static let capacity = 8 << 20

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 1, hasDisks: true, &rng)
        // On so small a disk, old events give way, so the checkers must not expect all of them.
        (options.segmentBytes, options.keptEntries) = (128 << 10, 10_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        var rng = SeededRandom(seed: cluster.seed)
        let node = cluster.nodes[0]
        node.disk!.capacity = Self.capacity
        try cluster.startTogether()
        var count = 0
        while try write(count, cluster) < 300 { count += 1 }
        guard count > 20 else { throw Violation(Self.invariant, "only \(count) values fit") }
        node.disk!.capacity = node.disk!.usedBytes + Self.reserve
        let kept = count / 4
        for number in kept..<count {
            try cluster.writeKey("value-\(number)", nil, at: 0)
            try measure(cluster, forMs: rng.below(20))
            guard rng.oneIn(4) else { continue }
            cluster.losePower([0], downMs: 100)
            try cluster.run(milliseconds: 1_000)
        }
        try measure(cluster, forMs: 20_000)
        for number in 0..<count {
            let status = try cluster.readKey("value-\(number)", at: 0).status
            guard status == (number < kept ? 200 : 404) else {
                throw Violation(Self.invariant, "reading value \(number) of \(count) returns \(status)")
            }
        }
        guard try write(count, cluster) < 300 else {
            throw Violation(Self.invariant, "a write is still refused, with \(node.disk!.freeBytes) bytes free")
        }
    }

    private static var reserve: Int { DiskSpace(capacity: capacity, freeBytes: 0).reserveSize }

    private func write(_ number: Int, _ cluster: Cluster) throws(Violation) -> Int {
        try measure(cluster, forMs: 200)
        let body = Array(#"{"value":"\#(String(repeating: "x", count: 30_000))"}"#.utf8)
        let request = Request.make(.put, "/api/context/\(AgentAction.namespace)/value-\(number)")
        return try cluster.response(request, body, at: 0).0
    }

    /// Lets time pass, and reports the free space as the disk thread would. The last free bytes count as the reserve.
    private func measure(_ cluster: Cluster, forMs: UInt64) throws(Violation) {
        for _ in 0...forMs / 100 {
            let free = cluster.nodes[0].disk!.freeBytes
            let reserved = min(free, Self.reserve)
            let space = DiskSpace(capacity: Self.capacity, freeBytes: free - reserved, reservedBytes: reserved)
            cluster.feed(cluster.nodes[0], .disk(.measured(space)))
            try cluster.run(milliseconds: min(forMs, 100))
        }
    }
}
