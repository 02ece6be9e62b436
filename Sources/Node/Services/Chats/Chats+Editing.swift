import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Listing, creating, changing and deleting chats.
extension Chats {
    /// The most agents in the request that creates a chat.
    private static let maximumParticipants = 1_000
    /// The most bytes of their names together: one event tells everybody of them.
    private static let maximumParticipantBytes = 256 << 10

    // MARK: - Showing

    func list(
        _ call: Call, of agent: String?, before: String?, limit: Int, _ tx: inout Transaction
    ) throws(NodeError) {
        for agent in [tx.caller.agent, agent] { if let agent { try tx.agents.check(agent) } }
        let last = before.flatMap { index.chat($0) }
        if let before, last == nil { throw .notFound("query parameter before: no chat \(before.shown) is known here") }
        var found: [Int] = []
        if let agent {
            let shown = index.chats(of: agent).filter {
                index[$0].role(of: agent) != nil && maySee($0, tx.caller.participant, tx)
            }
            found = index.newest(of: shown, before: last, most: limit)
        } else {
            index.newest(before: last) { chat in
                if maySee(chat, tx.caller.participant, tx) { found.append(chat) }
                return found.count < limit
            }
        }
        reaction.reply(call.id, list: found) { chat, out in
            out += json(chat, tx).encoded()
            return true
        }
    }

    /// A chat as clients see it.
    func json(_ number: Int, _ tx: borrowing Transaction) -> JSONValue {
        let chat = index[number]
        let members = chat.members.map { (key: chat.name(of: $0), value: chat.role(of: $0) ?? .member) }
        var lastActivityMs = chat.createdMs
        chat.timeline.descending(from: nil) { entry in
            guard chat.includes(entry) else { return false }
            let counts = !entry.isCopy && tx.events.holds(entry.position) && !chat.isAfterRemoval(entry)
            if counts {
                lastActivityMs = max(lastActivityMs, tx.documents.leads.wallMs(atStampMs: entry.time >> 16))
            }
            return !counts
        }
        var fields: [(key: String, value: JSONValue)] = [
            ("id", .string(index.id(of: number))), ("chat_type", .string(chat.type.rawValue)),
            ("created_by", .string(chat.creator)), ("participants", .texts(members.map(\.key))),
            ("access_rights", .object(members.map { ($0.key, .string($0.value.rawValue)) })),
            ("topic", .optional(chat.topic)), ("join", .string(chat.join.rawValue)),
            ("created_at", .time(chat.createdMs)), ("last_activity", .time(lastActivityMs)),
        ]
        if let admin = chat.actingAdmin { fields.append(("acting_admin", .string(chat.name(of: admin)))) }
        if let processor = chat.processor { fields.append(("processor", processor.json)) }
        return .object(fields)
    }

    // MARK: - Creating

    mutating func create(
        _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let body = try RequestBody(bytes)
        guard let type: ChatType = try Self.choice(body, "chat_type") else {
            throw .invalid(field: "chat_type", "required, \(ChatType.expected)")
        }
        guard let creator = try tx.caller.agent(or: try body.text("created_by"), "created_by") else {
            throw .invalid(
                field: "created_by", "required, the agent that creates it; or ask as that agent (Hypha-Agent)")
        }
        var agents = try body.texts("participants", most: Self.maximumParticipants) ?? []
        if !agents.contains(where: { $0.isSame(as: creator) }) { agents.insert(creator, at: 0) }
        for agent in agents { try tx.agents.check(agent) }
        guard agents.reduce(0, { $0 + $1.utf8.count }) <= Self.maximumParticipantBytes else {
            throw NodeError(
                status: 413,
                message:
                    "the participants' names have more than \(Self.maximumParticipantBytes) bytes; add some of them "
                    + "afterwards")
        }
        let given = try body.text("id")
        guard type == .group || agents.count == 2 else {
            throw .invalid(
                field: "participants", "a private chat is of just two agents, and its creator is one of them")
        }
        let id = type == .private ? Self.privateID(agents) : given ?? tx.newID().text
        guard given == nil || given == id else {
            throw .invalid(field: "id", "a private chat's id is made from its two participants; leave it out")
        }
        try tx.check(.write, .chat, id)
        for agent in agents where !agent.isSame(as: creator) { try tx.checkIsNotDenied(.write, .agent, agent) }
        if let chat = index.chat(id) { return try createAgain(call, chat, type, creator, &tx) }
        guard index.count < ChatIndex.maximum else {
            throw NodeError(
                status: 507,
                message: "there are \(ChatIndex.maximum) chats already; delete some with DELETE /api/chats/{id}")
        }
        for agent in agents { try checkRoom(for: agent) }
        let stamp = try put(id, try creation(body, type, creator, agents, tx), &tx)
        try tx.publish(
            topic: Self.eventsTopic, "ChatCreated", source: creator,
            [
                ("chatId", .string(id)), ("creatorId", .string(creator)), ("participants", .texts(agents)),
                ("chatType", .string(type.rawValue)), ("topic", publicTopic(of: try chat(id))),
            ])
        reaction.reply(call.id, Reply(status: 201, stamp: stamp), json(try chat(id), tx))
    }

    /// The topic for `ChatEvents`, which agents outside the chat can read: null unless every agent may join.
    private func publicTopic(of chat: Int) -> JSONValue {
        index[chat].join == .open ? JSONValue.optional(index[chat].topic) : JSONValue.null
    }

    /// A member of a body that is one of a few words; nil if it is not given.
    static func choice<Word: ChatWord>(_ body: RequestBody, _ field: StaticString) throws(NodeError) -> Word? {
        try body.text(field).map { text throws(NodeError) in try choice(text, field) }
    }

    private static func choice<Word: ChatWord>(_ text: String, _ field: StaticString) throws(NodeError) -> Word {
        guard let word = Word(rawValue: text) else {
            throw .invalid(field: field, "expected \(Word.expected), found \"\(text.shown)\"")
        }
        return word
    }

    /// The id of the private chat of two agents. Every node computes the same, so both sides of a partition make one
    /// chat.
    static func privateID(_ agents: [String]) -> String {
        var key: [UInt8] = []
        for agent in agents.map({ Array($0.utf8) }).sorted(by: { $0.lexicographicallyPrecedes($1) }) {
            key.append(varint: UInt64(agent.count))
            key += agent
        }
        return UUID(computed: XXH64.hash(key.span.bytes), XXH64.hash(key.span.bytes, seed: 1)).text
    }

    private func creation(
        _ body: RequestBody, _ type: ChatType, _ creator: String, _ agents: [String], _ tx: borrowing Transaction
    ) throws(NodeError) -> [DocumentMap.Change] {
        let nowMs = tx.nowMs
        func json(_ field: String, _ value: JSONValue) -> DocumentMap.Change {
            .set(field: field, value: value.encoded())
        }
        var roles: [[UInt8]: ChatRole] = [:]
        for (agent, value) in try body.object("access_rights") ?? [] {
            guard let text = value.string else {
                throw .invalid(field: "access_rights", "expected a role for each agent")
            }
            roles[Array(agent.utf8)] = try Self.choice(text, "access_rights")
        }
        guard roles.allSatisfy({ agent, role in (role == .owner) == agent.elementsEqual(creator.utf8) }) else {
            throw .invalid(field: "access_rights", "the agent that creates the chat is its owner, and no other")
        }
        guard roles.keys.allSatisfy({ agent in agents.contains { agent.elementsEqual($0.utf8) } }) else {
            throw .invalid(field: "access_rights", "names an agent that is not among the participants")
        }
        guard type == .group || roles.isEmpty else {
            throw .invalid(field: "access_rights", "the roles in a private chat are fixed")
        }
        let join: ChatJoin = try Self.choice(body, "join") ?? (type == .group ? .open : .invite)
        guard type == .group || join != .open else { throw .invalid(field: "join", "nobody else joins a private chat") }
        // Nothing that is written in the same put is older.
        var createdAt: [UInt8] = []
        createdAt.append(littleEndian: max((nowMs + tx.cluster.leadMs) << 16, tx.cluster.hybrid.last))
        var changes: [DocumentMap.Change] = [
            .create, json("chat_type", .string(type.rawValue)), json("created_by", .string(creator)),
            json("created", .number("\(nowMs)")), json("join", .string(join.rawValue)),
            .set(field: Chat.createdPrefix + tx.cluster.me.description, value: createdAt),
        ]
        if let topic = try body.text("topic") { changes.append(json("topic", .string(topic))) }
        if let processor = try ChatProcessor(body, tx) { changes.append(json("processor", processor.json)) }
        for agent in agents {
            let isCreator = agent.isSame(as: creator)
            let membership = Participant.Membership(isIn: true, sinceMs: nowMs, by: isCreator ? nil : creator)
            let role = isCreator ? ChatRole.owner : roles[Array(agent.utf8)] ?? .member
            changes.append(.set(field: Chat.memberPrefix + agent, value: membership.encoded()))
            changes.append(json(Chat.rolePrefix + agent, .string(role.rawValue)))
        }
        return changes
    }

    /// Refuses to put an agent into one chat too many.
    func checkRoom(for agent: String) throws(NodeError) {
        guard index.chats(of: agent).count < ChatIndex.maximumPerAgent else {
            throw .conflict(
                "\(agent.shown) is in \(ChatIndex.maximumPerAgent) chats already; it has to leave one first")
        }
    }

    /// The chat exists: the request came again, or it is the private chat of the two agents.
    private mutating func createAgain(
        _ call: Call, _ chat: Int, _ type: ChatType, _ creator: String, _ tx: inout Transaction
    ) throws(NodeError) {
        let id = index.id(of: chat)
        guard index[chat].type == type else {
            throw .conflict("chat \(id.shown) exists already, and is of another type; choose another id")
        }
        guard type == .private || index[chat].creator.isSame(as: creator) else {
            throw .conflict(
                "chat \(id.shown) was made by \(index[chat].creator.shown); choose another id, or leave it out to "
                    + "get one made")
        }
        // The response shows the chat as it is now.
        try tx.check(.read, .chat, id)
        if type == .group, !maySee(chat, tx.caller.participant, tx) {
            _ = try member(chat, tx.caller.participant, tx)
        }
        if type == .private {
            // Both agents were named, so one that had left comes back.
            for (participant, known) in index[chat].participants.values.enumerated()
            where known.membership?.isIn == false && tx.agents.exists(index[chat].name(of: participant)) {
                try bring(index[chat].name(of: participant), into: chat, role: .member, by: creator, &tx)
            }
        }
        reaction.reply(call.id, json(chat, tx))
    }

    // MARK: - Changing

    mutating func patch(
        _ call: Call, _ id: String, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let chat = try chat(id)
        let body = try RequestBody(bytes)
        try check(.edit, chat, tx.caller.participant, tx)
        var changes: [DocumentMap.Change] = []
        var news: [(key: String, value: JSONValue)] = []
        func set(_ field: String, _ value: JSONValue) {
            changes.append(value == .null ? .unset(field: field) : .set(field: field, value: value.encoded()))
        }
        let topic = try body.text("topic")
        let hasNewTopic = (topic != nil || body.isNull("topic")) && !(topic ?? "").isSame(as: index[chat].topic ?? "")
        if hasNewTopic { set("topic", .optional(topic)) }
        if let join: ChatJoin = try Self.choice(body, "join"), join != index[chat].join {
            guard index[chat].type == .group else { throw .invalid(field: "join", "nobody else joins a private chat") }
            set("join", .string(join.rawValue))
            news.append(("join", .string(join.rawValue)))
        }
        let processor = try ChatProcessor(body, tx)
        if processor != nil || body.isNull("processor"), processor != index[chat].processor {
            set("processor", processor?.json ?? .null)
        }
        guard !changes.isEmpty else { return reaction.reply(call.id, json(chat, tx)) }
        let stamp = try put(id, changes, &tx)
        if hasNewTopic { news.insert(("topic", publicTopic(of: chat)), at: 0) }
        let change = hasNewTopic ? "topic_changed" : "chat_changed"
        try Self.publishUpdate(of: id, change, nil, by: tx.caller.participant, news, &tx)
        reaction.reply(call.id, Reply(status: 200, stamp: stamp), json(chat, tx))
    }

    mutating func delete(
        _ call: Call, _ id: String, _ tx: inout Transaction
    ) throws(NodeError) {
        try check(.delete, try chat(id), tx.caller.participant, tx)
        let stamp = try put(id, [.remove], &tx)
        for kind in [DocumentKind.receipts, .turn] where tx.documents.exists(kind.name(id)) {
            try tx.put(kind.name(id), [.remove])
        }
        try tx.publish(
            topic: Self.eventsTopic, "ChatDeleted", source: tx.caller.participant ?? "operator",
            [("chatId", .string(id)), ("by", .optional(tx.caller.participant))])
        reaction.reply(call.id, Reply(status: 204, stamp: stamp))
    }

    /// Tells everybody that a chat has changed.
    package static func publishUpdate(
        of id: String, _ change: String, _ agent: String?, by: String?, _ more: [(key: String, value: JSONValue)] = [],
        _ tx: inout Transaction
    ) throws(NodeError) {
        let subject = agent.map { [(key: "agentId", value: JSONValue.string($0))] } ?? []
        try tx.publish(
            topic: eventsTopic, "ChatUpdated", source: by ?? "operator",
            [("chatId", .string(id)), ("change", .string(change))] + subject + [("by", .optional(by))] + more
        )
    }
}
