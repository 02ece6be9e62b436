import CRDT
import Engine
import Gossip
import JSON
import Models
import ServiceKit
import Soorma
import SoormaEvents

/// Soorma's memory service: documents addressed by tenant and id (docs/compatibility/soorma-memory.md), and searchable
/// texts (docs/compatibility/soorma-recall.md).
package struct SoormaMemory: Service, ~Copyable {
    package static let routes =
        taskContextRoutes + planContextRoutes + planRoutes + workingRoutes + knowledgeRoutes + interactionRoutes
        + procedureRoutes + [erasureRoute]

    package static let commands: [Command<Self>] = [
        Command("embedded", reply: .silent, needs: [], audit: .exempt(.connection)) {
            (memory, reply: Embeddings.Vectors, tx) -> Response<NoContent> in
            try memory.embeddings.take(reply, &tx)
            return .noContent()
        }
    ]

    /// All kinds of memory, in the reverse order of a user's erasure. A plan takes its context and working memory with
    /// it, so it is erased after them.
    static let kinds: [DocumentKind] = [
        .session, .plan, .planContext, .working, .taskContext, .procedure, .knowledge, .episodes,
    ]

    /// Task contexts are not reported, because concurrent writes to them are merged and are not conflicts.
    package static let declarations = Declarations(
        containerKinds: [.working], erasableFields: Dictionary(uniqueKeysWithValues: kinds.map { ($0, .all) }),
        reportedFields: [
            .plan: .all, .session: .all, .working: .except(["user/"]), .knowledge: .all, .procedure: .all,
            // The status is a copy of a part of the state, whose conflicts are already reported.
            .planContext: .except(["status", "userId"]),
        ],
        limits: [
            CountLimit("task_contexts", 100_000, of: [.taskContext], remedy: "delete unused ones"),
            CountLimit("plan_contexts", 100_000, of: [.planContext], remedy: "delete unused ones"),
            CountLimit("plans", 100_000, of: [.plan], remedy: "delete unused ones"),
            CountLimit(
                "sessions", 100_000, of: [.session],
                remedy: "delete unused ones with DELETE /v1/memory/sessions/{session_id}"),
            CountLimit("working_memories", 100_000, of: [.working], remedy: "delete unused ones"),
            CountLimit("knowledge_entries", 100_000, of: [.knowledge, .procedure], remedy: "delete unused ones"),
            CountLimit(
                "conversations", 100_000, of: [.episodes],
                remedy: "erase the memory of former users with DELETE /v1/memory/admin/user"),
        ])

    var index = MemoryIndex()
    var searchable = SearchableMemory()
    var embeddings = Embeddings()

    package static let exports: [ExportRule] = kinds.map { kind in
        guard kind != .taskContext else { return .exportOnly(kind, .work) }
        guard kind == .working || kind == .episodes else { return .whole(kind) }
        // The fields of one entry differ only before the first slash.
        return .entries(kind) { String(decoding: $0.utf8.drop { $0 != UInt8(ascii: "/") }.dropFirst(), as: UTF8.self) }
    }

    package init() {}

    // MARK: - Following documents

    package static let interests = Interests(
        documents: MemoryIndex().kinds + SearchableMemory.kinds, occurrences: [.sessions])

    /// `Embeddings` waits until a gateway serves its model.
    package static func configure(_ services: ServiceDirectory) { services.wake(Self.self, after: Models.self) }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        index.follow(change)
        searchable.follow(change, tx)
        embeddings.follow(change)
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        embeddings.notice(occurrence, tx)
    }

    package static let background: [BackgroundWork<Self>] = [
        .index { $0.index.advance($1) },
        .index(wake: { $0.searchable.wake }) { $0.searchable.advance($1) },
        .record(wake: { $0.embeddings.wake }) { $0.embeddings.advance(&$1) },
    ]

    /// Brings the indexes of plans, sessions and contexts up to date for a request.
    package mutating func prepare(_ tx: borrowing Transaction) throws(NodeError) { try index.prepare(tx) }

    package func levels(_ settings: NodeSettings) -> [Level] { [searchable.level] }

    package func measure(into out: inout MetricsWriter) {
        index.measure(into: &out)
        searchable.measure(into: &out)
        out.counter("recall_meanings_total", "Requests to gateways for embeddings.", embeddings.counters.asked)
        out.counter(
            "recall_meanings_missed_total", "Searches that fell back to text because no gateway responded in time.",
            embeddings.counters.missed)
    }

    /// Notifies the event service of a lookup. An SDK looks up a request's id after it has received the response.
    static func noteLookup(_ id: Name, _ tx: inout Transaction) throws(NodeError) {
        try tx.with(SoormaEvents.self) { events, _ in events.noteLookup(id) }
    }

    // MARK: - Writing

    /// Creates or updates a document. Returns the stamp of the write; nil if nothing changed.
    mutating func write(
        _ kind: DocumentKind, _ key: Name, _ changes: MemoryChanges, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        let list = changes.finished
        guard changes.old == nil else { return list.isEmpty ? nil : try tx.put(kind.name(key), list) }
        return try tx.create(kind.name(key), list)
    }

    /// Removes the documents of these kinds that have this id. Throws 404 if none exists.
    func delete(
        _ kinds: [DocumentKind], _ id: Name, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Response<NoContent> {
        let key = Tenancy.key(tenancy.tenant, id)
        var stamp: HybridTimestamp?
        for kind in kinds where tx.documents.exists(kind.name(key)) {
            stamp = try tx.put(kind.name(key), [.remove])
        }
        guard let stamp else {
            throw .notFound("no \(kinds[0].rawValue) \(id.shown) of this tenant; it may have been deleted")
        }
        return .noContent(stamp: stamp)
    }
}
