import CRDT
import Engine
import Gossip
import JSON
import Kit
import Soorma
import SoormaEvents

/// Soorma's memory service: documents by tenant and name (docs/reference/soorma-memory.md), and texts that are searched
/// (docs/reference/soorma-recall.md).
package struct SoormaMemory: Service {
    package static let routes =
        taskContextRoutes + planContextRoutes + planRoutes + workingRoutes + knowledgeRoutes + interactionRoutes
        + procedureRoutes

    package static let commands: [Command<Self>] = [
        Command("embedded", reply: .silent, needs: []) {
            (memory, reply: Embeddings.Vectors, tx) -> Response<NoContent> in
            try memory.embeddings.take(reply, &tx)
            return .noContent()
        }
    ]

    /// The context of a task is not named: what two workers write to it at once is merged.
    package static let declarations = Declarations(reportedFields: [
        .plan: .all, .session: .all, .working: .all, .knowledge: .all, .procedure: .all,
        // The status is written with the state that it is a part of.
        .planContext: .except(["status"]),
    ])

    var index = MemoryIndex()
    var searchable = SearchableMemory()
    var embeddings = Embeddings()

    package init() {}

    // MARK: - Following documents

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        index.follow(change)
        searchable.follow(change)
        embeddings.follow(change)
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        embeddings.notice(occurrence, tx)
    }

    package mutating func advance(_ tx: inout Transaction) {
        if !tx.cluster.isCatchingUp { index.advance(tx) }
        searchable.advance(tx)
        embeddings.advance(&tx)
    }

    package var wake: Instant? { .earliest(searchable.wake, embeddings.wake) }

    /// Brings the indexes of plans, sessions and contexts up to date for a request.
    package mutating func prepare(_ tx: borrowing Transaction) throws(NodeError) { try index.prepare(tx) }

    package func measure(into out: inout MetricsWriter) {
        index.measure(into: &out)
        searchable.measure(into: &out)
        out.counter("recall_meanings_total", "Requests to gateways for embeddings.", embeddings.counters.asked)
        out.counter(
            "recall_meanings_missed_total", "Searches by words, as no gateway answered in time.",
            embeddings.counters.missed)
    }

    /// Tells the event service that an SDK has received the response to its request `id`: it then looks up what it has
    /// stored under that id.
    static func noteLookup(_ id: Name, _ tx: inout Transaction) throws(NodeError) {
        try tx.with(SoormaEvents.self) { events, _ in events.noteLookup(id) }
    }

    // MARK: - Writing

    /// Writes what changes of a document, which is created if it does not exist. Returns the stamp of the write, if any.
    mutating func write(
        _ kind: DocumentKind, _ key: Name, _ changes: MemoryChanges, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        let list = changes.finished
        guard changes.old == nil else { return list.isEmpty ? nil : try tx.put(kind.name(key), list) }
        index.refresh(kind, in: tx)
        let count = index[kind].count
        guard count < index.maximumDocuments else {
            throw .noRoom(
                &index.refused,
                "there are \(count) documents \(kind.rawValue) already, which is the most; delete those that nobody "
                    + "needs any more")
        }
        return try tx.create(kind.name(key), list)
    }

    /// Removes the documents of these kinds that have one id.
    func delete(
        _ kinds: [DocumentKind], _ id: Name, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Response<NoContent> {
        let key = Tenancy.key(tenancy.tenant, id)
        var stamp: HybridTimestamp?
        for kind in kinds where tx.documents.exists(kind.name(key)) {
            stamp = try tx.put(kind.name(key), [.remove])
        }
        guard let stamp else {
            throw .notFound("no \(kinds[0].rawValue) \(id.shown) of this tenant; it may be deleted already")
        }
        return .noContent(stamp: stamp)
    }
}
