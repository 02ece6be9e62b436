import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Kills and restarts each of five in-memory nodes `rounds` times under light load, and checks their `GrowthLimits`.
private struct RestartLoop {
    static let size = 5
    let rounds: Int

    /// The pause between two restarts; each process runs for five such pauses. A node keeps its record of a retired log
    /// (the log of a dead process) until the entries that could depend on it are dropped (`keptEntries`) and their ids
    /// have expired (`memoryMs`), which requires a long enough run.
    var restMs: UInt64 = 9_000
    /// Whether processes run long enough to drop their records of the retired logs of dead processes.
    private var forgetsRetirements: Bool { restMs >= 9_000 }
    /// The time for which version vectors may still name the log of a dead process. A log is retired five seconds after
    /// its writer is known to be gone and all nodes have read it to the same end. That takes longer if the node that
    /// should retire it is killed first.
    private var retirementMs: UInt64 { forgetsRetirements ? 60_000 : 120_000 }

    /// The time until all nodes know of a death, plus one round of announcements, in which dead members are forgotten.
    static let lookMs: UInt64 = 10_000

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        if cluster.options.keptEntries > 0 { try shortenAuditLog(cluster) }
        cluster.startClientPool()
        try cluster.run(milliseconds: 2_000)
        var bounded = GrowthLimits()
        var ends: [UInt64] = []
        for turn in 0..<rounds * Self.size {
            let victim = turn % Self.size
            ends.append(cluster.now)
            cluster.crash(victim)
            try cluster.run(milliseconds: 200 + cluster.faults.below(800))
            cluster.start(victim)
            try cluster.eventually("the restarted node is seen as alive", withinMs: 10_000) {
                (cluster) throws(Violation) in
                try cluster.membershipMismatch()
            }
            try cluster.run(milliseconds: restMs)
            let bounds = bounds(cluster, ends: ends)
            for node in cluster.nodes { try bounded.look(at: node, of: cluster, bounds) }
            cluster.figures = bounded.figures
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }

    /// Makes the audit log expire like everything else. It records the clients' deletions, by default for 400 days, and a
    /// node tracks a log for as long as it stores one of its events.
    private func shortenAuditLog(_ cluster: Cluster) throws(Violation) {
        let policy = Array(#"{"max_age_ms":\#(cluster.options.memoryMs)}"#.utf8)
        try cluster.expect(200..<201, "an operator can set a policy", .put("/api/retention/hypha.audit"), policy, at: 0)
    }

    /// The limit of each gauge. It depends only on the processes that ended within a recent window, not on their total.
    private func bounds(_ cluster: Cluster, ends: [UInt64]) -> [GrowthLimits.Gauge: Int] {
        func lives(within ms: UInt64) -> Int {
            Self.size + ends.reversed().prefix { cluster.now - $0 <= ms * 1_000 }.count
        }
        let options = cluster.options
        var bounds: [GrowthLimits.Gauge: Int] = [
            // Vectors name the log of a process until it is retired.
            .vectorEntries: lives(within: retirementMs),
            // A member whose address was taken over is forgotten like any other dead member.
            .members: lives(within: options.forgetMs + Self.lookMs),
            .membersGone: lives(within: options.forgetMs + Self.lookMs),
        ]
        guard options.keptEntries > 0, forgetsRetirements else { return bounds }
        // Limit the number of logs that a node tracks. It tracks a log while it stores any of the log's entries or
        // their ids, and keeps the record of the log's retirement until the entries that could depend on it are gone
        // too. Retention drops entries in blocks, so allow the time for writing twice `keptEntries`.
        let pace = Double(options.agents) * 1_000 / Double(options.postIntervalMs)
        let keptMs = UInt64(Double(options.keptEntries) * 2_000 / pace)
        let window = lives(within: keptMs + options.memoryMs + 2 * retirementMs)
        bounds[.logs] = window
        bounds[.logSlots] = window
        bounds[.events] = 2 * options.keptEntries
        return bounds
    }
}

extension Options {
    /// Five nodes under light load. With `isShort`, all retention windows are short enough to expire within minutes.
    fileprivate static func treadmill(isShort: Bool) -> Options {
        var options = Options.withoutServices
        options.size = RestartLoop.size
        options.agents = 3
        options.postIntervalMs = 1_000
        options.subscribersPerNode = 0
        options.roamers = 1
        guard isShort else { return options }
        options.keptEntries = 40
        options.memoryMs = 20_000
        options.operationsMs = 15_000
        options.tombstonesMs = 20_000
        options.forgetMs = 20_000
        return options
    }
}

/// A hundred restarts, which is short enough for every sweep.
struct Restarts: Scenario {
    static let name = "restarts"
    static let invariant =
        "Five in-memory nodes restart 20 times each, and their state does not grow with the restarts."

    func options(_ rng: inout SeededRandom) -> Options { .treadmill(isShort: true) }
    func run(_ cluster: Cluster) throws(Violation) { try RestartLoop(rounds: 20).run(cluster) }
}

/// Restarts so frequent that a joining node receives the logs of dozens of dead processes. Some of those logs have no
/// entries left, only the record of their retirement, on which later entries depend.
struct HastyRestarts: Scenario {
    static let name = "hasty-restarts"
    static let invariant = "A joining node catches up even if its peers run for only seconds each."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.treadmill(isShort: true)
        options.keptEntries = 100
        options.memoryMs = 60_000
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try RestartLoop(rounds: 20, restMs: 1_000).run(cluster)
    }
}

/// 2,500 restarts with short retention windows.
struct ManyRestarts: Scenario {
    static let name = "many-restarts"
    static let invariant =
        "Five in-memory nodes restart 500 times each, and their state does not grow with the restarts."
    static let isLong = true

    func options(_ rng: inout SeededRandom) -> Options { .treadmill(isShort: true) }
    func run(_ cluster: Cluster) throws(Violation) { try RestartLoop(rounds: 500).run(cluster) }
}

/// 2,500 restarts with the default retention windows.
struct ManyRestartsByDefault: Scenario {
    static let name = "many-restarts-default"
    static let invariant =
        "Five peers with default settings, each restarted 500 times, keep their vectors and tables small."
    static let isLong = true

    func options(_ rng: inout SeededRandom) -> Options { .treadmill(isShort: false) }
    func run(_ cluster: Cluster) throws(Violation) { try RestartLoop(rounds: 500).run(cluster) }
}

/// Three durable nodes restart in turn, and each start writes a log of its own.
struct CrashLoop: Scenario {
    static let name = "crash-loop"
    static let invariant = "After 10,000 restarts, version vectors and cursors are as short as after 30."
    static let isLong = true

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.durable(3, &rng)
        (options.profile, options.keptEntries, options.memoryMs) = (.fast, 40, 5_000)
        (options.subscribersPerNode, options.segmentBytes) = (0, 32 << 10)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        let early = try restart(0..<30, cluster)
        let late = try restart(30..<10_000, cluster)
        cluster.figures = [
            "after 30 restarts: \(early.logs) logs in a vector, \(early.cursor) characters in a cursor",
            "after 10,000 restarts: \(late.logs) logs in a vector, \(late.cursor) characters in a cursor",
        ]
        try check(cluster, Self.invariant) { _ in late.logs <= early.logs && late.cursor <= early.cursor }
    }

    /// Restarts a node and writes there in each round. Returns the longest vector and cursor at the end.
    private func restart(_ rounds: Range<Int>, _ cluster: Cluster) throws(Violation) -> (logs: Int, cursor: Int) {
        // A large value makes snapshots frequent, so that a start reads few segments.
        let (write, body) = (
            AgentAction(operation: .context(key: 0)), #"{"value":"\#(String(repeating: "x", count: 10_000))"}"#
        )
        for round in rounds {
            cluster.crash(round % 3)
            cluster.start(round % 3)
            try cluster.run(milliseconds: 100)
            let (status, _) = try cluster.response(write.request, Array(body.utf8), at: round % 3)
            guard status < 300 else {
                throw Violation("a restarted node accepts a write", "\(status) in round \(round)")
            }
        }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.run(milliseconds: 5_000)
        let logs = cluster.running.compactMap { $0.core?.engine.kernel.cluster.log }
        let cursors = logs.map { log in
            var text: [UInt8] = []
            CompactVector(log.seen(through: log.end - 1)).encode(into: &text)
            return text.count
        }
        return (logs.map(\.vector.entries.count).max() ?? 0, cursors.max() ?? 0)
    }
}
