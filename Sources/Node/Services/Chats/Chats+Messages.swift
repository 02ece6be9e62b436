import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Sending messages, reading them by pages, and counting those that are unread.
extension Chats {
    // MARK: - Sending

    mutating func post(
        _ call: Call, _ id: String, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let draft = try ChatDraft(bytes, chat: id, by: tx.caller)
        // A message that was accepted under this id is answered whatever has changed since.
        let processor = draft.isPrivate ? nil : index.chat(id).flatMap { index[$0].processor }
        if draft.id.flatMap({ tx.entry(of: $0) }) == nil {
            try checkMaySend(draft, id, bytes, tx)
            if let processor { return try process(call, id, draft.sender, bytes, processor, &tx) }
        } else if processor != nil, let known = draft.id.flatMap({ tx.events.position(of: $0) }),
            tx.events.read(at: known, for: .node, { draft.isCopy(of: $0) }) == true
        {
            // The processor may have changed the stored message, so the response shows more than the request has.
            try tx.check(.read, .chat, id)
            return reaction.reply(call.id) { out in
                tx.events.read(at: known, for: .node) { out.append(copying: $0.extracting(0..<$0.byteCount - 1)) }
                out.append(constant: ",\"status\":\"sent\"}")
            }
        }
        try store(draft, call, bytes, &tx)
    }

    func store(
        _ draft: ChatDraft, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let (status, json) = try tx.posting.post(draft, bytes)
        let message = Array(reaction.bytes[json].dropLast())
        reaction.reply(call.id, Reply(status: status)) { out in
            out += message
            out.append(constant: ",\"status\":\"sent\"}")
        }
    }

    func checkMaySend(
        _ draft: ChatDraft, _ id: String, _ bytes: RawSpan, _ tx: borrowing Transaction
    ) throws(NodeError) {
        let chat = try chat(id)
        guard let sender = try check(.write, chat, draft.sender, tx) else { return }
        if let receiver = draft.to.map({ JSONText.text($0, bytes) }), index[chat].role(of: receiver) == nil {
            try tx.agents.check(receiver)
            throw .forbidden("to: \(receiver.shown) is no member of chat \(id.shown) and could not read it")
        }
        if !draft.isPrivate {
            try tx.checkTurn(draft.sender, sender.role, in: id, token: draft.token, nowMs: tx.nowMs)
        }
    }

    // MARK: - Pages

    mutating func listMessages(
        _ call: Call, _ id: String, after: String?, before: String?, limit: Int, _ tx: inout Transaction
    ) throws(NodeError) {
        let number = try chat(id)
        let reader = try check(.read, number, tx.caller.participant, tx)
        let after = try stamp(of: after, "after", number, tx)
        let before = try stamp(of: before, "before", number, tx)
        index[number].readReceipts(id, tx)
        let (log, chat) = (tx.cluster.log, index[number])
        var found: [ChatTimeline.Entry] = []
        var bytes = 0
        var isCut = false
        func take(_ entry: ChatTimeline.Entry) -> Bool {
            guard !entry.isCopy, chat.includes(entry), log.holds(entry.position), chat.maySee(entry, reader) else {
                return true
            }
            guard found.count < limit else { return false }
            bytes += Int(log.record(at: entry.position).length) + 64
            isCut = bytes > Paging.maximumBytes && !found.isEmpty
            if !isCut { found.append(entry) }
            return !isCut
        }
        if let after {
            chat.timeline.ascending(from: after.time) { entry in
                let stamp = log.stamp(at: max(entry.position, log.remembered))
                if let before, entry.time > before.time || !(stamp < before) { return entry.time <= before.time }
                return entry.time == after.time && !(after < stamp) ? true : take(entry)
            }
        } else {
            chat.timeline.descending(from: before?.time) { entry in
                guard entry.time >= chat.createdAt else { return false }
                if let before, entry.position >= log.remembered, !(log.stamp(at: entry.position) < before) {
                    return true
                }
                return take(entry)
            }
            found.reverse()
        }
        var reply = Reply(status: 200)
        if isCut { reply.more = (after == nil ? found.first : found.last).map { log.stamp(at: $0.position) } }
        let progress = ChatProgress(chat)
        reaction.reply(call.id, reply, list: found, atMost: .max) { entry, out in
            tx.events.read(at: entry.position, for: .node) {
                out.append(copying: $0.extracting(0..<$0.byteCount - 1))
            }
            out.append(constant: ",\"status\":\"")
            out.append(contentsOf: progress.status(of: entry, in: chat).rawValue.utf8)
            out.append(UInt8(ascii: "\""))
            if chat.isAfterRemoval(entry) { out.append(constant: ",\"after_removal\":true") }
            out.append(UInt8(ascii: "}"))
            return true
        }
        guard let reader, let last = found.last(where: { $0.sender != UInt32(reader.participant) }) else { return }
        noteDelivered(number, reader.participant, last.time, reaction)
    }

    /// The stamp that a message's id, a stamp or a time names.
    private func stamp(
        of text: String?, _ parameter: String, _ chat: Int, _ tx: borrowing Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        guard let text else { return nil }
        if let id = UUID(text) {
            guard let entry = message(id, in: chat, tx) else {
                throw .badQuery(
                    parameter, "no message \(text) of this chat is stored here; use its stamp or timestamp instead")
            }
            return tx.events.stamp(at: entry.position)
        }
        if let stamp = HybridTimestamp(stampOrTime: text, tx.documents.leads) { return stamp }
        throw .badQuery(parameter, "expected a message's id, stamp or timestamp, found \"\(text.shown)\"")
    }

    /// A message of a chat.
    private func message(_ id: UUID, in chat: Int, _ tx: borrowing Transaction) -> ChatTimeline.Entry? {
        guard let position = tx.events.position(of: id), tx.events.holds(position),
            tx.events.index.kind(at: position) == .chat,
            let view = tx.events.read(at: position, for: .node, { EventView($0) }),
            let found = index.find(position, view, tx), found.chat == chat, index[chat].includes(found.entry)
        else { return nil }
        return found.entry
    }

    // MARK: - Unread messages

    mutating func markRead(
        _ call: Call, _ id: String, _ message: String, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let chat = try chat(id)
        let body = try RequestBody(bytes, mayBeEmpty: true)
        guard let agent = try tx.caller.agent(or: try body.text("agent_id"), "agent_id") else {
            throw .invalid(field: "agent_id", "required, the member that has read; or ask as that agent (Hypha-Agent)")
        }
        guard let reader = try check(.read, chat, agent, tx) else { return }
        guard let entry = UUID(message).flatMap({ self.message($0, in: chat, tx) }),
            index[chat].maySee(entry, reader)
        else { throw .notFound("no message \(message.shown) of chat \(id.shown) is stored here") }
        index[chat].readReceipts(id, tx)
        var stamp: HybridTimestamp?
        if index[chat][reader.participant].read < entry.time {
            stamp = try writeReceipts(
                chat, [reader.participant: entry.time], Receipt.readPrefix, &tx)
        }
        reaction.reply(
            call.id, Reply(status: 200, stamp: stamp),
            .object([
                ("chat_id", .string(id)), ("agent_id", .string(agent)),
                ("unread", .number(unreadCount(of: reader.participant, in: chat, tx))),
            ]))
    }

    mutating func showUnread(
        _ call: Call, _ agent: String, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.agents.check(agent)
        if let caller = tx.caller.agent, !caller.isSame(as: agent) {
            throw .forbidden("only \(agent.shown) may see what it has not read; \(caller.shown) may not")
        }
        let counts = chats(of: agent, tx).filter { tx.may(.read, .chat, $0) }.map {
            ($0, unreadCount(of: agent, in: $0, tx) ?? 0)
        }
        reaction.reply(
            call.id,
            .object([
                ("agent_id", .string(agent)), ("unread", .number(counts.reduce(0) { $0 + $1.1 })),
                ("chats", .array(counts.map { .object([("chat_id", .string($0)), ("unread", .number($1))]) })),
            ]))
    }
}

/// How far the members of a chat have come: it tells which messages were delivered and read.
struct ChatProgress {
    enum Status: String { case sent, delivered, read }

    /// The lowest packed time of all members, whose it is, and the lowest of the others.
    private struct Lowest {
        var first = UInt64.max
        var participant = -1
        var second = UInt64.max

        mutating func note(_ time: UInt64, of number: Int) {
            if time < first {
                (first, participant, second) = (time, number, first)
            } else {
                second = min(second, time)
            }
        }

        func besides(_ number: Int) -> UInt64 { number == participant ? second : first }
    }

    private var read = Lowest()
    private var delivered = Lowest()

    init(_ chat: Chat) {
        for (number, participant) in chat.participants.values.enumerated() where participant.isMember {
            read.note(participant.readThrough, of: number)
            delivered.note(participant.deliveredThrough, of: number)
        }
    }

    /// What all other members have done with a message, or the one to whom it is addressed.
    func status(of entry: ChatTimeline.Entry, in chat: Chat) -> Status {
        var (read, delivered) = (read.besides(Int(entry.sender)), delivered.besides(Int(entry.sender)))
        if let receiver = entry.receiver {
            (read, delivered) = (chat[receiver].readThrough, chat[receiver].deliveredThrough)
        } else if chat.memberCount < 2 {
            return .sent
        }
        return read >= entry.time ? .read : delivered >= entry.time ? .delivered : .sent
    }
}
