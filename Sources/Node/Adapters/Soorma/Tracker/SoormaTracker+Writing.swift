import Engine
import JSON
import ServiceKit
import Soorma
import SoormaMemory

/// The write API of SDK 0.7. Its plans are stored in the memory service, and its progress reports become events.
extension SoormaTracker {
    struct NewPlan: TrackerInput {
        var plan: Name = "", goal = Goal(), tenancy = Tenancy()

        static let fields: [JSONField<Self>] = [
            .required("plan_id", \.plan, .name), .inline(\.goal), .inline(\.tenancy),
        ]
    }

    /// Stored as the plan's `goalData`.
    struct Goal: JSONRecord {
        var text = "", agent: Name?, tasks: [JSONValue] = [], metadata: JSONValue = [:]

        static let fields: [JSONField<Self>] = [
            .field("goal", \.text, .text), .field("agent_id", \.agent, .optional(.name)),
            .field("tasks", \.tasks, .list(of: .json)), .field("metadata", \.metadata, .object),
        ]
    }

    /// Both the request and the `data` of the resulting event.
    struct Progress: TrackerInput {
        var task: Name = "", plan: Name = "", status = "", progress: Double?, message: String?, data = JSONValue.null
        var agent: Name?, others: [(key: Name, value: JSONValue)] = [], tenancy = Tenancy()

        static let fields: [JSONField<Self>] = [
            .required("task_id", \.task, .name), .required("plan_id", \.plan, .name, "The plan's id."),
            .required("status", \.status, .shortText).inputOnly, .computed("state", \.status, .text),
            .field("progress", \.progress, .optional(.number(0...1))), .field("message", \.message, .optional(.text)),
            .field("data", \.data, .json), .field("agent_id", \.agent, .optional(.name)).inputOnly, .rest(\.others),
            .inline(\.tenancy),
        ]
    }

    struct Recorded: JSONView {
        let plan: Name, task: Name?

        static let fields: [JSONField<Self>] = [
            .computed("plan_id", \.plan, .anyName), .computed("task_id", \.task, .optional(.anyName)).omittingNull,
            .computed("success", { _ in true }, .bool),
        ]
    }

    /// Creates a plan, or replaces its goal.
    static func start(_ new: NewPlan, _ tx: inout Transaction) throws(NodeError) -> Response<Recorded> {
        let reply = try tx.with(SoormaMemory.self) {
            try $0.writePlan(new.plan, goal: new.goal.text, data: new.goal.json, of: new.tenancy, &$1)
        }
        return .with(reply, Recorded(plan: new.plan, task: nil))
    }

    /// Publishes the progress of a task, for the tracker and for subscribers.
    static func publish(_ report: Progress, _ tx: inout Transaction) throws(NodeError) -> Recorded {
        let (plan, tenancy) = (report.plan, report.tenancy)
        let name = DocumentKind.plan.name(Tenancy.key(tenancy.tenant, plan))
        let owner = try MemoryDocument(name, tx.documents)?.value("goalData", .object)?["agent_id"]?.asName
        let scope = try TenantScope(tx)
        let event = JSONValue.members([
            "id": .string(tx.newID().text), "topic": .string(SoormaTopic.taskEvents.rawValue), "type": "task.progress",
            "source": .name(scope.qualified(report.agent ?? owner ?? "tracker")), "correlation_id": .name(plan),
            "data": report.json,
            "specversion": "1.0", "time": .time(tx.nowMs), "plan_id": .name(plan), "tenant_id": .name(tenancy.tenant),
            "user_id": .name(tenancy.user), "platform_tenant_id": scope.tenant.map { .name($0) },
        ]).encoded()
        _ = try tx.posting.post(try BusDraft(event.span.bytes), event.span.bytes)
        return Recorded(plan: plan, task: report.task)
    }
}
