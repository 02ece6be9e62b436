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

    /// Indexes task contexts by sub-task, plan contexts by correlation id, plans by tenant and session, and sessions by
    /// tenant. Working memories are only counted.
    private var indexes = [
        DocumentIndex.taskContexts(),
        DocumentIndex(.planContext) { _, field, value, terms in
            guard field.isEqual(to: "correlationIds") else { return }
            terms.formUnion(try JSONType.list(of: .anyName).read(value, of: field).filter { !$0.isEmpty })
        },
        DocumentIndex(.plan) { key, field, value, terms in
            terms.insert(Tenancy.tenantKey(of: key))
            guard field.isEqual(to: "sessionId") else { return }
            terms.insert(Tenancy.key(try JSONType.anyName.read(value, of: field), besides: key))
        },
        DocumentIndex(.session) { key, _, _, terms in terms.insert(Tenancy.tenantKey(of: key)) },
        DocumentIndex(.working),
    ]

    // MARK: - Following documents

    mutating func follow(_ change: Change) { for i in indexes.indices { indexes[i].follow(change) } }

    /// Reads changed documents in the background, so that the next request need not wait for them.
    mutating func advance(_ tx: borrowing Transaction) {
        for i in indexes.indices where indexes[i].isRefreshDue { indexes[i].refresh(tx, within: tx.meter) }
    }

    /// Catches up before a request, so that `refresh` reads only the documents that the request itself writes.
    mutating func prepare(_ tx: borrowing Transaction) throws(NodeError) {
        for i in indexes.indices { try indexes[i].prepare(tx) }
    }

    /// Reads the documents of these kinds that have changed.
    mutating func refresh(_ kinds: DocumentKind..., in tx: borrowing Transaction) {
        for i in indexes.indices where kinds.contains(indexes[i].kind) { indexes[i].refresh(tx) }
    }

    // MARK: - Finding

    subscript(kind: DocumentKind) -> DocumentIndex { indexes.first { $0.kind == kind } ?? DocumentIndex(kind) }

    /// The id of the newest document of a tenant that has a term.
    func newest(_ kind: DocumentKind, _ term: Name, of tenancy: Tenancy) -> Name? {
        self[kind].newest(term, of: tenancy).flatMap { Tenancy.parts($0).last }
    }

    /// When a session or one of its plans was last written.
    func updated(session key: Name) -> HybridTimestamp? {
        guard let session = self[.session].updated(key) else { return nil }
        let (plans, contexts) = (self[.plan], self[.planContext])
        return plans.keys(key).reduce(session) { max($0, plans.updated($1) ?? $0, contexts.updated($1) ?? $0) }
    }

    func measure(into out: inout MetricsWriter) {
        out.family("memory_documents", .gauge, "Indexed documents of Soorma's memory service.")
        for index in indexes { out.sample(["kind": index.kind.rawValue], index.count) }
        out.gauge(
            "memory_terms", "Index terms: sub-tasks, correlation ids, sessions and tenants.",
            indexes.reduce(0) { $0 + $1.termCount })
        out.counter("memory_refused_total", "Writes of Soorma's memory service refused at a limit.", refused)
    }
}
