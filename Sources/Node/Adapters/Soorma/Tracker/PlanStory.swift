import CRDT
import Engine
import Gossip
import JSON
import Kit
import Soorma

/// What is known of a plan: its documents, its delegated tasks, and what has happened in it.
struct PlanStory {
    /// The most events of a plan that are looked at, the newest; the most ids that lead to them.
    private static let maximumEvents = 2_000
    private static let maximumCorrelations = 256
    /// So many of the newest entries are searched for events that name the plan and carry another correlation id.
    private static let window = 8_192
    /// The most steps of that search, so that large events of other plans leave work for this plan's own.
    private static let windowSteps = Meter.stepsPerUnit / 2

    private let planID: String
    private let record: PlanRecord?
    /// The oldest first.
    private let events: [TrackedEvent]
    let actions: TrackedActions

    /// Collects events that have one of the plan's correlation ids, and recent ones that name the plan. From those on,
    /// it follows requests to their answers. Nil if nothing is known of the plan.
    ///
    /// - Throws: 422 if the plan's own events and tasks take more work than one request may use.
    init?(_ plan: String, _ tenancy: Tenancy, tasks: [TaskRecord], _ tx: borrowing Transaction) throws(NodeError) {
        let meter = tx.meter
        let record = PlanRecord(Tenancy.key(tenancy.tenant, plan), tx.documents, meter)
        var ids = [plan] + (record?.correlationIDs ?? []) + tasks.flatMap { [$0.taskID] + $0.subTasks.map(\.id) }
        var events: [TrackedEvent] = []
        var seen: Set<Int> = []
        func add(_ position: Int, where isWanted: (TrackedEvent) -> Bool) {
            guard events.count < Self.maximumEvents, !meter.isExhausted, !seen.contains(position),
                let event = TrackedEvent(at: position, tx), event.isShown(to: tenancy), isWanted(event)
            else { return }
            seen.insert(position)
            events.append(event)
            // The answer to a request has the request's correlation id.
            if event.isRequest, !event.correlation.isEmpty { ids.append(event.correlation) }
        }
        // A few bytes of the name rule out most events without parsing them, and keep the naive search linear.
        let ending = Array(JSONText.canonical(plan).suffix(8))
        let end = meter.total + Self.windowSteps
        for position in TrackedEvent.positions(within: Self.window, tx) where meter.total < end {
            guard tx.events.read(at: position, for: tx.caller, { $0.contains(ending) }) == true else { continue }
            add(position) { $0.planID?.isSame(as: plan) ?? false }
        }
        var known: Set<[UInt8]> = []
        var next = 0
        while next < ids.count, known.count < Self.maximumCorrelations {
            let id = ids[next]
            next += 1
            let text = JSONText.canonical(id)
            guard known.insert(text).inserted else { continue }
            for position in tx.events.index.candidates(trace: text.span.bytes, most: Self.maximumEvents) {
                add(position) { $0.correlation.isSame(as: id) }
            }
        }
        // Actions are matched by comparing the ids of every two events.
        let longIDBytes = events.reduce(0) { $0 + $1.longIDBytes }
        try meter.require(bytes: events.count * longIDBytes, for: "following plan \(plan.shown)")
        guard record != nil || !events.isEmpty else { return nil }
        (planID, self.record) = (plan, record)
        self.events = events.sorted { $0.stamp < $1.stamp }
        var actions = TrackedActions(self.events, goalEvent: record?.goalEvent)
        for task in tasks { actions.noteDelegated(task) }
        self.actions = actions
    }

    /// How far the plan is.
    var progress: JSONValue {
        let done = actions.list.count { $0.state == "completed" }
        let failed = actions.list.count { $0.state == "failed" }
        var status = record?.status ?? "running"
        let isStored = PlanRecord.endings.contains(status)
        if !isStored, let outcome = actions.outcome { status = outcome }
        // SDK 0.7 reports the tasks of a plan, but never that the plan is over.
        if let record, !isStored, !record.hasContext, record.declaredTasks > 0, done + failed >= record.declaredTasks {
            status = failed > 0 ? "failed" : "completed"
        }
        let last = events.last?.ms
        let ended = isStored ? record?.updatedMs ?? last : last ?? record?.updatedMs
        return .object([
            ("plan_id", .string(planID)), ("status", .string(status)),
            ("started_at", .time(record?.createdMs ?? events.first?.ms ?? 0)),
            ("completed_at", PlanRecord.endings.contains(status) ? ended.map { .time($0) } ?? .null : .null),
            ("task_count", .number(max(actions.list.count, record?.declaredTasks ?? 0))),
            ("completed_tasks", .number(done)), ("failed_tasks", .number(failed)),
            ("current_state", .optional(record?.currentState)),
        ])
    }

    var timeline: JSONValue {
        let trace = events.lazy.compactMap(\.traceID).first ?? record?.correlationIDs.last ?? planID
        let entries = events.map { event in
            JSONValue.object([
                ("event_id", .string(event.id)), ("event_type", .string(event.type)), ("timestamp", .time(event.ms)),
                ("parent_event_id", .optional(event.parentID)),
            ])
        }
        return .object([("trace_id", .string(trace)), ("events", .array(entries))])
    }
}

extension RawSpan {
    /// Whether other bytes stand somewhere in these.
    fileprivate func contains(_ other: [UInt8]) -> Bool {
        withUnsafeBytes { bytes in
            guard let first = other.first, bytes.count >= other.count else { return other.isEmpty }
            for start in 0...(bytes.count - other.count) where bytes[start] == first {
                if bytes[start..<start + other.count].elementsEqual(other) { return true }
            }
            return false
        }
    }
}
