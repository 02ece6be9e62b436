import CRDT
import Engine
import JSON
import Soorma

/// Pieces of knowledge: the documents `knowledge/<tenant>/<id>`.
///
/// | field | value |
/// |---|---|
/// | `content`, `userId` | JSON text |
/// | `externalId`, `source` | JSON text, where the client named one |
/// | `isPublic` | JSON true or false |
/// | `metadata` | JSON object |
/// | `tags` | JSON array of texts, where the client named some |
/// | `embedding` | see `Embedding` |
enum Knowledge {
    /// Reads what a client wants stored. The id is made from the owner and the external id, or else the content, so two
    /// nodes that store the same create one document.
    static func read(_ body: RequestBody, of tenancy: Tenancy) throws(NodeError) -> SearchableDraft {
        let content = try body.searchableText("content")
        let external = try body.text("externalId")
        let vector = try Embedding.read(body)
        let id = UUID(named: [tenancy.tenant, tenancy.user] + (external.map { ["id", $0] } ?? ["content", content]))
            .text
        return SearchableDraft(
            kind: .knowledge, key: Tenancy.key(tenancy.tenant, id),
            fields: [
                ("content", content.json), ("userId", tenancy.user.json),
                ("isPublic", JSONValue.bool(try body.bool("isPublic") ?? false).encoded()),
                ("metadata", try body.metadata()), ("externalId", external?.json),
                ("source", try body.text("source")?.json),
                ("tags", try body.texts("tags", most: 100).map { JSONValue.texts($0).encoded() }),
                (Embedding.field, vector.map { Embedding.encoded($0, of: content) }),
            ], vector: vector)
    }

    /// What is searched of a document; nil if it does not exist.
    static func entry(_ key: [UInt8], _ documents: borrowing DocumentMap) -> SearchableCollection.Entry? {
        guard let document = MemoryDocument(DocumentKind.knowledge.name(key), documents),
            let tenant = Tenancy.parts(key).first, let content = document.text("content")
        else { return nil }
        return SearchableCollection.Entry(
            partition: partition(tenant), user: document.text("userId"),
            isPublic: document.value("isPublic") == .bool(true), created: document.created,
            parts: [content] + (document.value("tags")?.elements?.compactMap(\.string) ?? []),
            vector: document.embedding(of: content))
    }

    /// All knowledge of a tenant is searched together.
    static func partition(_ tenant: String) -> [UInt8] { Array(tenant.utf8) }

    /// A piece of knowledge as SDKs read it; nothing if it does not exist.
    static func json(
        _ key: [UInt8], score: Double?, by: String? = nil, _ documents: borrowing DocumentMap
    ) -> [UInt8] {
        let parts = Tenancy.parts(key)
        guard parts.count == 2, let document = MemoryDocument(DocumentKind.knowledge.name(key), documents) else {
            return []
        }
        return [UInt8](object: [
            ("id", parts[1].json), ("tenantId", parts[0].json), ("userId", document["userId"]),
            ("content", document["content"]), ("externalId", document["externalId"]),
            ("isPublic", document["isPublic", default: "false"]), ("metadata", document["metadata", default: "{}"]),
            ("tags", document["tags"]), ("source", document["source"]),
            ("createdAt", document.time(document.created)), ("updatedAt", document.time(document.updated)),
            ("score", score.map { Array("\($0)".utf8) }), ("searchedBy", by?.json),
        ])
    }
}
