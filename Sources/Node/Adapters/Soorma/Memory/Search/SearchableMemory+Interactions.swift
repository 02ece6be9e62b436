import CRDT
import Engine
import Gossip
import JSON
import Kit
import Soorma

/// What agents and users say to each other.
extension SearchableMemory {
    private static let roles = ["user", "assistant", "system", "tool"]

    mutating func logInteraction(
        of tenancy: Tenancy, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let body = try RequestBody(soorma: bytes)
        let agent = try body.requiredText("agentId")
        let role = try body.requiredText("role")
        guard Self.roles.contains(where: { $0.isSame(as: role) }) else {
            throw .invalid(field: "role", "expected \(Self.roles.joined(separator: ", ")), found \"\(role.shown)\"")
        }
        let content = try body.searchableText("content")
        let value = [UInt8](object: [("role", role.json), ("content", content.json), ("metadata", try body.metadata())])
        let vector = try Embedding.read(body)
        let key = Self.key(agent, tenancy)
        let name = DocumentKind.episodes.name(key)
        let isNew = !tx.documents.exists(name)
        conversations.refresh(tx.documents)
        guard !isNew || conversations.count < conversations.maximumDocuments else {
            throw .noRoom(
                &counters.refused,
                "there are \(conversations.count) conversations of an agent and a user already, which is the most; log "
                    + "what is said under one that is there")
        }
        // A stamp of its own, so that the name is unique, whichever nodes write at the same time.
        let stamp = tx.nextStamp(now: tx.now)
        var fields = FieldChanges()
        fields.set("\(Conversations.prefix)\(stamp)", value)
        if let vector { fields.set("\(Conversations.vectorPrefix)\(stamp)", Embedding.encoded(vector, of: content)) }
        let dropped = conversations.surplus(key, adding: value.count, tx)
        for old in dropped {
            fields.set("\(Conversations.prefix)\(old)", nil)
            fields.set("\(Conversations.vectorPrefix)\(old)", nil)
        }
        // Without removing leftovers first: what the other side of a partition has logged stays.
        let changes = (isNew ? [.create] : []) + fields.changes(of: name, in: tx.documents)
        let written = try tx.put(name, changes)
        conversations.note(key, added: stamp, bytes: value.count, dropped: dropped)
        counters.dropped += dropped.count
        return Answer(
            Self.json(stamp, value, with: agent, of: tenancy, score: nil, leads: tx.documents.leads),
            Reply(status: 200, stamp: written))
    }

    mutating func recentInteractions(
        with agent: String, limit: Int, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) -> [UInt8] {
        let newest = conversations.newest(Self.key(agent, tenancy), most: limit, tx)
        return Self.list(newest.map { ($0, nil) }, with: agent, of: tenancy, tx)
    }

    mutating func searchInteractions(
        with agent: String, _ query: String, limit: Int, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> [UInt8] {
        let behind = conversations.index(Self.key(agent, tenancy), tx)
        try checkReady(behind: behind)
        let found = conversations.search(Self.key(agent, tenancy), query, most: limit)
        return Self.list(found.map { ($0.stamp, $0.score) }, with: agent, of: tenancy, tx)
    }

    private static func key(_ agent: String, _ tenancy: Tenancy) -> [UInt8] {
        Tenancy.key(tenancy.tenant, tenancy.user, agent)
    }

    private static func list(
        _ found: [(stamp: HybridTimestamp, score: Double?)], with agent: String, of tenancy: Tenancy,
        _ tx: borrowing Transaction
    ) -> [UInt8] {
        let name = DocumentKind.episodes.name(key(agent, tenancy))
        return [UInt8](
            array: found.map { stamp, score in
                let value = tx.documents.value(of: "\(Conversations.prefix)\(stamp)", in: name) ?? []
                return json(stamp, value, with: agent, of: tenancy, score: score, leads: tx.documents.leads)
            })
    }

    /// An interaction as SDKs read it. `value` is that of its field.
    private static func json(
        _ stamp: HybridTimestamp, _ value: [UInt8], with agent: String, of tenancy: Tenancy, score: Double?,
        leads: Leads
    ) -> [UInt8] {
        guard case .object(let members)? = try? JSONValue(value) else { return [] }
        let id = UUID(named: [String(decoding: key(agent, tenancy), as: UTF8.self), stamp.description])
        return JSONValue.object(
            [
                ("id", .string(id.text)), ("tenantId", .string(tenancy.tenant)), ("userId", .string(tenancy.user)),
                ("agentId", .string(agent)),
            ] + members + [
                ("createdAt", .time(leads.wallMs(of: stamp))), ("score", score.map { .number("\($0)") } ?? .null),
            ]
        ).encoded()
    }
}
