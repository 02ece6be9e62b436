import CRDT
import Engine
import JSON
import Search
import ServiceKit
import Soorma

private struct MessageText: JSONRecord {
    var role = "", content = ""

    static let fields: [JSONField<Self>] = [
        .required("role", \.role, .oneOf(["user", "assistant", "system", "tool"])), .content(\.content),
    ]
}

/// The value of a field `i/<stamp>` of a conversation.
private struct Message: JSONRecord {
    var text = MessageText(), metadata = JSONValue.object([])

    static let fields: [JSONField<Self>] = [.inline(\.text), .metadata(\.metadata)]

    /// Reads a stored message. Its metadata stays JSON text, because that of one list can have millions of values.
    static func read(_ stored: [UInt8], at stamp: HybridTimestamp) throws(NodeError) -> (MessageText, [UInt8]) {
        var rest = stored
        let range = try? metadataRange(stored.span.bytes)
        if let range { rest.replaceSubrange(range, with: "{}".utf8) }
        let message = try jsonType.read(stored: rest, at: "interaction \(stamp)")
        return (message.text, range.map { Array(stored[$0]) } ?? message.metadata.encoded())
    }

    private static func metadataRange(_ json: RawSpan) throws(JSONError) -> Range<Int>? {
        var (scanner, range) = (JSONScanner(0..<json.byteCount), Range<Int>?.none)
        guard try scanner.peek(json) == .object else { return nil }
        _ = try scanner.object(json) { (scanner, key) throws(JSONError) in
            let value = try scanner.value(json)
            if value.kind == .object, JSONText.matches(key, "metadata", json) { range = value.range }
        }
        return range
    }
}

private struct NewInteraction: JSONRecord {
    var agent: Name = "", message = Message(), vector: [Float]?

    static let requestSchemaName: String? = "SoormaInteractionWrite"
    static let fields: [JSONField<Self>] = [
        .required("agentId", \.agent, .name), .inline(\.message), .embedding(\.vector),
    ]
}

private struct Interaction: JSONView {
    let tenancy: Tenancy, agent: Name, stamp: HybridTimestamp, createdMs: UInt64, text: MessageText, metadata: [UInt8]
    var score: Double?

    static let schemaName: String? = "SoormaInteraction"
    static let fields: [JSONField<Self>] = [
        .computed("id", { UUID(named: [$0.tenancy.conversation(with: $0.agent).text, $0.stamp.description]) }, .uuid),
        .computed("tenantId", \.tenancy.tenant, .anyName), .computed("userId", \.tenancy.user, .anyName),
        .computed("agentId", \.agent, .anyName), .inline(computed: \.text),
        .computed("metadata", \.metadata, JSONType<JSONValue>.object.copied, "At most 64 KiB."),
        .computed("createdAt", \.createdMs, .time), .score(\.score),
    ]
}

private struct RecentQuery: JSONRecord {
    var agent: Name = "", limit = 10

    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .name, "The agent's id."), .resultLimit(\.limit),
    ]
}

private struct InteractionQuery: JSONRecord {
    var search = AgentSearch(), limit = 10

    static let fields: [JSONField<Self>] = [.inline(\.search), .resultLimit(\.limit)]
}

/// The conversations of agents and users.
extension SoormaMemory {
    static let interactionRoutes: [Route<Self>] = [
        .memory(
            .post, "episodic", "Log an interaction",
            about: "For each agent and user, the newest 10,000 interactions are kept, up to 16 MiB.", of: .user,
            statuses: [413: MemoryStatus.contentTooLong, 507: MemoryStatus.full], audit: .exempt(.content)
        ) { try $0.searchable.log($1, of: $2, &$3) },
        .memory(.get, "episodic/recent", "List the interactions of an agent and a user, newest first", of: .user) {
            (memory, query: RecentQuery, tenancy, tx) -> Response<[Interaction]> in
            let key = tenancy.conversation(with: query.agent)
            let newest = memory.searchable.conversations.newest(key, most: query.limit, tx)
            return try interactions(newest.map { ($0, nil) }, with: query.agent, of: tenancy, tx)
        },
        .memory(.get, "episodic/search", "Search the interactions of an agent and a user, by relevance", of: .user) {
            (memory, query: InteractionQuery, tenancy, tx) -> Response<[Interaction]> in
            let key = tenancy.conversation(with: query.search.agent)
            let behind = memory.searchable.conversations.index(key, tx)
            try memory.searchable.checkReady(behind: behind)
            let found = memory.searchable.conversations.search(key, query.search.words, most: query.limit)
            return try interactions(found.map { ($0.stamp, $0.score) }, with: query.search.agent, of: tenancy, tx)
        },
    ]

    private static func interactions(
        _ found: [(stamp: HybridTimestamp, score: Double?)], with agent: Name, of tenancy: Tenancy,
        _ tx: borrowing Transaction
    ) throws -> Response<[Interaction]> {
        let name = DocumentKind.episodes.name(tenancy.conversation(with: agent))
        return try .bulk(
            found.map { stamp, score -> Interaction? in
                let field = "\(Conversations.prefix)\(stamp)"
                guard let value = tx.documents.value(of: field, in: name) else { return nil }
                let (text, metadata) = try Message.read(value, at: stamp)
                return Interaction(
                    tenancy: tenancy, agent: agent, stamp: stamp, createdMs: tx.wallMs(of: stamp),
                    text: text, metadata: metadata, score: score)
            }, tx.meter)
    }
}

extension SearchableMemory {
    fileprivate mutating func log(
        _ new: NewInteraction, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Interaction> {
        let (key, value) = (tenancy.conversation(with: new.agent), new.message.encoded())
        let name = DocumentKind.episodes.name(key)
        let isNew = !tx.documents.exists(name)
        // A unique stamp keeps the field name unique when several nodes write concurrently.
        let stamp = tx.cluster.uniqueStamp()
        var fields = FieldChanges()
        fields.set("\(Conversations.prefix)\(stamp)", value)
        if let vector = new.vector {
            fields.set("\(Conversations.vectorPrefix)\(stamp)", Embedding.encoded(vector, of: new.message.text.content))
        }
        let dropped = conversations.surplus(key, adding: value.count, tx)
        for old in dropped {
            fields.set("\(Conversations.prefix)\(old)", nil)
            fields.set("\(Conversations.vectorPrefix)\(old)", nil)
        }
        // Unlike `tx.create`, this does not clear existing fields, so interactions from the other side of a partition
        // are kept.
        let changes = (isNew ? [.create] : []) + fields.changes(of: name, in: tx.documents)
        let written = try tx.put(name, changes)
        conversations.note(key, added: stamp, bytes: value.count, dropped: dropped)
        counters.dropped += dropped.count
        let interaction = Interaction(
            tenancy: tenancy, agent: new.agent, stamp: stamp, createdMs: tx.wallMs(of: stamp), text: new.message.text,
            metadata: new.message.metadata.encoded())
        return .ok(interaction, stamp: written)
    }
}

extension Tenancy {
    /// The key of the conversation's document.
    fileprivate func conversation(with agent: Name) -> Name { Tenancy.key(tenant, user, agent) }
}
