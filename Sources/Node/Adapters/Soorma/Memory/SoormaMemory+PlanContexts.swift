import CRDT
import Engine
import JSON
import Kit
import Soorma

/// What planners store about plans: the document `plan-context/<tenant>/<plan>` has a field for each member, and a copy
/// of the state's own `status`.
extension SoormaMemory {
    /// `POST` creates a context or replaces its members; `PUT`, which names the plan, writes only those of the state.
    mutating func writePlanContext(
        _ named: String? = nil, of tenancy: Tenancy, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let body = try RequestBody(soorma: bytes)
        let plan = try body.id(named, or: "planId")
        let key = Tenancy.key(tenancy.tenant, plan)
        let old = MemoryDocument(DocumentKind.planContext.name(key), tx.documents)
        var changes = MemoryChanges(old)
        if named == nil {
            try changes.setGoal(body)
            try changes.set("responseEvent", text: try body.shortText("responseEvent"))
        } else if old == nil {
            throw .unknownContext(ofPlan: plan)
        }
        let state = try body.object("state").map { JSONValue.object($0) } ?? (old == nil ? .object([]) : nil)
        if let state, old?["state"] != state.encoded() {
            try changes.set("state", state.encoded())
            if let status = state["status"]?.string, status.utf8.count <= Name.maximumBytes {
                // Always, so that state and status have one stamp.
                try changes.set("status", status.json, always: true)
            } else {
                changes.unset("status")
            }
        }
        try changes.set("currentState", text: try body.shortText("currentState"))
        if let ids = try body.shortTexts("correlationIds", most: index.maximumParts) ?? (old == nil ? [] : nil) {
            try changes.set("correlationIds", JSONValue.texts(ids).encoded())
        }
        let reply = try write(.planContext, key, changes, &tx)
        return Answer(try planContext(plan, of: tenancy, tx), reply)
    }

    func planContext(_ plan: String, of tenancy: Tenancy, _ tx: borrowing Transaction) throws(NodeError) -> [UInt8] {
        let name = DocumentKind.planContext.name(Tenancy.key(tenancy.tenant, plan))
        guard let document = MemoryDocument(name, tx.documents) else { throw .unknownContext(ofPlan: plan) }
        return [UInt8](object: [
            ("tenantId", tenancy.tenant.json), ("planId", plan.json), ("sessionId", document["sessionId"]),
            ("goalEvent", document["goalEvent", default: "\"\""]), ("goalData", document["goalData", default: "{}"]),
            ("responseEvent", document["responseEvent"]), ("state", document["state", default: "{}"]),
            ("currentState", document["currentState"]),
            ("correlationIds", document["correlationIds", default: "[]"]),
            ("createdAt", document.time(document.created)),
            ("updatedAt", document.time(document.updated)),
        ])
    }

    /// SDKs ask this for every result of an action, and most of those belong to no plan.
    mutating func planContext(
        ofCorrelation id: String, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> [UInt8] {
        index.refresh(.planContext, in: tx.documents)
        guard let plan = index.newest(.planContext, id, of: tenancy) else {
            throw .notFound("no plan of this tenant has the correlation id \(id.prefix(64)); its context names them")
        }
        return try planContext(plan, of: tenancy, tx)
    }
}

extension NodeError {
    fileprivate static func unknownContext(ofPlan plan: String) -> NodeError {
        .notFound("no context of plan \(plan.prefix(64)) for this tenant; POST /v1/memory/plan-context keeps one")
    }
}
