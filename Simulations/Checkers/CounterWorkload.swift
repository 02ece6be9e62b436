import Context
import Engine
import Gossip
import JSON
import NodeCore

/// Raises counters in shared context with `If-Match`, at random nodes.
///
/// Each ETag may be accepted only once. A second acceptance is excused only by a fault that can hide the first from the
/// key's next coordinator (`Cluster.interruptions`). Graceful restarts and joins are no such faults. They seldom occur
/// alone in a fault schedule, so `check` restarts one more node after the run.
final class CounterWorkload: Workload {
    /// Enough keys that each node is likely to coordinate one.
    private static let keys = (0..<8).map { "k\($0)" }
    /// The time that nodes may need to find each other again after a fault has ended.
    private static let recoveryUs: UInt64 = 30_000_000

    private unowned let cluster: Cluster
    private var random: SeededRandom
    /// For each key, the last versions that clients have seen, with the newest last.
    private var versions: [String: [(tag: String, value: Int)]] = [:]
    /// The first successful write for each key and ETag.
    private var accepted: [String: Acknowledgement] = [:]
    /// `Cluster.interruptions` when it was last read, and the last time at which it had changed or a fault was active.
    private var interruptions = 0
    private var interruptedAt: UInt64?

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    var acceptedCount: Int { accepted.count }

    func step() {
        noteInterruptions()
        guard let key = random.pick(Self.keys), let reader = cluster.anyNode(&random) else { return }
        guard let known = versions[key] else { return write(key, 0, if: ["If-None-Match": "*"], at: reader) }
        cluster.send(.get("/api/context/progress/counter-\(key)"), to: reader) { [self] response in
            if response.status == 404 { versions[key] = nil } else { remember(key, response) }
        }
        // Also send the previous ETag, as a slow client would. Only a coordinator that lacks a write accepts it.
        for (tag, value) in known.reversed() {
            guard let node = cluster.anyNode(&random) else { return }
            write(key, value + 1, if: ["If-Match": "\"\(tag)\""], at: node)
        }
    }

    private func write(_ key: String, _ value: Int, if condition: [String: String], at node: Node) {
        let request = Request.make(.put, "/api/context/progress/counter-\(key)", headers: condition)
        cluster.send(request, #"{"value":\#(value)}"#, to: node) { [self] (response) throws(Violation) in
            guard response.isSuccess else { return }
            remember(key, response)
            if let tag = condition["If-Match"] { try noteAcceptance(of: "\(tag) of \(key)", response.source) }
        }
    }

    private func remember(_ key: String, _ response: Response) {
        guard let tag = response.tag, let value = response.json["value"]?.number else { return }
        let known = versions[key] ?? []
        if !known.contains(where: { $0.tag == tag }) { versions[key] = known.suffix(1) + [(tag, Int(value))] }
    }

    private func noteAcceptance(of version: String, _ second: Acknowledgement) throws(Violation) {
        guard let first = accepted.updateValue(second, forKey: version) else { return }
        noteInterruptions()
        if let interruptedAt, min(first.at, second.at) < interruptedAt + Self.recoveryUs { return }
        throw Violation(
            "an ETag is accepted only once",
            "\(version) was accepted at node \(first.node) (\(first.at) µs) and node \(second.node) (\(second.at) µs)")
    }

    private func noteInterruptions() {
        if interruptions != cluster.interruptions || cluster.isInterrupted { interruptedAt = cluster.now }
        interruptions = cluster.interruptions
    }

    func settle() { noteInterruptions() }

    func check() throws(Violation) {
        // Without a disk, the only seed node would not find its cluster again.
        let candidates = cluster.running.filter { $0.disk != nil || $0.index > 0 || cluster.options.knowsAll }
        guard cluster.nodes.count > 1, let node = random.pick(candidates) else { return }
        if let interruptedAt { try cluster.run(until: interruptedAt + Self.recoveryUs) }
        try restart(node, everyMs: 20)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 30_000 + cluster.clockSpreadMs)
    }

    /// Restarts a node gracefully while clients send requests at this interval.
    func restart(_ node: Node, everyMs intervalMs: UInt64) throws(Violation) {
        try run(steps: 20, everyMs: intervalMs)
        cluster.leave(node.index)
        let limit = cluster.now + 15_000_000
        while node.isRunning {
            guard cluster.now < limit else { throw Violation("a leaving node exits", "node \(node.index)") }
            try run(steps: 1, everyMs: intervalMs)
        }
        try run(steps: Int(random.below(20)), everyMs: intervalMs)
        cluster.start(node.index)
        try run(steps: 30, everyMs: intervalMs)
    }

    func run(steps: Int, everyMs intervalMs: UInt64) throws(Violation) {
        for _ in 0..<steps {
            step()
            try cluster.run(milliseconds: intervalMs)
        }
    }
}
