import CRDT
import Engine
import JSON
import Soorma

/// The history of a plan, assembled from its documents, delegated tasks and events.
struct PlanHistory: JSONView {
    /// The limits on the events collected for one plan, and on the correlation ids followed to find them.
    private static let maximumEvents = 2_000
    private static let maximumCorrelations = SearchKey.maximumAlternatives
    /// The number of recent log entries that are scanned for events that name the plan but have another correlation id.
    private static let window = 8_192
    /// The work budget of that scan, so that large events of other plans cannot use up the request's budget.
    private static let windowSteps = Meter.stepsPerUnit / 2

    private let planID: Name
    private let record: PlanRecord?
    /// Oldest first.
    private let events: [TrackedEvent]
    let actions: TrackedActions

    /// Collects the events that have one of the plan's correlation ids and recent events that name the plan, then
    /// follows their requests to the responses. Returns nil if the plan is unknown.
    ///
    /// - Throws: 422 if the plan's own events and tasks exceed a limit, or take more work than one request may use.
    init?(_ plan: Name, _ tenancy: Tenancy, tasks: [TaskRecord], _ tx: borrowing Transaction) throws(NodeError) {
        let meter = tx.meter
        let record = try PlanRecord(Tenancy.key(tenancy.tenant, plan), tx.documents, meter)
        var ids = [plan] + (record?.correlationIDs ?? []) + tasks.flatMap { [$0.taskID] + $0.subTasks.map(\.id) }
        var events: [TrackedEvent] = []
        var seen: Set<Int> = []
        func add(_ position: Int, where isWanted: (TrackedEvent) -> Bool) {
            guard events.count <= Self.maximumEvents, !meter.isExhausted, !seen.contains(position),
                let event = TrackedEvent(at: position, tx), event.isShown(to: tenancy), isWanted(event)
            else { return }
            seen.insert(position)
            events.append(event)
            // A response has the correlation id of its request.
            if event.isRequest, !event.correlation.isEmpty { ids.append(event.correlation) }
        }
        // A few bytes of the name rule out most events without parsing them, and keep the naive search linear.
        let ending = Array(plan.canonical.suffix(8))
        let end = meter.total + Self.windowSteps
        for position in TrackedEvent.positions(within: Self.window, tx) where meter.total < end {
            guard tx.events.readHistory(at: position, for: tx.caller, { $0.contains(ending) }) == true else { continue }
            add(position) { $0.planID == plan }
        }
        var known: Set<Name> = []
        var next = 0
        while next < ids.count {
            let id = ids[next]
            next += 1
            guard known.insert(id).inserted else { continue }
            guard known.count <= Self.maximumCorrelations else { throw .beyondTracker("requests") }
            let text = id.canonical
            for position in tx.events.index.candidates(trace: text.span.bytes, most: Self.maximumEvents + 1) {
                add(position) { $0.correlation == id }
            }
        }
        if events.count <= Self.maximumEvents, tx.mayHaveArchived(from: 0) {
            let key = SearchKey.any(known.sorted().map { .correlation($0.canonical) })
            var held = Set(events.map { [$0.id, $0.source] })
            for archived in try tx.archived(ArchiveQuery(key, before: nil, most: Self.maximumEvents + 1)).events
            where archived.view.kind == .bus && events.count <= Self.maximumEvents && !meter.isExhausted {
                guard let event = TrackedEvent(FoundEvent(archived), tx),
                    event.isShown(to: tenancy), held.insert([event.id, event.source]).inserted
                else { continue }
                events.append(event)
            }
        }
        guard events.count <= Self.maximumEvents else { throw .beyondTracker("events") }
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

    static let schemaName: String? = "PlanProgress"
    static let fields: [JSONField<Self>] = [
        .computed("plan_id", \.planID, .anyName), .computed("status", \.status, .text, PlanRecord.aboutStatus),
        .computed("started_at", { $0.record?.createdMs ?? $0.events.first?.ms ?? 0 }, .time),
        .computed("completed_at", \.endedMs, .optional(.time)),
        .computed("task_count", { max($0.actions.list.count, $0.record?.declaredTasks ?? 0) }, .count),
        .computed("completed_tasks", { $0.count(.completed) }, .count),
        .computed("failed_tasks", { $0.count(.failed) }, .count),
        .computed("current_state", { $0.record?.currentState }, .optional(.text)),
    ]

    private func count(_ state: TaskState) -> Int { actions.list.count { $0.state == state } }

    private var status: String {
        guard let record else { return actions.outcome ?? "running" }
        if PlanRecord.endings.contains(record.status) { return record.status }
        // SDK 0.7 reports a plan's tasks, but never the end of the plan.
        if !record.hasContext, record.declaredTasks > 0, count(.completed) + count(.failed) >= record.declaredTasks {
            return count(.failed) > 0 ? "failed" : "completed"
        }
        return actions.outcome ?? record.status
    }

    private var endedMs: UInt64? {
        if let record, PlanRecord.endings.contains(record.status) { return record.updatedMs }
        return PlanRecord.endings.contains(status) ? events.last?.ms ?? record?.updatedMs : nil
    }

    struct Timeline: JSONView {
        let trace: Name, events: [TrackedEvent]

        static let fields: [JSONField<Self>] = [
            .computed("trace_id", \.trace, .anyName), .computed("events", \.events, .list(of: .record)),
        ]
    }

    var timeline: Timeline {
        Timeline(
            trace: events.lazy.compactMap(\.traceID).first ?? record?.correlationIDs.last ?? planID, events: events)
    }
}

extension RawSpan {
    /// Whether `other` occurs as a contiguous subsequence.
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
