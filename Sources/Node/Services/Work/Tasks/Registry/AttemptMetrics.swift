import Engine
import JSON

/// The attempts whose end this node has decided, by agent, for `/metrics`.
///
/// At most `MetricsWriter.maximumAgents` agents have counters of their own, and the others share one set with an empty
/// label. An agent that has ended no attempt for an hour gives its place to a new one, so that names which are no longer
/// used do not keep the limit filled.
struct AttemptMetrics: Sendable {
    struct Counters: Sendable {
        var completed = 0, failed = 0
        var durationMs: UInt64 = 0
        fileprivate var lastMs: UInt64 = 0
    }

    private static let idleMs: UInt64 = 3_600_000

    private(set) var byAgent: [Name: Counters] = [:]
    private(set) var others = Counters()

    mutating func count(_ agent: Name, isCompleted: Bool, durationMs: UInt64, nowMs: UInt64) {
        func add(to counters: inout Counters) {
            if isCompleted { counters.completed += 1 } else { counters.failed += 1 }
            counters.durationMs += durationMs
            counters.lastMs = nowMs
        }
        if byAgent[agent] == nil, byAgent.count == MetricsWriter.maximumAgents {
            byAgent = byAgent.filter { $0.value.lastMs + Self.idleMs > nowMs }
            guard byAgent.count < MetricsWriter.maximumAgents else { return add(to: &others) }
        }
        add(to: &byAgent[agent, default: Counters()])
    }

    func measure(into out: inout MetricsWriter, _ tx: borrowing Transaction) {
        let shown = byAgent.filter { tx.may(.read, .agent, $0.key) }.sorted { $0.key < $1.key } + [("", others)]
        out.family("agent_attempts_total", .counter, "Attempts at tasks and steps whose end this node has decided.")
        for (agent, counters) in shown {
            out.sample(["agent": agent.text, "outcome": "completed"], counters.completed)
            out.sample(["agent": agent.text, "outcome": "failed"], counters.failed)
        }
        out.family("agent_attempt_seconds_total", .counter, "The total duration of those attempts.")
        for (agent, counters) in shown { out.sample(["agent": agent.text], microseconds: counters.durationMs * 1_000) }
    }
}
