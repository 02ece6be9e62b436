import CRDT
import Engine
import JSON
import Soorma

/// Secondary indexes and size limits for the documents of the memory service.
struct MemoryIndex: Sendable {
    /// The limit on a task's sub-tasks, on the keys of its state, and on a plan's correlation ids.
    static let maximumParts = 1_000
    /// The limit on keys in a plan's working memory.
    var maximumKeys = 10_000
    /// The number of writes refused because of these limits.
    var refused = 0

    /// Indexes task contexts by sub-task, plan contexts by correlation id, and plans by session. Sessions and working
    /// memories are only counted.
    private var indexes = [
        DocumentIndex.taskContexts(),
        DocumentIndex(.planContext) { _, field, value, terms in
            guard field.isEqual(to: "correlationIds") else { return }
            terms.formUnion(try JSONType.list(of: .anyName).read(value, of: field).filter { !$0.isEmpty })
        },
        DocumentIndex(.plan) { key, field, value, terms in
            guard field.isEqual(to: "sessionId") else { return }
            terms.insert(Tenancy.key(try JSONType.anyName.read(value, of: field), besides: key))
        },
        DocumentIndex(.session),
        DocumentIndex(.working),
    ]
    private var plans = SummaryTable(.plan), contexts = SummaryTable(.planContext), sessions = SummaryTable(.session)

    // MARK: - Following documents

    var kinds: [DocumentKind] { indexes.map(\.kind) }

    mutating func follow(_ change: Change) { for i in indexes.indices { indexes[i].follow(change) } }

    /// Reads changed documents in the background, so that the next request need not wait for them.
    mutating func advance(_ tx: borrowing Transaction) {
        for i in indexes.indices where indexes[i].isRefreshDue { refresh(at: i, tx, within: tx.meter) }
    }

    /// Catches up before a request, so that `refresh` reads only the documents that the request itself writes.
    mutating func prepare(_ tx: borrowing Transaction) throws(NodeError) {
        for i in indexes.indices {
            refresh(at: i, tx, within: tx.meter)
            try indexes[i].checkReady()
        }
    }

    /// Reads the documents of these kinds that have changed.
    mutating func refresh(_ kinds: DocumentKind..., in tx: borrowing Transaction) {
        for i in indexes.indices where kinds.contains(indexes[i].kind) { refresh(at: i, tx, within: nil) }
    }

    private mutating func refresh(at i: Int, _ tx: borrowing Transaction, within meter: Meter?) {
        let kind = indexes[i].kind
        indexes[i].refresh(tx, within: meter) { step in
            switch kind {
            case .plan: plans.follow(step, tx)
            case .planContext: contexts.follow(step, tx)
            case .session: sessions.follow(step, tx)
            default: break
            }
        }
    }

    // MARK: - Finding

    subscript(kind: DocumentKind) -> DocumentIndex { indexes.first { $0.kind == kind } ?? DocumentIndex(kind) }

    /// The id of the newest document of a tenant that has a term.
    func newest(_ kind: DocumentKind, _ term: Name, of tenancy: Tenancy) -> Name? {
        self[kind].newest(term, of: tenancy).flatMap { Tenancy.parts($0).last }
    }

    /// The keys of the newest plans that have this status and session, if they are given.
    func newestPlans(_ limit: Int, status: Name?, session: Name?, of tenancy: Tenancy, _ meter: Meter) -> [Name] {
        meter.charge(steps: (status == nil ? 1 : 4) * plans.rows.count)
        let status = status.map { SummaryTable.digest(value: $0) }
        let session = session.map { SummaryTable.digest(Tenancy.key(tenancy.tenant, $0)) }
        func matches(_ slot: Int) -> Bool {
            (session == nil || plans.rows[slot].session == session)
                && (status == nil || self.status(ofPlan: slot) == status)
        }
        return plans.latest(limit, of: tenancy, by: { plans.rows[$0].created }, where: matches).map(\.key)
    }

    /// The sessions that were used last, each with the last write to it or to one of its plans.
    func latestSessions(_ limit: Int, of tenancy: Tenancy, _ meter: Meter) -> [(stamp: HybridTimestamp, key: Name)] {
        meter.charge(steps: 8 * plans.rows.count + sessions.rows.count)
        var used = sessions.rows.map(\.updated)
        for plan in plans.rows.indices {
            guard let session = plans.rows[plan].session, let slot = sessions.slots[session] else { continue }
            used[slot] = max(used[slot], updated(plan: plan))
        }
        return sessions.latest(limit, of: tenancy, by: { used[$0] })
    }

    /// When a plan of a session was last written; nil if it has none.
    func updated(plansOf key: Name, _ meter: Meter) -> HybridTimestamp? {
        guard self[.plan].newest(key) != nil else { return nil }
        let session = SummaryTable.digest(key)
        let slots = plans.rows.indices.filter { plans.rows[$0].session == session }
        meter.charge(steps: plans.rows.count / 4 + 4 * slots.count)
        return slots.map { updated(plan: $0) }.max()
    }

    /// When a plan or its context was last written.
    private func updated(plan slot: Int) -> HybridTimestamp {
        guard let context = contexts.slots[plans.rows[slot].id] else { return plans.rows[slot].updated }
        return max(plans.rows[slot].updated, contexts.rows[context].updated)
    }

    /// The digest of `DocumentMap.planStatus`.
    private func status(ofPlan slot: Int) -> UUID? {
        let own = plans.rows[slot].status
        guard let context = contexts.slots[plans.rows[slot].id], let other = contexts.rows[context].status,
            other.stamp > own?.stamp ?? .never
        else { return own?.value }
        return other.value
    }

    func measure(into out: inout MetricsWriter) {
        out.family("memory_documents", .gauge, "Indexed documents of Soorma's memory service.")
        for index in indexes { out.sample(["kind": index.kind.rawValue], index.count) }
        out.gauge(
            "memory_terms", "Index terms: sub-tasks, correlation ids and sessions.",
            indexes.reduce(0) { $0 + $1.termCount })
        out.counter("memory_refused_total", "Writes of Soorma's memory service refused at a limit.", refused)
    }
}
