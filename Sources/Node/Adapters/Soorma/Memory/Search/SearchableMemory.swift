import CRDT
import Engine
import Gossip
import JSON
import Search
import ServiceKit
import Soorma

/// The searchable part of the memory service: knowledge, procedures and conversations.
struct SearchableMemory: Sendable {
    /// The size limit of `content` and of `metadata`, each.
    static let maximumContentBytes = 64 << 10
    /// The pause between rounds of background indexing. Together with `turnBytes`, it leaves about four fifths of the
    /// time for other work on a node that has just caught up with its peers.
    static let pauseMs: UInt64 = 10

    /// The limit on indexed vectors. A vector query scans all vectors of its dimension in a partition.
    var maximumVectorBytes = 512 << 20
    /// The indexing budget of one background round.
    var turnBytes = 128 << 10
    /// The indexing budget of one query. If a backlog remains, the query is refused.
    var queryBytes = 2 << 20

    var knowledge = SearchableCollection(.knowledge, Knowledge.entry)
    var procedures = SearchableCollection(.procedure, Procedure.entry)
    var conversations = Conversations()
    var counters = Counters()
    /// The earliest time of the next background round.
    private var nextTurn = Instant(microseconds: 0)

    struct Counters: Sendable {
        var queries = 0
        var notReady = 0
        var refused = 0
        var dropped = 0
    }

    // MARK: - Following documents

    static let kinds: [DocumentKind] = [.knowledge, .procedure, .episodes]

    mutating func follow(_ change: Change, _ tx: borrowing Transaction) {
        knowledge.follow(change)
        procedures.follow(change)
        conversations.follow(change, tx)
    }

    private var isRefreshDue: Bool { knowledge.isRefreshDue || procedures.isRefreshDue }
    private var documentCount: Int { knowledge.count + procedures.count }
    private var vectorBytes: Int { knowledge.vectorBytes.total + procedures.vectorBytes.total }
    var wake: Instant? { isRefreshDue ? nextTurn : nil }

    /// Runs one round of background indexing, if it is due.
    mutating func advance(_ tx: borrowing Transaction) {
        guard isRefreshDue, nextTurn <= tx.now else { return }
        nextTurn = tx.now.advanced(milliseconds: Self.pauseMs)
        knowledge.refresh(tx, bytes: turnBytes)
        procedures.refresh(tx, bytes: turnBytes)
    }

    var level: Level {
        Level(
            name: "vector_bytes", used: vectorBytes, limit: maximumVectorBytes,
            remedy: "delete knowledge or procedures that have vectors")
    }

    func measure(into out: inout MetricsWriter) {
        out.family("recall_documents", .gauge, "Searchable documents that are indexed.")
        out.sample(["kind": "knowledge"], knowledge.count)
        out.sample(["kind": "procedure"], procedures.count)
        out.sample(["kind": "episodes"], conversations.count)
        out.gauge("recall_behind", "Documents still to be indexed.", knowledge.behind + procedures.behind)
        out.gauge(
            "recall_index_bytes", "Approximate memory used by the indexes.",
            knowledge.indexBytes + procedures.indexBytes + conversations.indexBytes)
        out.gauge("recall_vector_bytes", "The part of that memory used by clients' vectors.", vectorBytes)
        out.gauge("recall_episodes_open", "Conversations whose order is cached.", conversations.openCount)
        out.counter("recall_queries_total", "Completed searches.", counters.queries)
        out.counter("recall_not_ready_total", "Searches refused because the index was behind.", counters.notReady)
        out.counter("recall_refused_total", "Writes refused at a limit.", counters.refused)
        out.counter("recall_interactions_dropped_total", "Oldest interactions dropped at a limit.", counters.dropped)
    }

    // MARK: - Requests

    /// Refuses a search (503) if `behind` documents are still unindexed, and counts the outcome.
    mutating func checkReady(behind: Int) throws(NodeError) {
        guard behind == 0 else {
            counters.notReady += 1
            throw .notIndexed(behind)
        }
        counters.queries += 1
    }

    /// Creates a document or writes its changed fields. Returns the stamp of the write; nil if nothing changed.
    mutating func store(_ draft: SearchableDraft, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp? {
        let name = draft.kind.name(draft.key)
        let isNew = !tx.documents.exists(name)
        // Ids are not cryptographic hashes, so a client could construct the id of another user's document.
        let user = draft.fields.first { $0.name == "userId" }?.value
        guard isNew || tx.documents.value(of: "userId", in: name) == user else {
            throw .conflict(
                "the id of this \(draft.kind.rawValue) belongs to another user; change its content or externalId")
        }
        if let vector = draft.vector { try checkCapacity(forVector: VectorIndex.bytes(vector.count), tx) }
        var fields = FieldChanges()
        for (field, value) in draft.fields where isNew || tx.documents.value(of: field, in: name) != value {
            fields.set(field, value)
        }
        let changes = fields.changes(of: name, in: tx.documents)
        if isNew { return try tx.create(name, changes) }
        return changes.isEmpty ? nil : try tx.put(name, changes)
    }

    private mutating func checkCapacity(forVector bytes: Int, _ tx: borrowing Transaction) throws(NodeError) {
        let (quota, owner) = (Quota(maximumVectorBytes), tx.caller.owner)
        // The usage is read from the index. Near the limit, the index has to catch up first.
        let most = vectorBytes + (knowledge.behind + procedures.behind) * bytes
        guard quota.refusal(of: bytes, to: owner, held: most, total: most) != nil else { return }
        knowledge.refresh(tx, bytes: queryBytes)
        procedures.refresh(tx, bytes: queryBytes)
        let held = knowledge.vectorBytes[owner] + procedures.vectorBytes[owner]
        guard
            let reason = tx.refusal(
                of: bytes, to: owner, held: held, total: vectorBytes, under: quota, level: level.name)
        else { return }
        throw .noRoom(
            &counters.refused,
            "\(quota.describe(reason, to: owner, unit: "bytes of vectors")); delete some knowledge, or store it "
                + "without an embedding, for text search only")
    }

    /// Removes a document that belongs to the user, or to all users.
    func delete(
        _ kind: DocumentKind, _ id: Name, of tenancy: Tenancy, _ advice: String, _ tx: inout Transaction
    ) throws(NodeError) -> Response<NoContent> {
        let name = kind.name(Tenancy.key(tenancy.tenant, id))
        let owner = tx.documents.value(of: "userId", in: name)
        guard tx.documents.exists(name), owner == nil || owner == tenancy.user.encoded() else {
            throw .notFound("\(tenancy.user.shown) has no \(kind.rawValue) \(id.shown); \(advice)")
        }
        if owner == nil { try tx.check([tenancy.need(writes: true, wholeTenant: true)]) }
        return .noContent(stamp: try tx.put(name, [.remove]))
    }
}

/// The requested state of a searchable document.
struct SearchableDraft {
    let kind: DocumentKind
    let key: Name
    /// A nil value removes the field.
    let fields: [(name: String, value: [UInt8]?)]
    let vector: [Float]?
}

/// The id in the path of a piece of knowledge or a procedure.
struct SearchablePath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.required("id", \.id, .anyName, "The id returned when it was stored.")]
}

/// A search among the data of one agent.
struct AgentSearch: JSONRecord {
    var agent: Name = "", words = ""

    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .name, "The agent's id."),
        .required("q", \.words, .text(bytes: 1...Int.max), "The search text."),
    ]
}

extension JSONField {
    /// The text that is searched.
    static func content(_ path: Path<String>) -> Self {
        let type = JSONType<String>.text(bytes: 1...Int.max)
        return required("content", path, type.limited { $0.utf8.count }, "At most 64 KiB of UTF-8.")
    }

    static func metadata(_ path: Path<JSONValue>) -> Self {
        field("metadata", path, JSONType<JSONValue>.object.limited { $0.encoded().count }, "At most 64 KiB.")
    }

    static func embedding(_ path: Path<[Float]?>) -> Self {
        field("embedding", path, .optional(Embedding.type), "The text's embedding vector. It must not be all zeros.")
    }

    static func resultLimit(_ path: Path<Int>) -> Self {
        field("limit", path, .integer(1...100), "The maximum number of results.").inQuery
    }

    static func score(_ value: @escaping @Sendable (Record) -> Double?) -> Self {
        let about =
            "The relevance, comparable only within one response; null outside search results."
        return computed("score", value, .nullable(.number(0...1)), about)
    }
}

extension JSONType {
    fileprivate func limited(_ byteCount: @escaping @Sendable (Value) -> Int) -> Self {
        converting(
            read: { value in
                let (bytes, most) = (byteCount(value), SearchableMemory.maximumContentBytes)
                guard bytes > most else { return value }
                throw NodeError(
                    .tooLarge, "may have at most \(most) bytes, and this one has \(bytes); store it in parts")
            }, write: { $0 })
    }
}

extension MemoryDocument {
    /// The document's vector; nil if it has none or the vector was computed for another text.
    func embedding(of text: String) -> [Float]? { self[Embedding.field].flatMap { Embedding.decoded($0, of: text) } }
}
