import CRDT
import Engine
import Gossip
import JSON
import Kit
import Soorma
import SoormaMemory

/// What SDK 0.7 reports to the tracker: plans become plans of the memory service, reports on tasks become events.
extension SoormaTracker {
    /// Creates a plan, or replaces its goal.
    static func startPlan(
        _ id: RequestID, _ tenancy: Tenancy, _ bytes: RawSpan, _ memory: inout SoormaMemory, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        let body = try RequestBody(bytes)
        let plan = try body.requiredText("plan_id")
        let agent = try body.text("agent_id")
        let goal = try body.anyText("goal") ?? ""
        if let tasks = body["tasks"], tasks.elements == nil {
            throw .invalid(field: "tasks", "expected an array, found \(tasks.phrase)")
        }
        let data = JSONValue.object([
            ("goal", .string(goal)), ("agent_id", .optional(agent)), ("tasks", body["tasks"] ?? .array([])),
            ("metadata", .object(try body.object("metadata") ?? [])),
        ])
        let reply = try memory.writePlan(plan, goal: goal, data: data, of: tenancy, &tx)
        reaction.reply(id, reply, .object([("plan_id", .string(plan)), ("success", .bool(true))]))
    }

    /// Publishes how far a task is, for the tracker and for all who subscribe.
    static func publishProgress(
        _ id: RequestID, _ plan: String, _ tenancy: Tenancy, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        let body = try RequestBody(bytes)
        let task = try body.requiredText("task_id")
        let status = try body.requiredText("status")
        _ = try body.double("progress", 0...1)
        let message = try body.anyText("message")
        let name = DocumentKind.plan.name(Tenancy.key(tenancy.tenant, plan))
        let owner = MemoryDocument(name, tx.documents)?.value("goalData")?["agent_id"]?.string
        let data: [(key: String, value: JSONValue)] =
            [
                ("task_id", .string(task)), ("plan_id", .string(plan)), ("state", .string(status)),
                ("progress", body["progress"] ?? .null), ("message", .optional(message)),
                ("data", body["data"] ?? .null),
            ] + body.others(["task_id", "status", "progress", "message", "data", "agent_id"])
        let event = JSONValue.object([
            ("id", .string(tx.newID().text)), ("topic", .string(SoormaTopic.taskEvents.rawValue)),
            ("type", .string("task.progress")), ("source", .string(try body.text("agent_id") ?? owner ?? "tracker")),
            ("correlation_id", .string(plan)), ("data", .object(data)), ("specversion", .string("1.0")),
            ("time", .time(tx.nowMs)), ("plan_id", .string(plan)), ("tenant_id", .string(tenancy.tenant)),
            ("user_id", .string(tenancy.user)),
        ]).encoded()
        _ = try tx.posting.post(try BusDraft(event.span.bytes), event.span.bytes)
        reaction.reply(
            id, .object([("plan_id", .string(plan)), ("task_id", .string(task)), ("success", .bool(true))]))
    }
}
