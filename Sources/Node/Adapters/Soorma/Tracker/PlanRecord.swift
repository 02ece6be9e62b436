import CRDT
import Engine
import JSON
import Soorma
import SoormaMemory

/// A plan as the documents `plan/<tenant>/<plan>` and `plan-context/<tenant>/<plan>` describe it. The planner keeps its
/// state in the second.
struct PlanRecord {
    static let endings = ["completed", "failed", "cancelled"]

    let planID: String
    let sessionID: String?
    let parentPlanID: String?
    let goalEvent: String?
    let status: String?
    let currentState: String?
    let correlationIDs: [String]
    /// How many tasks SDK 0.7 said that it has.
    let declaredTasks: Int
    /// The planner itself reports how far the plan is.
    let hasContext: Bool
    /// Milliseconds since the Unix epoch.
    let createdMs: UInt64
    let updatedMs: UInt64

    /// Nil if neither document exists.
    init?(_ key: [UInt8], _ documents: borrowing DocumentMap, _ meter: Meter) {
        let own = MemoryDocument(DocumentKind.plan.name(key), documents)
        let context = MemoryDocument(DocumentKind.planContext.name(key), documents)
        let both = [own, context].compactMap { $0 }
        guard !both.isEmpty, let plan = Tenancy.parts(key).last else { return nil }
        meter.charge(steps: 100, bytes: 8 * both.reduce(0) { $0 + $1.byteCount })
        planID = plan
        sessionID = own?.text("sessionId") ?? context?.text("sessionId")
        parentPlanID = own?.text("parentPlanId")
        goalEvent = own?.text("goalEvent") ?? context?.text("goalEvent")
        status = documents.planStatus(key).flatMap { try? JSONValue($0) }?.string
        currentState = context?.text("currentState")
        correlationIDs = context?.value("correlationIds")?.elements?.compactMap(\.string) ?? []
        declaredTasks = own?.value("goalData")?["tasks"]?.elements?.count ?? 0
        hasContext = context != nil
        createdMs = both.map { $0.wallMs($0.created) }.min() ?? 0
        updatedMs = both.map { $0.wallMs($0.updated) }.max() ?? 0
    }

    /// The plan in a list.
    var json: JSONValue {
        let status = status ?? "running"
        return .object([
            ("plan_id", .string(planID)), ("parent_plan_id", .optional(parentPlanID)),
            ("session_id", .optional(sessionID)),
            ("goal_event", .string(goalEvent ?? "")), ("status", .string(status)),
            ("current_state", .optional(currentState)),
            ("trace_id", .string(correlationIDs.last ?? planID)), ("started_at", .time(createdMs)),
            ("completed_at", Self.endings.contains(status) ? .time(updatedMs) : .null),
        ])
    }
}

/// A task that waits for others, as its context describes it. The context exists for as long as the task is delegated.
struct TaskRecord {
    let taskID: String
    let planID: String?
    let eventType: String
    /// Milliseconds since the Unix epoch.
    let createdMs: UInt64
    let subTasks: [(id: String, group: String?, isOver: Bool)]

    /// Nil if the document does not exist.
    init?(_ key: [UInt8], _ documents: borrowing DocumentMap, _ meter: Meter) {
        guard let view = TaskContextView(key, documents), let task = Tenancy.parts(key).last else { return nil }
        meter.charge(steps: 10 * view.subTasks.count, bytes: 8 * view.document.byteCount)
        taskID = task
        planID = view.document.text("planId")
        eventType = view.document.text("eventType") ?? ""
        createdMs = view.document.wallMs(view.document.created)
        subTasks = view.subTasks.map { subTask in
            let groups = [subTask.done, subTask.pending].lazy.compactMap { info in
                info.flatMap { try? JSONValue($0) }.flatMap { Self.group(of: $0) }
            }
            return (subTask.id, groups.first, subTask.done != nil)
        }
    }

    /// The group of a sub-task, from what the worker has stored about it.
    static func group(of info: JSONValue) -> String? { info["parallel_group_id"]?.string }
}
