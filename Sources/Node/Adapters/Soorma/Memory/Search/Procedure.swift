import CRDT
import Engine
import JSON
import Search
import ServiceKit
import Soorma

/// An instruction or example for an agent: the document `procedure/<tenant>/<id>`. The id is derived from all fields
/// except the vector, so only the vector can change.
///
/// | field | value |
/// |---|---|
/// | `agentId`, `procedureType`, `content` | JSON text |
/// | `userId` | JSON text; absent if the procedure is for all users |
/// | `triggerCondition` | JSON text, optional |
/// | `embedding` | see `Embedding` |
struct Procedure: DocumentView {
    let key: Name, document: MemoryDocument, caller: Name, score: Double?

    static let schemaName: String? = "SoormaProcedure"
    static let fields: [JSONField<Self>] = [
        .id("id", .uuid), .tenant,
        // SDKs have no concept of a procedure for all users, so it is reported as the caller's own.
        .computed("userId", { $0.document["userId"] ?? $0.caller.encoded() }, JSONType<String>.text.copied),
        .stored("agentId", .text, default: "null"), .storedOrNull("triggerCondition", .text),
        .stored("procedureType", .text, default: "null"), .stored("content", .text, default: "null"), .createdAt,
        .score(\.score),
    ]

    init?(_ key: Name, for caller: Name, score: Double? = nil, _ documents: borrowing DocumentMap) {
        guard Tenancy.parts(key).count == 2, let document = MemoryDocument(DocumentKind.procedure.name(key), documents)
        else { return nil }
        (self.key, self.document, self.caller, self.score) = (key, document, caller, score)
    }

    /// The searchable parts of a document. There is one partition for each tenant and agent.
    static func entry(_ tenant: Name, _ document: MemoryDocument) throws -> SearchableCollection.Entry? {
        guard let agent = try document.value("agentId", .anyName), let content = try document.value("content", .text)
        else { return nil }
        return try SearchableCollection.Entry(
            partition: Tenancy.key(tenant, agent), user: document.value("userId", .anyName), isPublic: false,
            created: document.created, parts: [document.value("triggerCondition", .text), content].compactMap { $0 },
            vector: document.embedding(of: content))
    }
}

private struct NewProcedure: JSONRecord {
    var agent: Name = "", type = "", content = "", user: Name?, trigger: String?, vector: [Float]?

    static let requestSchemaName: String? = "SoormaProcedureWrite"
    static let fields: [JSONField<Self>] = [
        .required("agentId", \.agent, .name),
        .field("userId", \.user, .optional(.name), "Restricts it to one user. By default it applies to all users."),
        .field("triggerCondition", \.trigger, .optional(.text(bytes: 1...8_192)), "When to use it."),
        .required("procedureType", \.type, .oneOf(["system_prompt", "few_shot_example"])), .content(\.content),
        .embedding(\.vector),
    ]

    func draft(of tenancy: Tenancy) -> SearchableDraft {
        func json(_ text: String?) -> [UInt8]? { text.map { JSONValue.string($0).encoded() } }
        let optional = [user?.text, trigger].flatMap { $0.map { ["1", $0] } ?? ["0"] }
        let id = UUID(named: [tenancy.tenant.text, agent.text, type, content] + optional)
        return SearchableDraft(
            kind: .procedure, key: Tenancy.key(tenancy.tenant, Name(id.text)),
            fields: [
                ("agentId", agent.encoded()), ("procedureType", json(type)), ("content", json(content)),
                ("userId", user?.encoded()), ("triggerCondition", json(trigger)),
                (Embedding.field, vector.map { Embedding.encoded($0, of: content) }),
            ], vector: vector)
    }
}

private struct ProcedureQuery: JSONRecord {
    var search = AgentSearch(), limit = 3

    static let fields: [JSONField<Self>] = [.inline(\.search), .resultLimit(\.limit)]
}

extension SoormaMemory {
    static let procedureRoutes: [Route<Self>] = [
        .memory(
            .post, "procedural", "Store a procedure",
            about: "SDKs only read procedures. Storing one is idempotent.", of: .user,
            statuses: [413: MemoryStatus.contentTooLong, 507: MemoryStatus.full], audit: .exempt(.content)
        ) { (memory, new: NewProcedure, tenancy, tx) -> Response<Procedure> in
            let owner = Tenancy(tenant: tenancy.tenant, user: new.user)
            try tx.check([owner.need(writes: true, wholeTenant: new.user == nil)])
            let draft = new.draft(of: tenancy)
            let stamp = try memory.searchable.store(draft, &tx)
            return try .written(Procedure(draft.key, for: tenancy.user, tx.documents), stamp: stamp)
        },
        .memory(
            .get, "procedural/context", "Search an agent's procedures",
            about: "Ordered by relevance. If nothing matches, returns the agent's newest procedures with score 0.",
            of: .user
        ) { try $0.searchable.find($1, of: $2, $3) },
        .memory(
            .delete, "procedural/{id}", "Delete a procedure", of: .user,
            statuses: [404: "The user has no procedure with this id."], audit: .unlessOwn("procedure.deleted")
        ) { (memory, path: SearchablePath, tenancy, tx) in
            try memory.searchable.delete(
                .procedure, path.id, of: tenancy, "GET …/procedural/context lists the ids", &tx)
        },
    ]
}

extension SearchableMemory {
    fileprivate mutating func find(
        _ query: ProcedureQuery, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Procedure]> {
        procedures.refresh(tx, bytes: queryBytes)
        try checkReady(behind: procedures.behind)
        let (partition, user) = (Tenancy.key(tenancy.tenant, query.search.agent), tenancy.user)
        var found = procedures.search(
            partition, SearchIndex.Query(words: query.search.words), most: query.limit, for: user)
        // If nothing matches, general instructions are more useful than none.
        if found.isEmpty { found = procedures.newest(partition, most: query.limit, for: user).map { ($0, 0) } }
        return try .bulk(found.map { Procedure($0.key, for: user, score: $0.score, tx.documents) }, tx.meter)
    }
}
