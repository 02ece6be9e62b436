/// One run of a `DurableFunction` as its client and its workers have seen it, and the invariants of that history.
final class FunctionRun {
    enum Host: CaseIterable { case execution, postedTask }

    /// The worker of steps is not registered, and that of posted tasks claims them by id. So neither gets the open
    /// tasks of other workloads.
    static let stepAgent = "caller", taskAgent = "journalist", callee = "callee"

    let id: String, host: Host, isStrict: Bool, function: DurableFunction
    let startedAt: UInt64
    var start: Acknowledgement?
    /// Whether the client has seen it end. A merge may reopen it.
    var hasEnded = false
    var isRepaired = false, isCancelled = false
    /// A child whose retention had ended before a retry could continue it.
    var expiredChild: String?
    /// The results that the called agent has sent, by the input of the call.
    var callResults: [String: [String]] = [:]
    var children: Set<String> = []
    /// The line at the last acknowledged suspension, which its worker has kept in memory.
    var suspension: JournalWorker.Line?
    /// The longest list of outcomes that was acknowledged, and the acknowledged heads by their numbers.
    private(set) var acknowledged: [String] = []
    private var heads: [Substring: String] = [:]

    init(id: String, host: Host, isStrict: Bool, function: DurableFunction, at now: UInt64) {
        (self.id, self.host, self.isStrict, self.function, startedAt) = (id, host, isStrict, function, now)
    }

    var task: String { host == .execution ? "\(id):run" : id }
    var agent: String { host == .execution ? Self.stepAgent : Self.taskAgent }
    var path: String { host == .execution ? "/api/executions/\(id)" : "/api/tasks/\(id)" }
    /// Whether its cleanup pauses until the client has repaired it. That holds for about half of the cancelled executions.
    var hasBuggyCleanup: Bool { isCancelled && host == .execution && function.operations.count.isMultiple(of: 2) }
    var expectedEnding: String { function.operations.contains(.endlessWait) ? "cancelled" : "completed" }

    func mayEnd(as status: String?) -> Bool { status == expectedEnding || status == "failed" && expiredChild != nil }

    private var singleLine: String {
        isStrict
            ? "a strict task has a single line of acknowledged commits"
            : "without a partition or lost copies, no acknowledged step begins again"
    }

    /// Records an acknowledged commit. `floor` is the number of outcomes that were acknowledged before its request.
    func noteCommit(_ head: String, outcomes: [String], floor: Int, mayBranch: Bool) throws(Violation) {
        let rival = heads.updateValue(head, forKey: head.prefix { $0 != "." }) ?? head
        let isOnLine = rival == head && outcomes.count >= floor && zip(outcomes, acknowledged).allSatisfy { $0 == $1 }
        guard isOnLine || mayBranch else {
            throw Violation(singleLine, "\(id): \(outcomes) at \(head), after \(acknowledged) and \(rival)")
        }
        if outcomes.count > acknowledged.count { acknowledged = outcomes }
    }

    /// Checks the task and the journal of a run that has ended.
    func checkEnding(_ task: JSON, _ entries: [JSON], mayBranch: Bool) throws(Violation) {
        let position = try function.replay(entries)
        guard mayBranch || position.outcomes.starts(with: acknowledged) else {
            throw Violation(singleLine, "\(id) has ended with \(position.outcomes), after \(acknowledged)")
        }
        // A restart on another side deletes the line of the cleanup.
        let mayHaveLostLine = mayBranch && function.operations.contains(.restart)
        if task["cleanup"]?["status"]?.text == "completed", position.next != .confirmCancellation, !mayHaveLostLine {
            throw Violation("a completed cleanup is in the journal", "\(position.outcomes): \(task)")
        }
        if expiredChild != nil, task["status"]?.text == "failed", position.next == .fail { return }
        guard expectedEnding == "completed", position.next != .complete || task["result"]?.text != position.text
        else { return }
        throw Violation("a result follows from the outcomes in its journal", "\(position.outcomes): \(task)")
    }
}

/// Tracks the injected faults that may keep a commit with two copies from the next coordinator. A single node that stops
/// in a cluster of three or more is no such fault.
struct SplitHistory {
    private static let recoveryUs: UInt64 = 30_000_000
    private static let faults: [Statistic] = [
        .partitions, .oneWayCuts, .bridges, .bursts, .slowLinks, .pauses, .jumps, .stuckDisks, .fullDisks, .joins,
    ]

    /// At first, the nodes have yet to find each other.
    private var splitUntil: UInt64 = 5_000_000, stoppedUntil: UInt64 = 0
    private var faultCount = 0, stopCount: Int?

    mutating func update(_ cluster: Cluster) {
        let (network, nodes) = (cluster.network, cluster.nodes)
        let faults = Self.faults.reduce(0) { $0 + cluster.statistics[$1] }
        let stops = nodes.reduce(0) { $0 + Int($1.life) - ($1.isRunning ? 1 : 0) }
        let newStops = stops - (stopCount ?? stops)
        let tolerated = nodes.count >= 3 && cluster.now >= stoppedUntil ? 1 : 0
        let isCut = !network.cuts.isEmpty || network.burst != nil || network.lossRate >= 0.1
        let absent = nodes.count { !$0.takesClients || !$0.isMember }
        if isCut || faults != faultCount || newStops > tolerated || absent > (nodes.count >= 3 ? 1 : 0) {
            splitUntil = cluster.now + Self.recoveryUs
        }
        if newStops > 0 || absent > 0 { stoppedUntil = cluster.now + Self.recoveryUs }
        (faultCount, stopCount) = (faults, stops)
    }

    mutating func wasSplit(since start: UInt64, _ cluster: Cluster) -> Bool {
        update(cluster)
        return start < splitUntil || cluster.hadLateWrites
    }

    /// Whether a run's acknowledged commits may lie on several lines. A strict one also needs a fault that breaks the
    /// overlap of majorities.
    mutating func mayBranch(_ run: FunctionRun, _ cluster: Cluster) -> Bool {
        guard wasSplit(since: run.startedAt, cluster) else { return false }
        return !run.isStrict || cluster.mayBreakStrictLeases || cluster.hadHoles
    }
}
