import CRDT
import Engine
import Gossip
import JSON
import Kit
import Soorma

/// The part of the memory service that is searched: knowledge, procedures, and what agents and users have said to each
/// other.
struct SearchableMemory: Sendable {
    typealias Answer = SoormaMemory.Answer

    /// The most bytes of a content, and of metadata.
    static let maximumContentBytes = 64 << 10
    /// The pause between two turns of indexing, in milliseconds. With `turnBytes` it leaves about four fifths of the
    /// time to everything else that a node does which has just read what its peers have.
    static let pauseMs: UInt64 = 10

    /// The most pieces of knowledge and procedures together.
    var maximumDocuments = 100_000
    /// The most bytes of vectors in the index: a query by vector reads all of a partition that have its dimension.
    var maximumVectorBytes = 512 << 20
    /// Text that is indexed in one turn, in bytes.
    var turnBytes = 128 << 10
    /// Text that is indexed before a query is answered, in bytes. If there is more, the query is refused.
    var queryBytes = 2 << 20

    var knowledge = SearchableCollection(.knowledge) { key, documents in Knowledge.entry(key, documents) }
    var procedures = SearchableCollection(.procedure) { key, documents in Procedure.entry(key, documents) }
    var conversations = Conversations()
    var counters = Counters()
    /// When the next documents may be indexed.
    private var nextTurn = Instant(microseconds: 0)

    struct Counters: Sendable {
        var queries = 0
        var notReady = 0
        var refused = 0
        var dropped = 0
    }

    // MARK: - Following documents

    mutating func follow(_ change: Change) {
        knowledge.follow(change)
        procedures.follow(change)
        conversations.follow(change)
    }

    private var isRefreshDue: Bool { knowledge.isRefreshDue || procedures.isRefreshDue }
    var wake: Instant? { isRefreshDue ? nextTurn : nil }

    /// Indexes documents, a little at a time.
    mutating func advance(_ tx: borrowing Transaction, now: Instant) {
        guard isRefreshDue, nextTurn <= now else { return }
        nextTurn = now.advanced(milliseconds: Self.pauseMs)
        guard !tx.cluster.isCatchingUp else { return }
        knowledge.refresh(tx.documents, bytes: turnBytes)
        procedures.refresh(tx.documents, bytes: turnBytes)
    }

    func measure(into out: inout MetricsWriter) {
        out.family("recall_documents", .gauge, "Documents that can be searched, as far as they are read.")
        out.sample(["kind": "knowledge"], knowledge.count)
        out.sample(["kind": "procedure"], procedures.count)
        out.sample(["kind": "episodes"], conversations.count)
        out.gauge("recall_behind", "Documents still to be indexed.", knowledge.behind + procedures.behind)
        out.gauge(
            "recall_index_bytes", "Memory that the indexes take, about.",
            knowledge.indexBytes + procedures.indexBytes + conversations.indexBytes)
        out.gauge("recall_vector_bytes", "Of it, vectors of clients.", knowledge.vectorBytes + procedures.vectorBytes)
        out.gauge("recall_episodes_open", "Conversations whose order is at hand.", conversations.openCount)
        out.counter("recall_queries_total", "Searches answered.", counters.queries)
        out.counter("recall_not_ready_total", "Searches refused as the index was behind.", counters.notReady)
        out.counter("recall_refused_total", "Writes refused at a bound.", counters.refused)
        out.counter("recall_interactions_dropped_total", "Oldest interactions dropped at a bound.", counters.dropped)
    }

    // MARK: - Requests

    mutating func answer(
        _ request: SearchRequest, of tenancy: Tenancy, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        switch request {
        case .storeKnowledge:
            let draft = try Knowledge.read(try RequestBody(soorma: body), of: tenancy)
            let reply = try store(draft, &tx)
            return Answer(Knowledge.json(draft.key, score: nil, tx.documents), reply)
        case .storeProcedure:
            let fields = try RequestBody(soorma: body)
            let user = try fields.text("userId")
            // The body names the user that the procedure is for. Without one, it is for every user of the tenant.
            try tx.check([Tenancy(tenant: tenancy.tenant, user: user).need(writes: true, wholeTenant: user == nil)])
            let draft = try Procedure.read(fields, of: tenancy)
            let reply = try store(draft, &tx)
            return Answer(Procedure.json(draft.key, for: tenancy.user, score: nil, tx.documents), reply)
        case .queryKnowledge(let query, let limit, let includePublic):
            let vector = try Embedding.read(try RequestBody(soorma: body, mayBeEmpty: true))
            guard vector != nil || !query.isEmpty else {
                throw .badQuery("query", "required, the words to look for; or send {\"embedding\": […]} as the body")
            }
            return try search(
                SearchIndex.Query(words: query, vector: vector), most: limit, includePublic: includePublic, of: tenancy,
                tx)
        case .procedures(let agent, let query, let limit):
            procedures.refresh(tx.documents, bytes: queryBytes)
            try checkReady(behind: procedures.behind)
            let partition = Procedure.partition(tenancy.tenant, agent)
            var found = procedures.search(partition, SearchIndex.Query(words: query), most: limit, for: tenancy.user)
            if found.isEmpty {
                // General instructions help an agent more than none.
                found = procedures.newest(partition, most: limit, for: tenancy.user).map { ($0, 0) }
            }
            return Answer(
                [UInt8](
                    array: found.map { Procedure.json($0.key, for: tenancy.user, score: $0.score, tx.documents) }))
        case .deleteKnowledge(let id):
            return try delete(.knowledge, id, of: tenancy, "a query says ids, and whose they are", &tx)
        case .deleteProcedure(let id):
            return try delete(.procedure, id, of: tenancy, "GET …/procedural/context says ids", &tx)
        case .logInteraction: return try logInteraction(of: tenancy, body, &tx)
        case .recentInteractions(let agent, let limit):
            return Answer(recentInteractions(with: agent, limit: limit, of: tenancy, tx))
        case .searchInteractions(let agent, let query, let limit):
            return Answer(try searchInteractions(with: agent, query, limit: limit, of: tenancy, tx))
        }
    }

    /// Searches the knowledge of a tenant.
    mutating func search(
        _ query: SearchIndex.Query, most: Int, includePublic: Bool, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> Answer {
        knowledge.refresh(tx.documents, bytes: queryBytes)
        try checkReady(behind: knowledge.behind)
        let found = knowledge.search(
            Knowledge.partition(tenancy.tenant), query, most: most, for: tenancy.user, includePublic: includePublic)
        let by = query.vector == nil ? "words" : "meaning"
        return Answer([UInt8](array: found.map { Knowledge.json($0.key, score: $0.score, by: by, tx.documents) }))
    }

    /// Refuses a search if indexing the documents that wait would take longer than one request may.
    mutating func checkReady(behind: Int) throws(NodeError) {
        guard behind == 0 else {
            counters.notReady += 1
            throw NodeError(
                status: 503,
                message:
                    "this node has yet to index \(behind) documents; retry in a moment, or at another node")
        }
        counters.queries += 1
    }

    /// Writes what a request changes of a document, which is created if it does not exist. Returns the head of the
    /// answer.
    private mutating func store(
        _ draft: SearchableDraft, _ tx: inout Transaction
    ) throws(NodeError) -> Reply {
        let name = draft.kind.name(draft.key)
        let isNew = !tx.documents.exists(name)
        // Ids are not cryptographic hashes, so a client could construct the id of another user's document.
        let user = draft.fields.first { $0.name == "userId" }?.value
        guard isNew || tx.documents.value(of: "userId", in: name) == user else {
            throw .conflict(
                "the id of this \(draft.kind.rawValue) belongs to another user; change its content or externalId")
        }
        // The limits are read from the index. Near a limit, the index has to catch up first.
        let behind = knowledge.behind + procedures.behind
        if knowledge.count + procedures.count + behind >= maximumDocuments
            || knowledge.vectorBytes + procedures.vectorBytes + (behind + 1)
                * VectorIndex.bytes(draft.vector?.count ?? 0)
                > maximumVectorBytes
        {
            knowledge.refresh(tx.documents, bytes: queryBytes)
            procedures.refresh(tx.documents, bytes: queryBytes)
        }
        let count = knowledge.count + procedures.count
        guard !isNew || count < maximumDocuments else {
            throw .noRoom(
                &counters.refused,
                "there are \(count) pieces of knowledge and procedures already, which is the most; delete some, or "
                    + "write into one that is there (the same externalId)")
        }
        let bytes = knowledge.vectorBytes + procedures.vectorBytes
        if let vector = draft.vector, bytes + VectorIndex.bytes(vector.count) > maximumVectorBytes {
            throw .noRoom(
                &counters.refused,
                "the vectors here take \(bytes >> 20) MiB, and \(maximumVectorBytes >> 20) MiB is the most; store it "
                    + "without embedding (it is found by its words), or with one of fewer dimensions")
        }
        var fields = FieldChanges()
        for (field, value) in draft.fields where isNew || tx.documents.value(of: field, in: name) != value {
            fields.set(field, value)
        }
        let changes = fields.changes(of: name, in: tx.documents)
        if isNew { return Reply(status: 200, stamp: try tx.create(name, changes)) }
        return Reply(status: 200, stamp: changes.isEmpty ? nil : try tx.put(name, changes))
    }

    /// Removes a document that belongs to the user, or to all users.
    private func delete(
        _ kind: DocumentKind, _ id: String, of tenancy: Tenancy, _ advice: String, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let name = kind.name(Tenancy.key(tenancy.tenant, id))
        let owner = tx.documents.value(of: "userId", in: name)
        guard tx.documents.exists(name), owner == nil || owner == tenancy.user.json else {
            throw .notFound("\(tenancy.user.shown) has no \(kind.rawValue) \(id.shown); \(advice)")
        }
        if owner == nil { try tx.check([tenancy.need(writes: true, wholeTenant: true)]) }
        return Answer([], Reply(status: 204, stamp: try tx.put(name, [.remove])))
    }
}

/// What a request wants stored in a document that is searched.
struct SearchableDraft {
    let kind: DocumentKind
    let key: [UInt8]
    /// All fields that the document is to have, and with nil those that it is not to have.
    let fields: [(name: String, value: [UInt8]?)]
    let vector: [Float]?
}

extension UUID {
    /// The same id for the same texts, at every node.
    init(named parts: [String]) {
        var name: [UInt8] = []
        for part in parts { name.append(text: part) }
        self.init(computed: XXH64.hash(name.span.bytes), XXH64.hash(name.span.bytes, seed: 1))
    }
}

extension RequestBody {
    /// A string that is searched. It has to be there.
    func searchableText(_ name: StaticString) throws(NodeError) -> String {
        guard let value = self[name] else { throw .invalid(field: name, "required, a non-empty string") }
        guard let text = value.string, !text.isEmpty else {
            throw .invalid(field: name, "expected a non-empty string, found \(value.phrase)")
        }
        try Self.check(text.utf8.count, name)
        return text
    }

    /// An object of the client's own, as JSON; empty if it is not given.
    func metadata() throws(NodeError) -> [UInt8] {
        let metadata = JSONValue.object(try object("metadata") ?? []).encoded()
        try Self.check(metadata.count, "metadata")
        return metadata
    }

    private static func check(_ bytes: Int, _ name: StaticString) throws(NodeError) {
        guard bytes > SearchableMemory.maximumContentBytes else { return }
        throw NodeError(
            status: 413,
            message:
                "\(name): may have \(SearchableMemory.maximumContentBytes) bytes, and this one has \(bytes); store it "
                + "in parts")
    }
}
