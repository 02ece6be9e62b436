import CRDT
import Engine
import JSON
import Soorma
import SoormaMemory

/// A plan, read from the documents `plan/<tenant>/<plan>` and `plan-context/<tenant>/<plan>`. The planner keeps its
/// state in the latter.
struct PlanRecord: JSONView {
    static let endings = ["completed", "failed", "cancelled"]

    let planID: Name
    let sessionID: String?
    let parentPlanID: String?
    let goalEvent: Name?
    let status: String
    let currentState: String?
    let correlationIDs: [Name]
    /// The number of tasks that SDK 0.7 declared when it started the plan.
    let declaredTasks: Int
    /// Whether the plan has a context, in which the planner reports its own progress.
    let hasContext: Bool
    let createdMs: UInt64
    let updatedMs: UInt64

    /// Nil if neither document exists.
    init?(_ key: Name, _ documents: borrowing DocumentMap, _ meter: Meter) throws(NodeError) {
        let own = MemoryDocument(DocumentKind.plan.name(key), documents)
        let context = MemoryDocument(DocumentKind.planContext.name(key), documents)
        let both = [own, context].compactMap { $0 }
        guard !both.isEmpty, let plan = Tenancy.parts(key).last else { return nil }
        meter.charge(steps: 100, bytes: 8 * both.reduce(0) { $0 + $1.byteCount })
        planID = plan
        func value<Value>(_ field: String, _ type: JSONType<Value>) throws(NodeError) -> Value? {
            if let value = try own?.value(field, type) { value } else { try context?.value(field, type) }
        }
        sessionID = try value("sessionId", .text)
        parentPlanID = try own?.value("parentPlanId", .text)
        goalEvent = try value("goalEvent", .anyName)
        let stored = documents.planStatus(key) ?? Name("running").encoded()
        status = try JSONType.text.read(stored: stored, at: "the status of plan \(plan)")
        currentState = try context?.value("currentState", .text)
        correlationIDs = try context?.value("correlationIds", .list(of: .anyName)) ?? []
        declaredTasks = try own?.value("goalData", .object)?["tasks"]?.elements?.count ?? 0
        hasContext = context != nil
        createdMs = both.map { $0.wallMs($0.created) }.min() ?? 0
        updatedMs = both.map { $0.wallMs($0.updated) }.max() ?? 0
    }

    static let schemaName: String? = "PlanExecution"
    static let fields: [JSONField<Self>] = [
        .computed("plan_id", \.planID, .anyName), .computed("parent_plan_id", \.parentPlanID, .optional(.text)),
        .computed("session_id", \.sessionID, .optional(.text)),
        .computed("goal_event", { $0.goalEvent ?? "" }, .anyName),
        .computed("status", \.status, .text, aboutStatus),
        .computed("current_state", \.currentState, .optional(.text)),
        .computed("trace_id", { $0.correlationIDs.last ?? $0.planID }, .anyName),
        .computed("started_at", \.createdMs, .time),
        .computed("completed_at", { endings.contains($0.status) ? $0.updatedMs : nil }, .optional(.time)),
    ]
    static let aboutStatus = "`pending`, `running`, `paused`, `completed`, `failed`, or a planner's custom status."
}

/// A task that is waiting for sub-tasks, read from its context. The context exists as long as the task is delegated.
struct TaskRecord {
    let taskID: Name
    let planID: Name?
    let eventType: Name
    let createdMs: UInt64
    let subTasks: [(id: Name, group: Name?, isOver: Bool)]

    /// Nil if the document does not exist.
    init?(_ key: Name, _ documents: borrowing DocumentMap, _ meter: Meter) throws(NodeError) {
        guard let view = try TaskContextView(key, documents), let task = Tenancy.parts(key).last else { return nil }
        meter.charge(steps: 10 * view.subTasks.count, bytes: 8 * view.document.byteCount)
        taskID = task
        planID = try view.document.value("planId", .anyName)
        eventType = try view.document.value("eventType", .anyName) ?? ""
        createdMs = view.document.wallMs(view.document.created)
        subTasks = try view.subTasks.map { (subTask) throws(NodeError) in
            var group: Name?
            for case let info? in [subTask.done, subTask.pending] where group == nil {
                group = Self.group(of: try JSONType.json.read(stored: info, at: "sub-task \(subTask.id)"))
            }
            return (subTask.id, group, subTask.done != nil)
        }
    }

    /// The delegation group named in the worker's data for a sub-task.
    static func group(of info: JSONValue) -> Name? { info["parallel_group_id"]?.asName }
}

/// The sub-tasks of a task that were delegated together.
struct DelegationGroup: JSONView {
    let id: Name, task: TaskRecord

    static let fields: [JSONField<Self>] = [
        .computed("group_id", \.id, .anyName), .computed("parent_task_id", \.task.taskID, .anyName),
        .computed("plan_id", \.task.planID, .optional(.anyName)), .computed("total_tasks", \.areOver.count, .count),
        .computed("completed_tasks", { $0.areOver.count { $0 } }, .count),
        .computed("created_at", \.task.createdMs, .time),
    ]

    private var areOver: [Bool] { task.subTasks.filter { $0.group == id }.map(\.isOver) }
}
