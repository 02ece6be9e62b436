import Engine
import JSON
import ServiceKit
import Soorma

private struct CorrelationPath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.required("correlation_id", \.id, .anyName, "The correlation id.")]
}

/// The parts of a context that change while the plan runs.
private struct PlanProgress: JSONRecord {
    var state: JSONValue?, currentState: Name?, correlations: [Name]?

    static let fields: [JSONField<Self>] = [
        .field("state", \.state, .optional(.object), "Its `status` becomes the plan's status."),
        .field("currentState", \.currentState, .short),
        .field(
            "correlationIds", \.correlations,
            .optional(.list(of: .name(bytes: 0...Name.maximumBytes), count: 0...MemoryIndex.maximumParts))),
    ]

    func write(into changes: inout MemoryChanges) throws(NodeError) {
        if let state = state ?? (changes.old == nil ? .object([]) : nil), changes.old?["state"] != state.encoded() {
            try changes.set("state", state.encoded())
            if let status = state["status"]?.string, status.utf8.count <= Name.maximumBytes {
                // Write the status even if it is unchanged, so that it has the same stamp as the state.
                try changes.set("status", Name(status).encoded(), always: true)
            } else {
                changes.unset("status")
            }
        }
        try changes.set("currentState", to: currentState)
        try changes.set("correlationIds", to: correlations, initially: [])
    }
}

private struct PlanContextUpdate: JSONRecord {
    var plan = PlanPath(), progress = PlanProgress()

    static let requestSchemaName: String? = "PlanContextUpdate"
    static let fields: [JSONField<Self>] = [.inline(\.plan), .inline(\.progress)]
}

private struct NewPlanContext: JSONRecord {
    var goal = PlanGoal(), responseEvent: Name?, progress = PlanProgress()

    static let requestSchemaName: String? = "NewPlanContext"
    static let fields: [JSONField<Self>] = [
        .inline(\.goal), .field("responseEvent", \.responseEvent, .short), .inline(\.progress),
    ]
}

private struct PlanContext: DocumentView {
    let key: Name, document: MemoryDocument

    static let schemaName: String? = "PlanContext"
    static let fields: [JSONField<Self>] = [
        .tenant, .id("planId", .text), .storedOrNull("sessionId", .text), .stored("goalEvent", .text, default: "\"\""),
        .stored("goalData", .object, default: "{}"), .storedOrNull("responseEvent", .text),
        .stored("state", .object, default: "{}"), .storedOrNull("currentState", .text),
        .stored("correlationIds", .list(of: .text), default: "[]"), .createdAt, .updatedAt,
    ]

    init(_ plan: Name, of tenancy: Tenancy, _ tx: borrowing Transaction) throws(NodeError) {
        key = Tenancy.key(tenancy.tenant, plan)
        guard let document = MemoryDocument(DocumentKind.planContext.name(key), tx.documents) else {
            throw .notFound(
                "no context of plan \(plan.shown) for this tenant; create one with POST /v1/memory/plan-context")
        }
        self.document = document
    }
}

/// Plan contexts hold a planner's state. The document `plan-context/<tenant>/<plan>` has the fields of the request and
/// a copy of the state's `status`.
extension SoormaMemory {
    static let planContextRoutes: [Route<Self>] = [
        .memory(
            .post, "plan-context", "Store the context of a plan", about: "Creates a context or updates its fields.",
            of: .merged, statuses: [413: MemoryStatus.tooLong, 507: MemoryStatus.full], audit: .exempt(.content)
        ) { (memory, new: NewPlanContext, tenancy, tx) -> Response<PlanContext> in
            let key = Tenancy.key(tenancy.tenant, new.goal.plan)
            var changes = MemoryChanges(MemoryDocument(DocumentKind.planContext.name(key), tx.documents))
            try new.goal.write(into: &changes)
            try changes.set("responseEvent", to: new.responseEvent)
            try changes.set("userId", to: nil, initially: tenancy.user)
            try new.progress.write(into: &changes)
            let stamp = try memory.write(.planContext, key, changes, &tx)
            return .ok(try PlanContext(new.goal.plan, of: tenancy, tx), stamp: stamp)
        },
        .memory(
            .get, "plan-context/{plan_id}", "Read the context of a plan", of: .tenant,
            statuses: [404: MemoryStatus.noContext]
        ) { (_, plan: PlanPath, tenancy, tx) in .ok(try PlanContext(plan.id, of: tenancy, tx)) },
        // SDKs send this for every action result, and most results belong to no plan.
        .memory(
            .get, "plan-context/by-correlation/{correlation_id}", "Find the plan that a correlation id belongs to",
            about: "If several contexts contain the id, returns the newest.", of: .tenant,
            statuses: [404: "No context contains the id."]
        ) { (memory, correlation: CorrelationPath, tenancy, tx) -> Response<PlanContext> in
            try noteLookup(correlation.id, &tx)
            guard let plan = memory.index.newest(.planContext, correlation.id, of: tenancy) else {
                throw NodeError.notFound(
                    "no plan of this tenant has the correlation id \(correlation.id.shown); "
                        + "add the id to the plan's context")
            }
            return .ok(try PlanContext(plan, of: tenancy, tx))
        },
        .memory(
            .put, "plan-context/{plan_id}", "Change the context of a plan", about: "Omitted fields are kept.",
            of: .merged, statuses: [404: MemoryStatus.noContext, 413: MemoryStatus.tooLong], audit: .exempt(.content)
        ) { (memory, update: PlanContextUpdate, tenancy, tx) -> Response<PlanContext> in
            let old = try PlanContext(update.plan.id, of: tenancy, tx)
            var changes = MemoryChanges(old.document)
            try update.progress.write(into: &changes)
            let stamp = try memory.write(.planContext, old.key, changes, &tx)
            return .ok(try PlanContext(update.plan.id, of: tenancy, tx), stamp: stamp)
        }.with { $0.body?.isRequired = true },
        .memory(
            .delete, "plan-context/{plan_id}", "Delete the context of a plan", of: .tenant,
            statuses: [404: MemoryStatus.noContext], audit: .unlessOwn("plan_context.deleted")
        ) { (memory, plan: PlanPath, tenancy, tx) in try memory.delete([.planContext], plan.id, of: tenancy, &tx) },
    ]
}
