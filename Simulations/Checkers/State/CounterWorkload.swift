import Context
import Engine
import Gossip
import JSON
import NodeCore

/// Raises counters in shared context with `If-Match`, at random nodes. Each write has a higher value than all before it.
///
/// Each ETag may be accepted only once, also across partitions and crashes. A refused write must have no effect, unless a
/// fault can have made its node send it to two coordinators (`Cluster.interruptions`). Graceful restarts and joins are no such
/// faults. They seldom occur alone in a fault schedule, so `check` restarts one more node after the run.
final class CounterWorkload: Workload {
    /// Enough keys that each node is likely to coordinate one.
    private static let keys = (0..<8).map { "k\($0)" }
    /// The time that nodes may need to find each other again after a fault has ended.
    private static let recoveryUs: UInt64 = 30_000_000

    private unowned let cluster: Cluster
    private var random: SeededRandom
    /// For each key, the last ETags that clients have seen, with the newest last.
    private var versions: [String: [String]] = [:]
    /// The first successful write for each key and ETag.
    private var accepted: [String: Acknowledgement] = [:]
    private var lastValue = 0
    /// The values that clients have read, and when each write that got 412 was sent.
    private var readValues: Set<Int> = []
    private var refusals: [Int: UInt64] = [:]
    /// `Cluster.interruptions` when it was last read, and the last time at which it had changed or a fault was active.
    private var interruptions = 0
    private var interruptedAt: UInt64?

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    var acceptedCount: Int { accepted.count }

    func step() {
        noteInterruptions()
        guard let key = random.pick(Self.keys), let reader = cluster.anyNode(&random) else { return }
        guard let known = versions[key] else { return write(key, if: ["If-None-Match": "*"], at: reader) }
        cluster.send(.get("/api/context/progress/counter-\(key)"), to: reader) { [self] (response) throws(Violation) in
            if response.status == 404 { versions[key] = nil }
            guard let value = response.json["value"]?.number.map({ Int($0) }) else { return }
            remember(key, response)
            readValues.insert(value)
            try checkRefusal(of: value)
        }
        // Also send the previous ETag, as a slow client would. Only a coordinator that lacks a write accepts it.
        for tag in known.reversed() {
            guard let node = cluster.anyNode(&random) else { return }
            write(key, if: ["If-Match": "\"\(tag)\""], at: node)
        }
    }

    private func write(_ key: String, if condition: [String: String], at node: Node) {
        lastValue += 1
        let value = lastValue
        let request = Request.make(.put, "/api/context/progress/counter-\(key)", headers: condition)
        cluster.send(request, #"{"value":\#(value)}"#, to: node) { [self] (response) throws(Violation) in
            if response.status == 412 { refusals[value] = response.source.at }
            guard response.isSuccess else { return try checkRefusal(of: value) }
            remember(key, response)
            if let tag = condition["If-Match"] { try noteAcceptance(of: "\(tag) of \(key)", response.source) }
        }
    }

    private func remember(_ key: String, _ response: Response) {
        let known = versions[key] ?? []
        if let tag = response.tag, !known.contains(tag) { versions[key] = known.suffix(1) + [tag] }
    }

    private func checkRefusal(of value: Int) throws(Violation) {
        guard let sentAt = refusals[value], readValues.contains(value), !isExcused(since: sentAt) else { return }
        throw Violation(
            "a refused write has no effect", "the value \(value), sent at \(sentAt) µs, got 412 and was read")
    }

    private func noteAcceptance(of version: String, _ second: Acknowledgement) throws(Violation) {
        guard let first = accepted.updateValue(second, forKey: version) else { return }
        if cluster.mayDecideTwice, isExcused(since: min(first.at, second.at)) { return }
        throw Violation(
            "an ETag is accepted only once",
            "\(version) was accepted at node \(first.node) (\(first.at) µs) and node \(second.node) (\(second.at) µs)")
    }

    private func isExcused(since sentAt: UInt64) -> Bool {
        noteInterruptions()
        return interruptedAt.map { sentAt < $0 + Self.recoveryUs } ?? false
    }

    private func noteInterruptions() {
        if interruptions != cluster.interruptions || cluster.isInterrupted { interruptedAt = cluster.now }
        interruptions = cluster.interruptions
    }

    func settle() { noteInterruptions() }

    func check() throws(Violation) {
        guard cluster.running.count > 1, let node = random.pick(cluster.running) else { return }
        if let interruptedAt { try cluster.run(until: interruptedAt + Self.recoveryUs) }
        try restart(node, everyMs: 20)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 30_000 + cluster.clockSpreadMs)
    }

    /// Restarts a node gracefully while clients send requests at this interval. The disk of a node that gives up keys is
    /// slow at that moment, so that the news of the change overtakes its last writes.
    func restart(_ node: Node, everyMs intervalMs: UInt64) throws(Violation) {
        try run(steps: 20, everyMs: intervalMs)
        cluster.inject(.disk(node.index, .slow(ms: 20 * intervalMs)))
        try run(steps: 10, everyMs: intervalMs)
        cluster.leave(node.index)
        let limit = cluster.now + 15_000_000
        while node.isRunning {
            guard cluster.now < limit else { throw Violation("a leaving node exits", "node \(node.index)") }
            try run(steps: 1, everyMs: intervalMs)
        }
        try start(node, everyMs: intervalMs)
    }

    func start(_ node: Node, everyMs intervalMs: UInt64) throws(Violation) {
        if let other = cluster.anyNode(&random) { cluster.inject(.disk(other.index, .slow(ms: 20 * intervalMs))) }
        try run(steps: 10, everyMs: intervalMs)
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
