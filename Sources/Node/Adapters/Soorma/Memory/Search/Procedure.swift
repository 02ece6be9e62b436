import CRDT
import Engine
import JSON
import Soorma

/// How agents do things: the documents `procedure/<tenant>/<id>`. Only the vector of one ever changes, as the id is
/// made from all the rest.
///
/// | field | value |
/// |---|---|
/// | `agentId`, `procedureType`, `content` | JSON text |
/// | `userId` | JSON text, where it is for one user only |
/// | `triggerCondition` | JSON text, where it has one |
/// | `embedding` | see `Embedding` |
enum Procedure {
    private static let types = ["system_prompt", "few_shot_example"]

    /// Reads what a client wants stored.
    static func read(_ body: RequestBody, of tenancy: Tenancy) throws(NodeError) -> SearchableDraft {
        let agent = try body.requiredText("agentId")
        let user = try body.text("userId")
        let trigger = try body.text("triggerCondition", limit: 8 << 10)
        let type = try body.requiredText("procedureType")
        guard types.contains(where: { $0.isSame(as: type) }) else {
            throw .invalid(
                field: "procedureType", "expected \(types.joined(separator: " or ")), found \"\(type.shown)\"")
        }
        let content = try body.searchableText("content")
        let vector = try Embedding.read(body)
        let optional = [user, trigger].flatMap { $0.map { ["1", $0] } ?? ["0"] }
        let id = UUID(named: [tenancy.tenant, agent, type, content] + optional).text
        return SearchableDraft(
            kind: .procedure, key: Tenancy.key(tenancy.tenant, id),
            fields: [
                ("agentId", agent.json), ("procedureType", type.json), ("content", content.json),
                ("userId", user?.json),
                ("triggerCondition", trigger?.json),
                (Embedding.field, vector.map { Embedding.encoded($0, of: content) }),
            ], vector: vector)
    }

    /// What is searched of a document; nil if it does not exist.
    static func entry(_ key: [UInt8], _ documents: borrowing DocumentMap) -> SearchableCollection.Entry? {
        guard let document = MemoryDocument(DocumentKind.procedure.name(key), documents),
            let tenant = Tenancy.parts(key).first, let agent = document.text("agentId"),
            let content = document.text("content")
        else { return nil }
        return SearchableCollection.Entry(
            partition: partition(tenant, agent), user: document.text("userId"), isPublic: false,
            created: document.created, parts: [document.text("triggerCondition"), content].compactMap { $0 },
            vector: document.embedding(of: content))
    }

    /// All procedures that a tenant has for an agent are searched together.
    static func partition(_ tenant: String, _ agent: String) -> [UInt8] { Tenancy.key(tenant, agent) }

    /// A procedure as SDKs read it; nothing if it does not exist. They know none that is for all users: such a one is
    /// shown as the caller's own.
    static func json(
        _ key: [UInt8], for caller: String, score: Double?, _ documents: borrowing DocumentMap
    ) -> [UInt8] {
        let parts = Tenancy.parts(key)
        guard parts.count == 2, let document = MemoryDocument(DocumentKind.procedure.name(key), documents) else {
            return []
        }
        return [UInt8](object: [
            ("id", parts[1].json), ("tenantId", parts[0].json), ("userId", document["userId"] ?? caller.json),
            ("agentId", document["agentId"]),
            ("triggerCondition", document["triggerCondition"]),
            ("procedureType", document["procedureType"]), ("content", document["content"]),
            ("createdAt", document.time(document.created)), ("score", score.map { Array("\($0)".utf8) }),
        ])
    }
}
