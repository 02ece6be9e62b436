import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

struct MessageQuery: JSONRecord {
    var id: Name = "", after: String?, page = Page<HybridTimestamp>()

    static let fields: [JSONField<Self>] = [
        .chat(\.id), .field("after", \.after, .optional(.text), "The first messages after this id, stamp or time."),
        .inline(\.page),
    ]
}

struct ReadMark: JSONRecord {
    var id: Name = "", message = "", agent: Name?, cursor: String?

    static let fields: [JSONField<Self>] = [
        .chat(\.id), .required("message_id", \.message, .text(bytes: 0...Int.max, format: "uuid"), "The message's id."),
        .field("agent_id", \.agent, .optional(.name), "The reader; the calling agent by default."),
        .field(
            "cursor", \.cursor, .optional(.text),
            "The feed's cursor after the message. Older messages that it does not cover stay unread."),
    ]
}

/// A number of unread messages.
package struct UnreadCount: Sendable {
    package var messages = 0
    /// Whether the search of the archive has stopped at its limit before the reader's mark, so that more may be unread.
    var hasMore = false
}

struct UnreadInChat: JSONView {
    let chat: Name, agent: Name?, count: UnreadCount

    static let fields: [JSONField<Self>] = [
        .computed("chat_id", \.chat, .anyName), .computed("agent_id", \.agent, .optional(.anyName)).omittingNull,
        .computed("unread", \.count.messages, .count),
        .computed(
            "has_more", { $0.count.hasMore ? true : nil }, .optional(.bool),
            "Present if older archived messages were not counted, so that `unread` is a lower bound."
        ).omittingNull,
    ]
}

/// Both the request and the response of the unread count route. The handler fills in `chats`.
struct Unread: JSONRecord {
    var agent: Name = "", chats: [UnreadInChat] = []

    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .anyName, "The agent's id."),
        .computed("unread", { $0.chats.reduce(0) { $0 + $1.count.messages } }, .count),
        .computed("chats", \.chats, .record),
    ]
}

/// Sending messages, paging through history, and counting unread messages.
extension Chats {
    typealias Posted = Response<Encoded<ChatMessage>>

    // MARK: - Sending

    mutating func post(_ destination: MessageDestination, _ bytes: RawSpan, _ tx: inout Transaction) throws(NodeError)
        -> Posted
    {
        let fields = try ChatFields(bytes)
        if let respelled = try fields.respelled(bytes) { return try post(destination, respelled.span.bytes, &tx) }
        let (id, draft) = (destination.id, try ChatDraft(fields, bytes, to: destination, tx))
        let chatProcessor = chat(of: draft).flatMap { index[$0].processor }
        let processor = draft.isPrivate ? nil : chatProcessor
        guard let known = draft.original(bytes, tx) else {
            try checkMaySend(draft, id, bytes, tx)
            guard !draft.isPrivate || chatProcessor?.otherwise != .refuse else {
                throw .forbidden(
                    "chat \(id.shown) stores only what its processor has accepted, and that cannot read a private "
                        + "message; send it to all members, or as a direct message")
            }
            guard let processor else { return try store(draft, bytes, &tx) }
            return try process(bytes.array, from: draft.sender, to: destination, by: processor, &tx)
        }
        // A message with this id is already stored, so this is a retry. Skip `checkMaySend`, so that it succeeds even
        // if the chat has changed since the first request.
        guard processor != nil,
            let stored = tx.events.readHistory(at: known, for: .node, { draft.isCopy(of: $0) ? $0.array : nil })
        else { return try store(draft, bytes, &tx) }
        // The processor may have changed the message, so returning the stored version requires read access.
        try tx.check(.read, .chat, id)
        return .ok(Encoded(stored: stored, in: draft.identity))
    }

    private func chat(of draft: ChatDraft) -> Int? { draft.identity.flatMap { index.chat(key: $0.key) } }

    func store(_ draft: ChatDraft, _ bytes: RawSpan, _ tx: inout Transaction) throws(NodeError) -> Posted {
        var draft = draft
        // A retry must have the same content as the original. Its sender may have taken the turn again in between.
        if let known = draft.original(bytes, tx), let stored = Self.circumstances(at: known, tx) {
            (draft.generation, draft.tag, draft.token) = stored
        } else if let chat = chat(of: draft) {
            let key = index.key(of: chat)
            (draft.generation, draft.tag) = (
                index[chat].createdAt, key == index.address(of: chat) ? 0 : ChatKey(key).tag
            )
        }
        let (status, json) = try tx.posting.post(draft, bytes)
        return .with(Reply(status: status), Encoded(stored: json, in: draft.identity))
    }

    /// The chat and the turn in which a stored message was sent.
    private static func circumstances(at position: Int, _ tx: borrowing Transaction) -> (
        generation: UInt64, tag: UInt64, token: Int?
    )? {
        tx.events.readHistory(at: position, for: .node) { json in
            guard let view = EventView(json), let fields = try? ChatFields(json, isStored: true) else { return nil }
            let token = fields[.token].flatMap { JSONText.double(json, $0.range) }.flatMap { Int(exactly: $0) }
            return (ChatGenerations.read(json, view), ChatGenerations.key(json, view).tag, token)
        }
    }

    func checkMaySend(
        _ draft: ChatDraft, _ id: Name, _ bytes: RawSpan, _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard let identity = draft.identity, let chat = chat(of: draft) else { throw .unknownChat(id) }
        guard let sender = try check(.write, chat, draft.sender, tx) else { return }
        if let receiver = draft.to.map({ Name(JSONText.text($0, bytes)) }), index[chat].role(of: receiver) == nil {
            try tx.agents.check(receiver)
            throw .forbidden("to: \(receiver.shown) is not a member of chat \(id.shown) and could not read the message")
        }
        if !draft.isPrivate {
            try Turns.checkTurn(
                draft.sender, sender.role, in: identity, token: draft.token, client: draft.destination.holder, tx)
        }
        if !draft.destination.cursor.isEmpty { try checkHasRead(through: draft.destination.cursor, chat, sender, tx) }
    }

    // MARK: - Pages

    mutating func listMessages(
        _ query: MessageQuery, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Encoded<ChatMessage>]> {
        let number = try chat(query.id, tx)
        let reader = try check(.read, number, tx.caller.participant, tx)
        // With `after`, pages go forward in time. Without, they go back from the newest message.
        var after = query.after == nil ? nil : query.page.cursor
        if after == nil, let text = query.after { after = try stamp(of: text, number, tx) }
        let page = try page(of: number, for: reader, after: after, query.page, tx)
        return .with(Reply(status: 200, cursor: page.next.map { Page.cursor(at: $0) }), page.messages)
    }

    /// Returns a page of messages, the oldest first, and marks them as delivered to the reader. The page starts at `after`,
    /// or else ends at the cursor of `page`. `next` is the stamp at which the next page continues, if there may be one.
    mutating func page(
        of number: Int, for reader: Member?, after: HybridTimestamp?, _ page: Page<HybridTimestamp>,
        among unseen: UnseenEntries? = nil, _ tx: borrowing Transaction
    ) throws(NodeError) -> (messages: [Encoded<ChatMessage>], events: [FoundEvent], next: HybridTimestamp?) {
        index[number].readReceipts(tx)
        var (found, next) = try messages(in: number, for: reader, after: after, page, among: unseen, tx)
        var bytes = 0
        for (at, message) in found.enumerated() {
            bytes += (tx.events.readHistory(message.event, for: .node) { $0.byteCount } ?? 0) + 64
            guard at == page.limit || bytes > Paging.maximumBytes && at > 0 else { continue }
            (found, next) = (Array(found[..<at]), found[at - 1].event.stamp)
            break
        }
        if after == nil { found.reverse() }
        let chat = index[number]
        let progress = ChatProgress(chat)
        if let reader, let last = found.last(where: { $0.entry.sender != UInt32(reader.participant) })?.entry {
            noteDelivered(number, reader.participant, last.time, tx)
        }
        // The messages were just marked as delivered to the reader, so return all of them. Unlike other lists, this one
        // must not be cut short when the request exceeds its CPU budget.
        let messages = found.compactMap { entry, event in
            tx.events.readHistory(event, for: .node) { json in
                Encoded(
                    stored: json.array, in: chat.identity, status: progress.status(of: entry, in: chat),
                    isAfterRemoval: chat.isAfterRemoval(entry))
            }
        }
        return (messages, found.map(\.event), next)
    }

    /// The first messages of a page that a reader may see, from memory and from the archive, in the page's direction.
    /// `next` is set if the search has stopped early.
    private mutating func messages(
        in number: Int, for reader: Member?, after: HybridTimestamp?, _ page: Page<HybridTimestamp>,
        among unseen: UnseenEntries?, _ tx: borrowing Transaction
    ) throws(NodeError) -> (found: [(entry: ChatTimeline.Entry, event: FoundEvent)], next: HybridTimestamp?) {
        var found: [(entry: ChatTimeline.Entry, event: FoundEvent)] = []
        let (chat, start) = (index[number], after ?? page.cursor)
        func isOrdered(_ a: HybridTimestamp, _ b: HybridTimestamp) -> Bool { after == nil ? b < a : a < b }
        func isUnseen(_ event: FoundEvent) -> Bool { unseen?.contains(event, tx.events) ?? true }
        func take(_ entry: ChatTimeline.Entry) -> Bool {
            guard !entry.isCopy, chat.includes(entry), tx.events.holds(entry.position), chat.maySee(entry, reader)
            else {
                return after != nil || entry.time >= chat.createdAt
            }
            let event = FoundEvent(at: entry.position, tx.events)
            if start.map({ isOrdered($0, event.stamp) }) ?? true, isUnseen(event) { found.append((entry, event)) }
            return found.count < page.lookahead
        }
        if let after {
            chat.timeline.ascending(from: after.time, take)
        } else {
            chat.timeline.descending(from: start?.time, take)
        }
        let end = found.count == page.lookahead ? found.last?.event.stamp : nil
        guard tx.mayHaveArchived(from: max(chat.createdAt, (after ?? end)?.time ?? 0)) else { return (found, nil) }
        let key = SearchKey.address(.chat, index.address(of: number).canonical)
        var query =
            after.map { ArchiveQuery(key, after: $0, most: page.lookahead) }
            ?? ArchiveQuery(key, before: start, most: page.lookahead)
        if let unseen { query.seen = unseen.covered }
        let archived = try tx.archived(query)
        var ids = Set(found.compactMap { tx.events.index.key(at: $0.entry.position)?.id })
        for event in archived.events where ids.insert(event.view.id).inserted {
            guard let (host, entry) = index.find(event), host == number, chat.includes(entry),
                index[number].maySee(entry, reader), isUnseen(FoundEvent(event))
            else { continue }
            found.append((entry, FoundEvent(event)))
        }
        // Beyond the point where either search has stopped, the other one's results would be incomplete.
        let limit = [end, archived.next].compactMap { $0 }.min(by: isOrdered)
        found = found.filter { message in limit.map { !isOrdered($0, message.event.stamp) } ?? true }
        return (
            found.sorted { isOrdered($0.event.stamp, $1.event.stamp) },
            limit.flatMap { $0.time < chat.createdAt && after == nil ? nil : $0 }
        )
    }

    /// Resolves a message id, a stamp or a time to a stamp.
    private mutating func stamp(
        of text: String, _ chat: Int, _ tx: borrowing Transaction
    ) throws(NodeError) -> HybridTimestamp {
        if let id = UUID(text) {
            guard let stamp = try message(id, in: chat, tx)?.stamp else {
                throw .badQuery(
                    "after",
                    "no message \(text) of this chat is stored at this node; use its stamp or timestamp instead")
            }
            return stamp
        }
        if let stamp = HybridTimestamp(stampOrTime: text, tx.documents.leads) { return stamp }
        throw .badQuery("after", "expected a message's id, stamp or timestamp, found \"\(text.shown)\"")
    }

    /// A message of a chat, from memory or else from the archive.
    private mutating func message(_ id: UUID, in chat: Int, _ tx: borrowing Transaction) throws(NodeError) -> (
        entry: ChatTimeline.Entry, stamp: HybridTimestamp
    )? {
        var found: (chat: Int, entry: ChatTimeline.Entry)?
        let stamp: HybridTimestamp
        let key = EventKey(id, .chat, index.address(of: chat))
        if let position = tx.events.position(of: key), tx.events.holds(position) {
            guard tx.events.index.kind(at: position) == .chat,
                let view = tx.events.readHistory(at: position, for: .node, { EventView($0) })
            else { return nil }
            (found, stamp) = (index.find(position, view, tx), tx.events.stamp(at: position))
        } else if let event = try tx.archived(withID: id).first(where: { $0.key == key }) {
            (found, stamp) = (index.find(event), event.stamp)
        } else {
            return nil
        }
        guard let found, found.chat == chat, index[chat].includes(found.entry) else { return nil }
        return (found.entry, stamp)
    }

    // MARK: - Unread messages

    mutating func markRead(_ mark: ReadMark, _ tx: inout Transaction) throws(NodeError) -> Response<UnreadInChat> {
        let (id, message, agent) = (mark.id, mark.message, try tx.agent(or: mark.agent))
        let chat = try chat(id, for: agent, tx)
        guard let reader = try check(.read, chat, agent, tx) else { throw .unknownAgent(agent) }
        guard let uuid = UUID(message), let entry = try self.message(uuid, in: chat, tx)?.entry,
            index[chat].maySee(entry, reader)
        else { throw .notFound("no message \(message.shown) of chat \(id.shown) is stored at this node") }
        // The archive is searched before the write.
        let archived = try archivedUnread(of: [chat: reader.participant], after: entry.time, tx)
        var stamp: HybridTimestamp?
        var given: FeedCursor?
        if let text = mark.cursor { given = try cursor(text, of: chat) }
        let before = index[chat][reader.participant]
        let entries = index[chat].readEntries(of: reader.participant, marking: entry.time, given: given, tx.events)
        if before.read < entry.time || before.readEntries != entries {
            let times = [reader.participant: max(before.read, entry.time)]
            stamp = try writeReceipts(chat, times, Receipt.readPrefix, entries: entries, &tx)
        }
        index[chat].readReceipts(tx)
        var count = archived[chat] ?? UnreadCount()
        count.messages += index[chat].unread(reader.participant, tx.events)
        return .ok(UnreadInChat(chat: id, agent: agent, count: count), stamp: stamp)
    }

    mutating func showUnread(_ query: Unread, _ tx: borrowing Transaction) throws(NodeError) -> Response<Unread> {
        let agent = query.agent
        try tx.agents.check(agent)
        if let caller = tx.caller.agent, caller != agent {
            throw .forbidden("\(caller.shown) cannot read the unread counts of \(agent.shown)")
        }
        let counts = try unreadCounts(of: agent, in: chats(of: agent, tx), tx).sorted { $0.key < $1.key }
        return .ok(Unread(agent: agent, chats: counts.map { UnreadInChat(chat: $0.key, agent: nil, count: $0.value) }))
    }

    /// An agent's unread counts in those of the chats of which it is a member, and which the caller may read. It throws to
    /// wait for the archive, so call it before any write.
    package mutating func unreadCounts(
        of agent: Name, in ids: [Name], _ tx: borrowing Transaction
    ) throws(NodeError) -> [Name: UnreadCount] {
        refresh(tx)
        var readers: [Int: Int] = [:]
        for id in ids where tx.may(.read, .chat, id) {
            guard let chat = ChatIdentity.holder(of: id, in: tx.documents).flatMap({ index.chat(key: $0.key) }) else {
                continue
            }
            readers[chat] = index[chat].member(agent)?.participant
        }
        let archived = try archivedUnread(of: readers, tx)
        var counts: [Name: UnreadCount] = [:]
        for (chat, reader) in readers {
            var count = archived[chat] ?? UnreadCount()
            count.messages += index[chat].unread(reader, tx.events)
            counts[index.id(of: chat)] = count
        }
        return counts
    }

    /// The maximum number of archived messages that one request counts, starting with the newest.
    private static let maximumArchivedUnread = 10_000

    /// Reads the receipts of chats, and counts the unread messages after `time` that only the archive has. `readers` has a
    /// participant for each chat.
    private mutating func archivedUnread(
        of readers: [Int: Int], after time: UInt64 = 0, _ tx: borrowing Transaction
    ) throws(NodeError) -> [Int: UnreadCount] {
        var wanted: [Int: ClosedRange<UInt64>] = [:]
        for (chat, reader) in readers.sorted(by: { $0.key < $1.key }) {
            index[chat].readReceipts(tx)
            guard tx.mayHaveArchived(from: max(time, index[chat].readMark(of: reader))),
                let times = index[chat].evictedUnreadTimes(of: reader, tx.events), time < times.upperBound
            else { continue }
            wanted[chat] = max(times.lowerBound, time + 1)...times.upperBound
        }
        guard !wanted.isEmpty else { return [:] }
        let addresses = Dictionary(wanted.map { (index.address(of: $0.key).canonical, $0.value) }) {
            min($0.lowerBound, $1.lowerBound)...max($0.upperBound, $1.upperBound)
        }
        let page = try tx.archived(
            ArchiveQuery(.addresses(.chat, addresses), before: nil, most: Self.maximumArchivedUnread))
        tx.meter.charge(steps: 8 * page.events.count)
        var counts: [Int: UnreadCount] = [:]
        for chat in readers.keys {
            guard let end = page.next, let times = wanted[chat] else { continue }
            counts[chat] = UnreadCount(hasMore: times.lowerBound <= end.time)
        }
        for event in page.events {
            guard let (chat, entry) = index.find(event), let reader = readers[chat], entry.sender != UInt32(reader),
                wanted[chat]?.contains(entry.time) == true, !entry.isPrivate || entry.receiver == reader,
                index[chat].includes(entry),
                !entry.isImported, !index[chat].isAfterRemoval(entry)
            else { continue }
            counts[chat, default: UnreadCount()].messages += 1
        }
        return counts
    }
}

/// The receipts of a chat's members, from which the status of each message is derived.
struct ChatProgress {
    enum Status: String, CaseIterable { case sent, delivered, read }

    /// Tracks the two lowest receipt times among the members. This gives the minimum over all members except one (a
    /// message's sender) in constant time.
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

    /// A message's status for its recipient or, if it has none, for all members except the sender.
    func status(of entry: ChatTimeline.Entry, in chat: Chat) -> Status {
        guard !entry.isImported else { return .read }
        var (read, delivered) = (read.besides(Int(entry.sender)), delivered.besides(Int(entry.sender)))
        if let receiver = entry.receiver {
            (read, delivered) = (chat[receiver].readThrough, chat[receiver].deliveredThrough)
        } else if chat.memberCount < 2 {
            return .sent
        }
        return read >= entry.time ? .read : delivered >= entry.time ? .delivered : .sent
    }
}
