import CRDT
import Engine
import JSON
import Kit
import Soorma

/// How agents fare, from the events that they have published lately.
extension SoormaTracker {
    /// So many of the newest entries are looked at.
    private static let metricsWindow = 16_384
    /// The most events with one correlation id among which a request is looked for.
    private static let maximumAnswered = 64

    static func metrics(
        of agent: String, period: String, _ tenancy: Tenancy, nowMs: UInt64, _ tx: borrowing Transaction
    ) throws(NodeError) -> JSONValue {
        let since = try milliseconds(of: period)
        // Events are published under the name that the agent's SDK has registered, without the version behind the
        // colon.
        var names = [agent]
        if tx.agents.exists(agent) {
            let registered = tx.documents.value(of: "soorma", in: DocumentKind.agent.name(agent))
            let name = registered.flatMap { try? JSONValue($0) }?["name"]?.string ?? agent
            names.append(String(decoding: name.utf8.prefix { $0 != UInt8(ascii: ":") }, as: UTF8.self))
        }
        let (states, tookMs) = fates(of: names, since: nowMs - min(since, nowMs), tenancy, tx)
        guard names.count > 1 || !states.isEmpty else {
            throw .notFound(
                "nobody introduced an agent \(agent.prefix(64)), and no event of its is among those that are looked at")
        }
        let done = states.count { $0 == "completed" }
        let failed = states.count { $0 == "failed" }
        let rate = done + failed == 0 ? 0 : Double(done) / Double(done + failed)
        return .object([
            ("agent_id", .string(agent)), ("period", .string(period)), ("total_tasks", .number(states.count)),
            ("completed_tasks", .number(done)), ("failed_tasks", .number(failed)),
            ("avg_duration_seconds", tookMs.map { .seconds($0) } ?? .number("0.0")),
            ("success_rate", .number("\(rate)")),
        ])
    }

    /// A number and a unit: `90s`, `15m`, `1h`, `7d`, `2w`.
    private static func milliseconds(of period: String) throws(NodeError) -> UInt64 {
        let units: [Character: UInt64] = ["s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000]
        let digits = period.dropLast()
        guard let unit = period.last.flatMap({ units[$0] }), (1...6).contains(digits.utf8.count),
            digits.utf8.allSatisfy({ $0 &- UInt8(ascii: "0") < 10 }), let number = UInt64(digits)
        else {
            throw .badQuery("period", "expected a number and s, m, h, d or w, as in 7d, found \"\(period.prefix(64))\"")
        }
        return number * unit
    }

    /// The states of the tasks that an agent has answered or reported on under one of these names, and how long they
    /// took on average where the request is known.
    private static func fates(
        of names: [String], since: UInt64, _ tenancy: Tenancy, _ tx: borrowing Transaction
    ) -> (states: [String], tookMs: UInt64?) {
        // By task: its newest report, or its answer. An answer that names no task counts as a task of its own.
        var states: [[UInt8]: String] = [:]
        var (totalMs, timed) = (UInt64(0), UInt64(0))
        // Many answers may share one correlation id: its requests are read once.
        var requests: [[UInt8]: [TrackedEvent]] = [:]
        for position in TrackedEvent.positions(within: metricsWindow, tx) where !tx.meter.isExhausted {
            guard let event = TrackedEvent(at: position, tx), event.ms >= since,
                names.contains(where: { $0.isSame(as: event.source) }), event.isShown(to: tenancy)
            else { continue }
            let task = Array((event.taskID ?? event.id).utf8)
            if let state = event.reported {
                if states[task] == nil { states[task] = state }
            } else if event.isResult {
                states[task] = event.isFailure ? "failed" : "completed"
                guard !event.correlation.isEmpty else { continue }
                let id = JSONText.canonical(event.correlation)
                let all = requests[id] ?? self.requests(event.correlation, id, tx)
                requests[id] = all
                let earlier = all.filter { $0.stamp < event.stamp }
                let named = earlier.first { $0.responseEvent?.isSame(as: event.type) ?? false }
                guard let request = named ?? earlier.first else { continue }
                totalMs += event.ms - min(request.ms, event.ms)
                timed += 1
            }
        }
        return (Array(states.values), timed == 0 ? nil : totalMs / timed)
    }

    /// The requests with a correlation id, which is also given as canonical text.
    private static func requests(_ id: String, _ text: [UInt8], _ tx: borrowing Transaction) -> [TrackedEvent] {
        tx.events.index.candidates(trace: text.span.bytes, most: maximumAnswered).compactMap {
            tx.meter.isExhausted ? nil : TrackedEvent(at: $0, tx)
        }
        .filter { $0.isRequest && $0.correlation.isSame(as: id) }
    }
}
