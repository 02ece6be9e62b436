import Engine
import Gossip
import JSON
import NodeCore

/// The faults of a random run, with `JournalWorkload` as the only client.
struct RandomJournal: Scenario {
    static let name = "random-journal"
    static let invariant = "Under any fault schedule, each durable function ends, with the outcomes of one line."

    private var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Plan(seed: seed) }

    var plan: Plan? { schedule }

    func options(_ rng: inout SeededRandom) -> Options { schedule.options.running(only: .journal) }

    func run(_ cluster: Cluster) throws(Violation) { try cluster.playWorkloads(schedule) }
}

extension Options {
    fileprivate static func journals(_ rng: inout SeededRandom) -> Options {
        var options = Options.durable(3, &rng)
        (options.agents, options.roamers, options.clients) = (0, 0, 0)
        return options
    }
}

/// Runs `JournalWorkload` on three durable nodes for a minute.
protocol JournalScenario: Scenario {
    static var isCalm: Bool { get }

    /// Injects the faults of one half second.
    func strike(_ cluster: Cluster, tick: Int)
}

extension JournalScenario {
    static var isCalm: Bool { false }

    func options(_ rng: inout SeededRandom) -> Options { .journals(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.run(milliseconds: 5_000)
        let workload = JournalWorkload(
            cluster, SeededRandom(seed: cluster.faults.next()), concurrency: 8, isCalm: Self.isCalm)
        for tick in 0..<120 {
            workload.step()
            // Strike while requests are in flight.
            try cluster.run(until: cluster.now + cluster.faults.below(5_000))
            strike(cluster, tick: tick)
            try cluster.run(milliseconds: 500)
        }
        workload.step()
        cluster.heal()
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try workload.settle()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 5_000)
        try workload.check()
        try cluster.checkFinalState()
    }
}

struct JournalWithoutFaults: JournalScenario {
    static let name = "journal-without-faults"
    static let invariant =
        "Each call runs once, stale appends are refused, and a suspended task continues when its wait has ended."
    static let isCalm = true

    func strike(_ cluster: Cluster, tick: Int) {}
}

struct JournalFailover: JournalScenario {
    static let name = "journal-failover"
    static let invariant = "When one of three nodes is killed, no acknowledged step begins again."

    func strike(_ cluster: Cluster, tick: Int) {
        if tick == 30 { cluster.crash(Int(cluster.faults.below(3))) }
        if tick == 90 { cluster.startAll() }
    }
}

struct JournalOnBothSides: JournalScenario {
    static let name = "journal-on-both-sides"
    static let invariant =
        "The outcomes of two sides of a partition never mix, and a strict function has only one line."

    func strike(_ cluster: Cluster, tick: Int) {
        guard tick == 20 else { return }
        let node = Int(cluster.faults.below(3))
        cluster.cut(Cut.between([node], cluster.nodes.indices.filter { $0 != node }))
        cluster.statistics.add(.partitions)
    }
}

struct JournalUnderFaults: JournalScenario {
    static let name = "journal-under-faults"
    static let invariant = "Through crashes and short partitions, each durable function ends, and so do its calls."

    func strike(_ cluster: Cluster, tick: Int) { RandomWorkflows.strike(cluster) }
}

struct StrictRestart: Scenario {
    static let name = "journal-strict-restart"
    static let invariant = "A restart that a partition interrupts displaces no acknowledged commit of a strict task."

    func options(_ rng: inout SeededRandom) -> Options { .journals(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.introduce("ada", at: cluster.nodes[0])
        for node in 0..<3 {
            try interruptRestart(of: "unsent-\(node)", at: node, afterUs: 0, cluster)
            try interruptRestart(of: "sent-\(node)", at: node, afterUs: cluster.faults.below(10_000), cluster)
        }
    }

    private func interruptRestart(of id: String, at node: Int, afterUs: UInt64, _ cluster: Cluster) throws(Violation) {
        let others = cluster.nodes.indices.filter { $0 != node }
        let terms = #"{"id":"\#(id)","created_by":"ada","description":"d","strict":true,"timeout_ms":600000}"#
        try cluster.run(milliseconds: 15_000)
        try cluster.submit(.post("/api/tasks"), terms, at: node)
        var token = 0, isAcknowledged = false
        cluster.send(.post("/api/tasks/\(id)/claim"), #"{"agent_id":"ada"}"#, to: cluster.nodes[node]) {
            token = Int($0.json["token"]?.number ?? 0)
        }
        try cluster.awaitMoment("a claim is granted") { token > 0 }
        func append(_ kind: String, after head: String?, at node: Int) {
            let after = head.map { "\"\($0)\"" } ?? "null"
            let body =
                #"{"agent_id":"ada","token":\#(token),"after":\#(after),"entries":[{"name":"a","kind":"\#(kind)"}]}"#
            cluster.send(.post("/api/tasks/\(id)/journal"), body, to: cluster.nodes[node]) {
                if $0.isSuccess, kind == "step" { isAcknowledged = true }
            }
        }
        func head(at node: Int) throws(Violation) -> String? {
            try cluster.awaitRead("/api/tasks/\(id)/journal", at: cluster.nodes[node]).json["head"]?.text
        }
        append("attempt", after: nil, at: node)
        try cluster.run(milliseconds: 500)
        append("restart", after: try head(at: node), at: node)
        try cluster.run(until: cluster.now + afterUs)
        cluster.cut(Cut.between([node], others))
        for _ in 0..<20 where !isAcknowledged {
            append("step", after: try head(at: others[0]), at: others[0])
            try cluster.run(milliseconds: 3_000)
        }
        guard isAcknowledged else { throw Violation("the majority continues a strict journal", id) }
        try cluster.healAndConverge()
        try cluster.everywhere(Self.invariant, .get("/api/tasks/\(id)/steps")) { $1.array?.count == 1 }
    }
}
