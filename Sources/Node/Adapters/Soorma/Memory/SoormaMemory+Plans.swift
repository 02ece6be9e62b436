import CRDT
import Engine
import JSON
import ServiceKit
import Soorma

struct PlanPath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.required("plan_id", \.id, .anyName, "The plan.")]
}

/// The fields that plans and plan contexts share.
struct PlanGoal: JSONRecord {
    var plan: Name = "", event: Name = "", session: Name?, data: JSONValue?

    static let fields: [JSONField<Self>] = [
        .required("planId", \.plan, .name, "All field names may be written in snake_case, too."),
        .required("goalEvent", \.event, .name), .field("sessionId", \.session, .short),
        .field("goalData", \.data, .optional(.object)),
    ]

    func write(into changes: inout MemoryChanges) throws(NodeError) {
        try changes.set("sessionId", to: session)
        try changes.set("goalEvent", to: event)
        try changes.set("goalData", to: data, initially: .object([]))
    }
}

private struct NewPlan: JSONRecord {
    var goal = PlanGoal(), parent: Name?

    static let requestSchemaName: String? = "NewPlan"
    static let fields: [JSONField<Self>] = [.inline(\.goal), .field("parentPlanId", \.parent, .short)]
}

private struct PlanUpdate: JSONRecord {
    var plan = PlanPath(), status: Name = ""

    static let requestSchemaName: String? = "PlanUpdate"
    static let fields: [JSONField<Self>] = [
        .inline(\.plan),
        .required("status", \.status, .name, "`running`, `completed`, `failed`, `paused`, or a custom status."),
    ]
}

private struct ListLimit: JSONRecord {
    /// The most items in a response. Soorma's own service refuses a `limit` above 100.
    private static let maximum = 1_000

    var limit = 20

    static let fields: [JSONField<Self>] = [
        .field("limit", \.limit, .integer(1...Int.max), "The maximum number of items.")
    ]

    /// Calls `find` with the number of items to find. Throws 422 if they do not fit into a response.
    func select<Item>(_ find: (Int) -> [Item]) throws(NodeError) -> [Item] {
        let found = find(min(limit, Self.maximum + 1))
        guard found.count <= Self.maximum else { throw .listTooLong("\(Self.maximum) items", fitting: Self.maximum) }
        return found
    }
}

private struct PlanQuery: JSONRecord {
    var status: Name?, session: Name?, page = ListLimit()

    static let fields: [JSONField<Self>] = [
        .field("status", \.status, .optional(.anyName), "Only plans with this status."),
        .field("session_id", \.session, .optional(.anyName), "Only plans of this session."), .inline(\.page),
    ]
}

/// For long lists, this reads the document in one pass instead of building a `MemoryDocument`.
private struct Plan: JSONView {
    /// The status of a new plan.
    static let running: Name = "running"

    private let tenant: Name, id: Name
    /// The stored fields, as JSON.
    private var user, session, event, data, status, parent: [UInt8]?
    private var createdMs: UInt64 = 0, updatedMs: UInt64 = 0

    static let schemaName: String? = "Plan"
    static let fields: [JSONField<Self>] = [
        .computed("tenantId", { $0.tenant }, .anyName),
        stored("userId", .text, default: .name(Tenancy.defaultUser)) { $0.user },
        .computed("planId", { $0.id.text }, .text),
        stored("sessionId", .nullable(.text), default: .null) { $0.session },
        stored("goalEvent", .text, default: "") { $0.event },
        stored("goalData", .object, default: .object([])) { $0.data },
        stored("status", .text, default: .name(running)) { $0.status },
        stored("parentPlanId", .nullable(.text), default: .null) { $0.parent },
        .computed("createdAt", { $0.createdMs }, .time), .computed("updatedAt", { $0.updatedMs }, .time),
    ]

    private static func stored<Value>(
        _ name: String, _ type: JSONType<Value>, default json: JSONValue,
        _ value: @escaping @Sendable (Self) -> [UInt8]?
    ) -> JSONField<Self> { .computed(name, { [json = json.encoded()] in value($0) ?? json }, type.copied) }

    /// `contextUpdated` is nil if the plan has no context.
    init?(_ key: Name, contextUpdated: HybridTimestamp?, _ documents: borrowing DocumentMap) {
        let (parts, name) = (Tenancy.parts(key), Array(DocumentKind.plan.name(key).utf8))
        (tenant, id) = (parts[0], parts[parts.count - 1])
        var updated = contextUpdated
        let created = documents.readFields(of: name.span.bytes, inOrder: false) { field, value, stamp in
            updated = max(updated ?? stamp, stamp)
            switch field.string {
            case "userId": user = value.array
            case "sessionId": session = value.array
            case "goalEvent": event = value.array
            case "goalData": data = value.array
            case "status": status = value.array
            case "parentPlanId": parent = value.array
            default: break
            }
        }
        guard let created else { return nil }
        if contextUpdated != nil { status = documents.planStatus(key) }
        createdMs = documents.leads.wallMs(of: created)
        updatedMs = documents.leads.wallMs(of: max(updated ?? created, created))
    }
}

private struct NewSession: JSONRecord {
    var id: Name = "", name: Name?, metadata: JSONValue?

    static let requestSchemaName: String? = "NewMemorySession"
    static let fields: [JSONField<Self>] = [
        .required("sessionId", \.id, .name, "All field names may be written in snake_case, too."),
        .field("name", \.name, .short), .field("metadata", \.metadata, .optional(.object)),
    ]
}

private struct MemorySession: DocumentView {
    let key: Name, document: MemoryDocument, updated: HybridTimestamp

    static let schemaName: String? = "MemorySession"
    static let fields: [JSONField<Self>] = [
        .tenant, .stored("userId", .text, default: "\"\(Tenancy.defaultUser)\""), .id("sessionId", .text),
        .storedOrNull("name", .text), .stored("metadata", .object, default: "{}"), .createdAt,
        .time("lastInteraction", \.updated),
    ]

    init?(_ key: Name, used: HybridTimestamp?, _ documents: borrowing DocumentMap) {
        guard let document = MemoryDocument(DocumentKind.session.name(key), documents) else { return nil }
        (self.key, self.document, updated) = (key, document, max(used ?? .never, document.updated))
    }
}

/// Plans and the sessions that they belong to: the documents `plan/<tenant>/<plan>` and `session/<tenant>/<session>`.
extension SoormaMemory {
    private static let listed =
        "Filtered by user if the request specifies one. A list of more than 1,000 items or 16 MiB gets 422."

    static let planRoutes: [Route<Self>] = [
        // A redelivered goal creates its plan again, so this must be idempotent.
        .memory(
            .post, "plans", "Create a plan", about: "If the plan exists, updates its fields.", of: .merged,
            statuses: [413: MemoryStatus.tooLong, 507: MemoryStatus.full], audit: .exempt(.content)
        ) { (memory, new: NewPlan, tenancy, tx) -> Response<Plan> in
            let stamp = try memory.write(new, of: tenancy, &tx)
            return try memory.plan(Tenancy.key(tenancy.tenant, new.goal.plan), stamp: stamp, tx)
        },
        .memory(.get, "plans", "List plans, newest first", about: listed, of: .tenant) {
            try $0.plans($1, of: $2, $3)
        },
        .memory(
            .put, "plans/{plan_id}", "Set the status of a plan",
            about: "The status applies until the plan's context sets a new one.", of: .merged,
            statuses: [404: "Unknown plan."], audit: .exempt(.content)
        ) { (memory, update: PlanUpdate, tenancy, tx) -> Response<Plan> in
            let (key, status) = (Tenancy.key(tenancy.tenant, update.plan.id), update.status.encoded())
            guard let old = MemoryDocument(DocumentKind.plan.name(key), tx.documents) else {
                throw NodeError.notFound(
                    "no plan \(update.plan.id.shown) of this tenant; create it with POST /v1/memory/plans")
            }
            var changes = MemoryChanges(old)
            // Rewrite even an unchanged field if the plan's context has set a different status since.
            if tx.documents.planStatus(key) != status { try changes.set("status", status, always: true) }
            let stamp = try memory.write(.plan, key, changes, &tx)
            return try memory.plan(key, stamp: stamp, tx)
        },
        .memory(
            .delete, "plans/{plan_id}", "Delete a plan, its context and its working memory", of: .tenant,
            statuses: [404: "None of them exists."], audit: .unlessOwn("plan.deleted")
        ) { (memory, plan: PlanPath, tenancy, tx) in
            try memory.delete([.plan, .planContext, .working], plan.id, of: tenancy, &tx)
        },
        .memory(
            .post, "sessions", "Create a session", about: "If the session exists, updates its fields.", of: .merged,
            statuses: [413: MemoryStatus.tooLong, 507: MemoryStatus.full], audit: .exempt(.content)
        ) { try $0.writeSession($1, of: $2, &$3) },
        .memory(.get, "sessions", "List sessions, most recently used first", about: listed, of: .tenant) {
            try $0.sessions($1, of: $2, $3)
        },
        .memory(
            .delete, "sessions/{session_id}", "Delete a session", about: "Its plans stay.", of: .tenant,
            statuses: [404: "There is no such session."], audit: .unlessOwn("session.deleted")
        ) { (memory, session: SessionPath, tenancy, tx) in try memory.delete([.session], session.id, of: tenancy, &tx)
        },
    ]

    private struct SessionPath: JSONRecord {
        var id: Name = ""

        static let fields: [JSONField<Self>] = [.required("session_id", \.id, .anyName, "The session.")]
    }

    private mutating func write(
        _ new: NewPlan, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        let key = Tenancy.key(tenancy.tenant, new.goal.plan)
        var changes = MemoryChanges(MemoryDocument(DocumentKind.plan.name(key), tx.documents))
        try new.goal.write(into: &changes)
        try changes.set("parentPlanId", to: new.parent)
        try changes.set("status", to: nil, initially: Plan.running)
        try changes.set("userId", to: nil, initially: tenancy.user)
        return try write(.plan, key, changes, &tx)
    }

    /// Creates a plan as SDK 0.7 reports it to the tracker, or replaces its goal. Returns the head of the response.
    package mutating func writePlan(
        _ plan: Name, goal: String, data: JSONValue, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Reply {
        let new = NewPlan(goal: PlanGoal(plan: plan, event: Name(goal), data: data))
        return Reply(status: 200, stamp: try write(new, of: tenancy, &tx))
    }

    /// The response to a write.
    private mutating func plan(
        _ key: Name, stamp: HybridTimestamp?, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Plan> {
        index.refresh(.plan, .planContext, in: tx)
        return try .written(Plan(key, contextUpdated: index[.planContext].updated(key), tx.documents), stamp: stamp)
    }

    private func plans(
        _ query: PlanQuery, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Plan]> {
        let keys = try query.page.select {
            index.newestPlans($0, status: query.status, session: query.session, of: tenancy, tx.meter)
        }
        let (documents, contexts) = (tx.documents, index[.planContext])
        return try .bulk(keys.lazy.map { Plan($0, contextUpdated: contexts.updated($0), documents) }, tx.meter)
    }

    /// The plans of a session, newest first.
    package mutating func plans(
        ofSession session: Name, _ tenancy: Tenancy, _ tx: borrowing Transaction
    ) -> some Sequence<Name> {
        index.refresh(.plan, in: tx)
        return index[.plan].keys(Tenancy.key(tenancy.tenant, session))
    }

    // MARK: - Sessions

    private mutating func writeSession(
        _ new: NewSession, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Response<MemorySession> {
        let key = Tenancy.key(tenancy.tenant, new.id)
        var changes = MemoryChanges(MemoryDocument(DocumentKind.session.name(key), tx.documents))
        try changes.set("name", to: new.name)
        try changes.set("metadata", to: new.metadata, initially: .object([]))
        try changes.set("userId", to: nil, initially: tenancy.user)
        let stamp = try write(.session, key, changes, &tx)
        index.refresh(.session, .plan, .planContext, in: tx)
        let used = index.updated(plansOf: key, tx.meter)
        return try .written(MemorySession(key, used: used, tx.documents), stamp: stamp)
    }

    private func sessions(
        _ page: ListLimit, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[MemorySession]> {
        let found = try page.select { index.latestSessions($0, of: tenancy, tx.meter) }
        let documents = tx.documents
        return try .bulk(found.lazy.map { MemorySession($0.key, used: $0.stamp, documents) }, tx.meter)
    }
}

extension DocumentMap {
    /// The status of a plan, as JSON: the one most recently written to the plan or its context.
    package func planStatus(_ key: Name) -> [UInt8]? {
        // Lists call this for every plan, so it builds no strings.
        var latest: (stamp: HybridTimestamp, value: [UInt8])?
        for kind in [DocumentKind.plan, .planContext] {
            let name = Array(kind.prefix.utf8) + key.text.utf8
            readFields(of: name.span.bytes, inOrder: false) { field, value, stamp in
                if field.isEqual(to: "status"), latest.map({ $0.stamp < stamp }) ?? true {
                    latest = (stamp, value.array)
                }
            }
        }
        return latest?.value
    }
}
