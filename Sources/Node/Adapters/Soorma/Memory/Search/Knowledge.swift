import CRDT
import Engine
import JSON
import Search
import ServiceKit
import Soorma

/// A piece of knowledge: the document `knowledge/<tenant>/<id>`.
///
/// | field | value |
/// |---|---|
/// | `content`, `userId` | JSON text |
/// | `externalId`, `source` | JSON text, optional |
/// | `isPublic` | JSON true or false |
/// | `metadata` | JSON object |
/// | `tags` | JSON array of strings, optional |
/// | `embedding` | see `Embedding` |
struct Knowledge: DocumentView {
    let key: Name, document: MemoryDocument, score: Double?, searchedBy: String?

    static let schemaName: String? = "SoormaKnowledge"
    static let fields: [JSONField<Self>] = [
        .id("id", .uuid), .tenant, .stored("userId", .text, default: "null"),
        .stored("content", .text, default: "null"),
        .storedOrNull("externalId", .text), .stored("isPublic", .bool, default: "false"),
        .stored("metadata", .object, default: "{}"), .storedOrNull("tags", .list(of: .text)),
        .storedOrNull("source", .text), .createdAt, .updatedAt, .score(\.score),
        .computed("searchedBy", \.searchedBy, .nullable(.oneOf(["words", "meaning"])), "Whether a vector was used."),
    ]

    init?(_ key: Name, score: Double? = nil, searchedBy: String? = nil, _ documents: borrowing DocumentMap) {
        guard Tenancy.parts(key).count == 2, let document = MemoryDocument(DocumentKind.knowledge.name(key), documents)
        else { return nil }
        (self.key, self.document, self.score, self.searchedBy) = (key, document, score, searchedBy)
    }

    /// The searchable parts of a document. All knowledge of a tenant is in one partition.
    static func entry(_ tenant: Name, _ document: MemoryDocument) throws -> SearchableCollection.Entry? {
        guard let content = try document.value("content", .text) else { return nil }
        return try SearchableCollection.Entry(
            partition: tenant, user: document.value("userId", .anyName),
            isPublic: document.value("isPublic", .bool) ?? false, created: document.created,
            parts: [content] + (document.value("tags", .list(of: .text)) ?? []), vector: document.embedding(of: content)
        )
    }
}

private struct NewKnowledge: JSONRecord {
    var content = "", isPublic = false, metadata = JSONValue.object([])
    var externalID: Name?, source: Name?, tags: [Name]?, vector: [Float]?

    static let requestSchemaName: String? = "SoormaKnowledgeWrite"
    static let fields: [JSONField<Self>] = [
        .content(\.content), .field("externalId", \.externalID, .optional(.name)),
        .field("isPublic", \.isPublic, .bool),
        .metadata(\.metadata), .field("tags", \.tags, .optional(.distinct(.name, count: 0...100))),
        .field("source", \.source, .optional(.name)), .embedding(\.vector),
    ]

    /// The id is derived from the owner and the external id, or else the content, so two nodes that store the same
    /// knowledge create one document.
    func draft(of tenancy: Tenancy) -> SearchableDraft {
        let identity = externalID.map { ["id", $0.text] } ?? ["content", content]
        let id = UUID(named: [tenancy.tenant.text, tenancy.user.text] + identity)
        return SearchableDraft(
            kind: .knowledge, key: Tenancy.key(tenancy.tenant, Name(id.text)),
            fields: [
                ("content", JSONValue.string(content).encoded()), ("userId", tenancy.user.encoded()),
                ("isPublic", JSONValue.bool(isPublic).encoded()), ("metadata", metadata.encoded()),
                ("externalId", externalID?.encoded()), ("source", source?.encoded()), ("tags", tags?.encoded()),
                (Embedding.field, vector.map { Embedding.encoded($0, of: content) }),
            ], vector: vector)
    }
}

private struct KnowledgeQuery: JSONRecord {
    var words = "", limit = 10, includesPublic = true, vector: [Float]?

    static let requestSchemaName: String? = "SoormaVectorQuery"
    static let fields: [JSONField<Self>] = [
        .field("query", \.words, .text, "The search text; required without a vector.").inQuery,
        .resultLimit(\.limit),
        .field("include_public", \.includesPublic, .bool, "`false` searches only the user's knowledge.").inQuery,
        .embedding(\.vector),
    ]

    func validate() throws(NodeError) {
        guard vector == nil, words.isEmpty else { return }
        throw .badQuery("query", "required, the search text; or send {\"embedding\": […]} as the body")
    }
}

extension SoormaMemory {
    static let knowledgeRoutes: [Route<Self>] = [
        .memory(
            .post, "semantic", "Store knowledge",
            about: "Replaces the user's knowledge that has the same `externalId`, or else the same content.", of: .user,
            statuses: [413: MemoryStatus.contentTooLong, 507: MemoryStatus.full], audit: .exempt(.content)
        ) { (memory, new: NewKnowledge, tenancy, tx) -> Response<Knowledge> in
            let draft = new.draft(of: tenancy)
            let stamp = try memory.searchable.store(draft, &tx)
            return try .written(Knowledge(draft.key, tx.documents), stamp: stamp)
        },
        .memory(
            .post, "semantic/query", "Search knowledge",
            about: """
                Searches the user's own knowledge and the public knowledge of the tenant, ordered by relevance. \
                With a vector in the body, the score is the cosine similarity; with text too, the mean of both scores. \
                The header `Hypha-Searched-By` is `words` or `partial` if embeddings were missing or late.
                """, of: .user, traits: .list, audit: .exempt(.readOnly)
        ) { (memory, query: KnowledgeQuery, tenancy, tx) -> Response<[Knowledge]> in
            let number = query.vector == nil ? memory.embeddings.request(query.words, &tx) : nil
            return try memory.search(query, awaiting: number, of: tenancy, tx)
        },
        .memory(
            .delete, "semantic/{id}", "Delete the user's knowledge", of: .user,
            statuses: [404: "The user has no knowledge with this id."], audit: .unlessOwn("knowledge.deleted")
        ) { (memory, path: SearchablePath, tenancy, tx) in
            try memory.searchable.delete(.knowledge, path.id, of: tenancy, "a query returns ids and their owners", &tx)
        },
    ]

    /// Searches the knowledge of a tenant. `number` identifies the pending request for the query's vector, if any.
    private mutating func search(
        _ request: KnowledgeQuery, awaiting number: Int?, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Knowledge]> {
        var query = SearchIndex.Query(words: request.words, vector: request.vector)
        var method = request.vector == nil ? Embeddings.Method.words : .meaning
        if let number {
            guard let result = embeddings.query(for: number, words: request.words, tx) else {
                return .wait(
                    for: Embeddings.waitKey, ms: Embeddings.queryMs,
                    else: try .refused(.unavailable("the gateway has not responded; try again"))
                ) { (memory: inout Self, tx) in try memory.search(request, awaiting: number, of: tenancy, tx) }
            }
            (query, method) = result
        }
        searchable.knowledge.refresh(tx, bytes: searchable.queryBytes)
        try searchable.checkReady(behind: searchable.knowledge.behind)
        let found = searchable.knowledge.search(
            tenancy.tenant, query, most: request.limit, for: tenancy.user, includePublic: request.includesPublic)
        let searchedBy = query.vector == nil ? "words" : "meaning"
        let items = found.map { Knowledge($0.key, score: $0.score, searchedBy: searchedBy, tx.documents) }
        return try Response.bulk(items, tx.meter).changingHead { $0.searchedBy = method.rawValue }
    }
}
