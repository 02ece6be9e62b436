import CRDT
import Engine
import JSON
import Kit
import Soorma

/// Plans and the sessions that they belong to: the documents `plan/<tenant>/<plan>` and `session/<tenant>/<session>`
/// have a field for each member.
extension SoormaMemory {
    /// `POST` creates a plan or writes what differs: a goal that is delivered again creates its plan again. `PUT`,
    /// which names the plan, sets its status.
    mutating func writePlan(
        _ named: String? = nil, of tenancy: Tenancy, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let body = try RequestBody(soorma: bytes)
        let plan = try body.id(named, or: "planId")
        let key = Tenancy.key(tenancy.tenant, plan)
        var changes = MemoryChanges(MemoryDocument(DocumentKind.plan.name(key), tx.documents))
        if named == nil {
            try changes.setGoal(body)
            try changes.set("parentPlanId", text: try body.shortText("parentPlanId"))
            try changes.setNewPlan(of: tenancy)
        } else {
            let status = try body.requiredText("status").json
            guard changes.old != nil else {
                throw .notFound("no plan \(plan.prefix(64)) of this tenant; POST /v1/memory/plans makes one")
            }
            // Written again if the plan's context has said something else since.
            if tx.documents.planStatus(key) != status { try changes.set("status", status, always: true) }
        }
        let reply = try write(.plan, key, changes, &tx)
        index.refresh(.plan, .planContext, in: tx.documents)
        return Answer(index.plan(key, tx.documents), reply)
    }

    /// Creates a plan as SDK 0.7 reports it to the tracker, or replaces its goal.
    package mutating func writePlan(
        _ plan: String, goal: String, data: JSONValue, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Reply {
        let key = Tenancy.key(tenancy.tenant, plan)
        var changes = MemoryChanges(MemoryDocument(DocumentKind.plan.name(key), tx.documents))
        try changes.set("goalEvent", text: goal)
        try changes.set("goalData", data.encoded())
        try changes.setNewPlan(of: tenancy)
        return try write(.plan, key, changes, &tx)
    }

    /// The plans of a tenant, and of a user if the request names one, the newest first.
    mutating func plans(
        status: String?, session: String?, limit: Int, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) -> [UInt8] {
        index.refresh(.plan, .planContext, in: tx.documents)
        tx.meter.charge(steps: (status == nil ? 1 : 16) * index[.plan].count)
        let term = session.map { Tenancy.key(tenancy.tenant, $0) } ?? Tenancy.key(tenancy.tenant)
        let (documents, status) = (tx.documents, status?.json)
        let wanted = index[.plan].keys(term).lazy.filter { key in
            documents.isShown(DocumentKind.plan.name(key), to: tenancy)
                && (status.map { documents.planStatus(key) == $0 } ?? true)
        }
        return [UInt8](array: wanted.prefix(limit).map { [index] in index.plan($0, documents) })
    }

    /// The plans of a session, the newest first.
    package mutating func plans(
        ofSession session: String, _ tenancy: Tenancy, _ tx: borrowing Transaction
    ) -> some Sequence<[UInt8]> {
        index.refresh(.plan, in: tx.documents)
        return index[.plan].keys(Tenancy.key(tenancy.tenant, session))
    }

    // MARK: - Sessions

    /// Creates a session, or writes what differs.
    mutating func writeSession(
        of tenancy: Tenancy, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let body = try RequestBody(soorma: bytes)
        let key = Tenancy.key(tenancy.tenant, try body.requiredText("sessionId"))
        var changes = MemoryChanges(MemoryDocument(DocumentKind.session.name(key), tx.documents))
        try changes.set("name", text: try body.shortText("name"))
        try changes.set("metadata", object: try body.object("metadata"))
        if changes.old == nil { try changes.set("userId", text: tenancy.user) }
        let reply = try write(.session, key, changes, &tx)
        index.refresh(.session, .plan, .planContext, in: tx.documents)
        return Answer(index.session(key, tx.documents), reply)
    }

    /// The sessions of a tenant, and of a user if the request names one, the most recently used first.
    mutating func sessions(limit: Int, of tenancy: Tenancy, _ tx: borrowing Transaction) -> [UInt8] {
        index.refresh(.session, .plan, .planContext, in: tx.documents)
        tx.meter.charge(steps: 8 * index[.session].count)
        let documents = tx.documents
        let all = index[.session].keys(Tenancy.key(tenancy.tenant))
            .filter { documents.isShown(DocumentKind.session.name($0), to: tenancy) }
            .compactMap { key in index.updated(session: key).map { (key: key, at: $0) } }
            .sorted { $0.at == $1.at ? $0.key.lexicographicallyPrecedes($1.key) : $0.at > $1.at }
        return [UInt8](array: all.prefix(limit).lazy.map { [index] in index.session($0.key, documents) })
    }
}

extension MemoryIndex {
    /// A plan as SDKs read it.
    fileprivate func plan(_ key: [UInt8], _ documents: borrowing DocumentMap) -> [UInt8] {
        let parts = Tenancy.parts(key)
        guard let document = MemoryDocument(DocumentKind.plan.name(key), documents) else { return [] }
        let status = documents.planStatus(key)
        return [UInt8](object: [
            ("tenantId", (parts.first ?? "").json), ("userId", document["userId"] ?? Tenancy.defaultUser.json),
            ("planId", (parts.last ?? "").json), ("sessionId", document["sessionId"]),
            ("goalEvent", document["goalEvent", default: "\"\""]), ("goalData", document["goalData", default: "{}"]),
            ("status", status ?? MemoryChanges.runningPlan.json),
            ("parentPlanId", document["parentPlanId"]), ("createdAt", document.time(document.created)),
            ("updatedAt", document.time(updated(plan: key) ?? document.updated)),
        ])
    }

    /// A session as SDKs read it.
    fileprivate func session(_ key: [UInt8], _ documents: borrowing DocumentMap) -> [UInt8] {
        let parts = Tenancy.parts(key)
        guard let document = MemoryDocument(DocumentKind.session.name(key), documents) else { return [] }
        return [UInt8](object: [
            ("tenantId", (parts.first ?? "").json), ("userId", document["userId"] ?? Tenancy.defaultUser.json),
            ("sessionId", (parts.last ?? "").json), ("name", document["name"]),
            ("metadata", document["metadata", default: "{}"]), ("createdAt", document.time(document.created)),
            ("lastInteraction", document.time(updated(session: key) ?? document.updated)),
        ])
    }
}

extension DocumentMap {
    /// The status of a plan, as JSON: the last one that the plan or its context was given.
    package func planStatus(_ key: [UInt8]) -> [UInt8]? {
        // Lists call this for every plan, so it builds no strings.
        var latest: (stamp: HybridTimestamp, value: [UInt8])?
        for kind in [DocumentKind.plan, .planContext] {
            let name = Array(kind.prefix.utf8) + key
            readFields(of: name.span.bytes, inOrder: false) { field, value, stamp in
                if field.isEqual(to: "status"), latest.map({ $0.stamp < stamp }) ?? true {
                    latest = (stamp, value.array)
                }
            }
        }
        return latest?.value
    }

    /// Whether a list shows a document: a request that names no user sees those of all users.
    fileprivate func isShown(_ document: String, to tenancy: Tenancy) -> Bool {
        tenancy.user == Tenancy.defaultUser || value(of: "userId", in: document) == tenancy.user.json
    }
}

extension MemoryChanges {
    /// The status of a new plan.
    fileprivate static let runningPlan = "running"

    /// Sets what plans and their contexts both hold of a goal.
    mutating func setGoal(_ body: RequestBody) throws(NodeError) {
        try set("sessionId", text: try body.shortText("sessionId"))
        try set("goalEvent", text: try body.requiredText("goalEvent"))
        try set("goalData", object: try body.object("goalData"))
    }

    /// Sets the status and the owner of a plan that does not exist yet.
    fileprivate mutating func setNewPlan(of tenancy: Tenancy) throws(NodeError) {
        guard old == nil else { return }
        try set("status", text: Self.runningPlan)
        try set("userId", text: tenancy.user)
    }
}
