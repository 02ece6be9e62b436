import CRDT
import Engine
import JSON
import ServiceKit
import Soorma

/// Agent metrics, computed from recently published events.
extension SoormaTracker {
    /// The number of recent log entries that are scanned.
    private static let metricsWindow = 16_384
    /// The number of events with one correlation id that are searched for a request.
    private static let maximumAnswered = 64

    struct MetricsQuery: TrackerInput {
        var agent: Name = "", period = (text: "7d", ms: UInt64(604_800_000)), tenancy = Tenancy()

        static let fields: [JSONField<Self>] = [
            .required(
                "agent_id", \.agent, .name(bytes: 1...Int.max), "The agent's id, or the `source` of its events."),
            .field("period", \.period, periodType, "How far to look back: `15m`, `1h`, `7d`."), .inline(\.tenancy),
        ]

        private static let periodType = JSONType<String>.text(bytes: 2...7, pattern: "^[0-9]{1,6}[smhdw]$").converting(
            expecting: "a number and s, m, h, d or w, as in 7d",
            read: { text -> (text: String, ms: UInt64)? in
                let seconds: [Character: UInt64] = ["s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800]
                guard let unit = text.last.flatMap({ seconds[$0] }), text.first?.isNumber == true else { return nil }
                return UInt64(text.dropLast()).map { (text, $0 * unit * 1_000) }
            }, write: { $0.text })
    }

    struct AgentMetrics: JSONView {
        let query: MetricsQuery, total: Int, done: Int, failed: Int, averageMs: UInt64

        static let fields: [JSONField<Self>] = [
            .computed("agent_id", \.query.agent, .anyName), .computed("period", \.query.period.text, .text),
            .computed("total_tasks", \.total, .count), .computed("completed_tasks", \.done, .count),
            .computed("failed_tasks", \.failed, .count), .computed("avg_duration_seconds", \.averageMs, .seconds),
            .computed("success_rate", \.successRate, .number(0...1)),
        ]

        private var successRate: Double { Double(done) / Double(max(1, done + failed)) }
    }

    static func metrics(_ query: MetricsQuery, _ tx: borrowing Transaction) throws(NodeError) -> AgentMetrics {
        let scope = try TenantScope(tx)
        let agent = scope.qualified(query.agent)
        // Events are published under the name that the agent's SDK has registered, without the version after the colon.
        var names = [agent]
        if tx.agents.exists(agent) {
            let name = try Stored(.agent, "definition", .json).value(of: agent, tx)?["name"]?.asName ?? agent
            names.append(scope.qualified(Name(bytes: name.bytes.prefix { $0 != UInt8(ascii: ":") })))
        }
        let (states, tookMs) = taskOutcomes(
            of: names, since: tx.nowMs - min(query.period.ms, tx.nowMs), query.tenancy, tx)
        guard names.count > 1 || !states.isEmpty else {
            throw .notFound(
                "the agent \(agent.shown) is not registered, and has published no recent event")
        }
        return AgentMetrics(
            query: query, total: states.count, done: states.count { $0 == .completed },
            failed: states.count { $0 == .failed }, averageMs: tookMs)
    }

    /// The states of the tasks that an agent has responded to or reported on under any of these names, and the average
    /// duration of those whose request is known.
    private static func taskOutcomes(
        of names: [Name], since: UInt64, _ tenancy: Tenancy, _ tx: borrowing Transaction
    ) -> (states: [TaskState], tookMs: UInt64) {
        // For each task: the state from its result, or else from its latest report. A result without a task id counts
        // as a separate task.
        var states: [Name: TaskState] = [:]
        var (totalMs, timed) = (UInt64(0), UInt64(0))
        // Many results may share one correlation id, so its requests are cached.
        var requests: [Name: [TrackedEvent]] = [:]
        for position in TrackedEvent.positions(within: metricsWindow, tx) where !tx.meter.isExhausted {
            guard let event = TrackedEvent(at: position, tx), event.ms >= since,
                names.contains(event.source), event.isShown(to: tenancy)
            else { continue }
            let task = event.taskID ?? event.id
            if let state = event.reported {
                if states[task] == nil { states[task] = state }
            } else if event.isResult {
                states[task] = event.isFailure ? .failed : .completed
                guard !event.correlation.isEmpty else { continue }
                let all = requests[event.correlation] ?? self.requests(event.correlation, tx)
                requests[event.correlation] = all
                let earlier = all.filter { $0.stamp < event.stamp }
                let named = earlier.first { $0.responseEvent == event.type }
                guard let request = named ?? earlier.first else { continue }
                totalMs += event.ms - min(request.ms, event.ms)
                timed += 1
            }
        }
        return (Array(states.values), totalMs / max(1, timed))
    }

    private static func requests(_ id: Name, _ tx: borrowing Transaction) -> [TrackedEvent] {
        tx.events.index.candidates(trace: id.canonical.span.bytes, most: maximumAnswered).compactMap {
            tx.meter.isExhausted ? nil : TrackedEvent(at: $0, tx)
        }
        .filter { $0.isRequest && $0.correlation == id }
    }
}
