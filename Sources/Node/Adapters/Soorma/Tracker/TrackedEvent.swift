import CRDT
import Engine
import JSON
import Soorma

/// The fields of a bus event that the tracker uses.
struct TrackedEvent: JSONView {
    let id: Name
    let topic: String
    let type: Name
    let source: Name
    let correlation: Name
    let data: JSONValue
    let responseEvent: Name?
    let traceID: Name?
    let parentID: Name?
    let planID: Name?
    let tenantID: Name?
    let stamp: HybridTimestamp
    let ms: UInt64

    /// Reads the entry at a log position. Returns nil if it is not a bus event, is a duplicate, or is not readable by
    /// the caller.
    init?(at position: Int, _ tx: borrowing Transaction) {
        guard tx.events.index.kind(at: position) == .bus, tx.events.index.isCanonical(position) else { return nil }
        self.init(FoundEvent(at: position, tx.events), tx)
    }

    /// Returns nil if the caller may not read the event.
    init?(_ found: FoundEvent, _ tx: borrowing Transaction) {
        guard let event = tx.events.readHistory(found, for: tx.caller, tx.meter.parse),
            let id = (event["given_id"] ?? event["id"])?.asName, let topic = event["topic"]?.string
        else { return nil }
        (self.id, self.topic, stamp) = (id, topic, found.stamp)
        ms = tx.wallMs(of: stamp)
        type = event["type"]?.asName ?? ""
        source = event["source"]?.asName ?? ""
        correlation = event["correlation_id"]?.asName ?? ""
        data = event["data"] ?? .null
        responseEvent = event["response_event"]?.asName
        traceID = event["trace_id"]?.asName
        parentID = event["parent_event_id"]?.asName
        planID = event["plan_id"]?.asName ?? event["data"]?["plan_id"]?.asName
        // The publisher chooses `tenant_id`, so the tenant of its token takes precedence.
        tenantID = TenantScope.tenant(of: source) ?? event["platform_tenant_id"]?.asName ?? event["tenant_id"]?.asName
    }

    /// The positions of events on Soorma's topics among the latest `window` entries, newest first.
    static func positions(within window: Int, _ tx: borrowing Transaction) -> [Int] {
        var found: [Int] = []
        for topic in SoormaTopic.allCases {
            let text = Array(topic.rawValue.utf8)
            found += tx.events.index.positions(from: tx.events.index.end - window, .bus, address: text.span.bytes)
        }
        return found.sorted(by: >)
    }

    /// Events of other protocols have no tenant and are visible to all tenants. A request without a tenant sees all
    /// events, because SDK 0.9 without a token sets a tenant in its events but not in its requests.
    func isShown(to tenancy: Tenancy) -> Bool {
        guard let tenantID, tenancy.tenant != Tenancy.defaultTenant else { return true }
        return tenantID == tenancy.tenant
    }
    var isRequest: Bool { topic == SoormaTopic.actionRequests.rawValue }
    var isResult: Bool { topic == SoormaTopic.actionResults.rawValue }
    /// Workers and planners copy this id from a request to its response.
    var actionID: Name? { data["action_id"]?.asName }
    var taskID: Name? { data["task_id"]?.asName }

    /// The total length of its ids and types beyond 128 bytes each, used to meter comparisons.
    var longIDBytes: Int {
        let ids: [Name?] = [actionID, taskID, correlation, type, responseEvent]
        return ids.reduce(0) { $0 + max(0, ($1?.text.utf8.count ?? 0) - 128) }
    }

    /// Tools report a failure by `success`, workers by `status`.
    var isFailure: Bool {
        data["success"] == .bool(false) || data["status"]?.string == "failed" || type.text.hasSuffix(".failed")
    }

    /// The state in a task progress report; nil for other events.
    var reported: TaskState? {
        guard type == "task.progress" || type == "task.state_changed" else { return nil }
        let word = (data["state"] ?? data["new_state"] ?? data["status"])?.string ?? ""
        return TaskState(rawValue: word) ?? Self.synonyms[word] ?? .running
    }

    private static let synonyms: [String: TaskState] = [
        "done": .completed, "success": .completed, "error": .failed, "canceled": .cancelled,
    ]

    /// The event's entry in a timeline.
    static let fields: [JSONField<Self>] = [
        .computed("event_id", \.id, .anyName), .computed("event_type", \.type, .anyName),
        .computed("timestamp", \.ms, .time), .computed("parent_event_id", \.parentID, .optional(.anyName)),
    ]
}

enum TaskState: String, CaseIterable { case pending, running, delegated, waiting, completed, failed, cancelled }

/// A request that a plan made to another agent.
struct TrackedAction: JSONView {
    let id: Name
    let eventType: Name
    let correlation: Name
    let taskID: Name?
    let responseEvent: Name?
    let startedMs: UInt64
    var state = TaskState.pending
    var endedMs: UInt64?
    /// From 0 to 1; nil if it was never reported.
    var progress: Double?

    var isOver: Bool { state == .completed || state == .failed || state == .cancelled }

    static let schemaName: String? = "TaskExecution"
    static let fields: [JSONField<Self>] = [
        .computed("task_id", \.id, .anyName), .computed("event_type", \.eventType, .anyName),
        .computed("state", \.state, .choice), .computed("started_at", \.startedMs, .time),
        .computed("completed_at", \.endedMs, .optional(.time)),
        .computed("duration_seconds", \.durationMs, .optional(.seconds)),
        .computed("progress", \.progress, .optional(.number(0...1))),
    ]

    private var durationMs: UInt64? { endedMs.map { $0 - min(startedMs, $0) } }
}

/// The actions of a plan, reconstructed from its events in stamp order.
struct TrackedActions {
    private(set) var list: [TrackedAction] = []
    /// The plan's final status, if the planner reported one.
    private(set) var outcome: String?

    /// The goal is requested like an action, so the first request of type `goalEvent` is skipped.
    init(_ events: [TrackedEvent], goalEvent: Name?) {
        var goal = goalEvent
        for event in events {
            if event.type == "plan.completed" || event.type == "plan.failed" {
                outcome = String(event.type.text.dropFirst("plan.".count))
            } else if let state = event.reported {
                report(event, state)
            } else if event.isRequest {
                if event.type == goal { goal = nil } else { begin(event) }
            } else {
                end(event)
            }
        }
    }

    private mutating func begin(_ event: TrackedEvent) {
        let id = event.actionID ?? event.taskID ?? event.id
        // Reports on a task may come before its request, and requests may be repeated.
        guard !list.contains(where: { $0.id == id }) else { return }
        list.append(
            TrackedAction(
                id: id, eventType: event.type, correlation: event.correlation, taskID: event.taskID,
                responseEvent: event.responseEvent, startedMs: event.ms))
    }

    /// Finishes the action that a response names, or else the first open action that expects such a response.
    private mutating func end(_ event: TrackedEvent) {
        let open = list.indices.filter { !list[$0].isOver }
        let named = open.first { i in
            event.actionID.map { list[i].id == $0 } ?? event.taskID.map { list[i].taskID == $0 } ?? false
        }
        let correlated = open.filter { list[$0].correlation == event.correlation }
        let awaited = correlated.first { list[$0].responseEvent == event.type }
        let any = event.isResult ? correlated.first { list[$0].responseEvent == nil } : nil
        guard let i = named ?? awaited ?? any else { return }
        list[i].state = event.isFailure ? .failed : .completed
        list[i].endedMs = event.ms
    }

    private mutating func report(_ event: TrackedEvent, _ state: TaskState) {
        guard let task = event.taskID else { return }
        let i = list.firstIndex { $0.id == task || $0.taskID == task } ?? list.count
        if i == list.count {
            list.append(
                TrackedAction(
                    id: task, eventType: event.type, correlation: event.correlation, taskID: task, responseEvent: nil,
                    startedMs: event.ms))
        }
        guard !list[i].isOver else { return }
        list[i].state = state
        if let progress = event.data["progress"]?.double { list[i].progress = min(max(progress, 0), 1) }
        if list[i].isOver { list[i].endedMs = event.ms }
    }

    /// Marks a task that has a context as delegated, unless it has already ended.
    mutating func noteDelegated(_ task: TaskRecord) {
        guard let i = list.firstIndex(where: { $0.id == task.taskID || $0.taskID == task.taskID }) else {
            let action = TrackedAction(
                id: task.taskID, eventType: task.eventType, correlation: "", taskID: task.taskID, responseEvent: nil,
                startedMs: task.createdMs, state: .delegated)
            return list.append(action)
        }
        if !list[i].isOver { list[i].state = .delegated }
    }
}

extension JSONType<UInt64> {
    /// Milliseconds, written as seconds.
    static let seconds = JSONType<Double>.number.converting(
        read: { UInt64(exactly: ($0 * 1_000).rounded()) ?? 0 }, write: { Double($0) / 1_000 })
}

extension JSONValue {
    var asName: Name? { string.map { Name($0) } }
}
