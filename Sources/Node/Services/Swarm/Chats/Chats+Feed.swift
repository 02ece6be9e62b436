import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

struct FeedQuery: JSONRecord {
    var id: Name = "", cursor = "", last: Int?, startsAtUnread = false, limit: Int?, waitMs = 0

    static let fields: [JSONField<Self>] = [
        .chat(\.id),
        .field("cursor", \.cursor, .text, "From the previous response. Without it, the feed starts with the chat."),
        .field(
            "last", \.last, .optional(.integer(0...Paging.maximumLimit)),
            "Instead of `cursor`: start with this many of the newest messages."),
        .field(
            "unread", \.startsAtUnread, .bool, "Instead of `cursor`: start with the messages that do not count as read."
        ),
        .field(
            "max_messages", \.limit, .optional(.integer(1...Paging.maximumLimit)),
            "The most messages in the response. By default `last`, or else \(Paging.defaultLimit)."),
        .waitMs(\.waitMs),
    ]

    func validate() throws(NodeError) {
        guard last == nil || cursor.isEmpty else { throw .badQuery("last", "give either last or cursor") }
        guard !startsAtUnread || last == nil && cursor.isEmpty else {
            throw .badQuery("unread", "excludes last and cursor")
        }
    }
}

struct ChatFeed: JSONView {
    let messages: [Encoded<ChatMessage>], cursor: String, hasMore: Bool, isRecovered: Bool

    static let schemaName: String? = "ChatFeed"
    static let fields: [JSONField<Self>] = [
        .computed("messages", \.messages, .record),
        .computed("cursor", \.cursor, .text, "For the next request, at any node."),
        .computed("more", \.hasMore, .bool, "Whether more messages may already follow the cursor."),
        .computed(
            "recovered", \.isRecovered, .bool,
            "False if messages may be missing, for example because this node no longer has all entries after the cursor."
        ),
    ]
}

/// Catching up with a chat, and following it. A cursor is the chat's tag, a dot, and a `FeedCursor`. The latter covers the
/// entries of all chats, so it would silently skip messages if it were accepted for another chat.
extension Chats {
    /// Wakes the feeds of all chats that were created with an id, after a message or a change of members or identity.
    static func news(at address: Name) -> WaitKey { .condition("chat", address) }

    mutating func feed(_ query: FeedQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<ChatFeed> {
        let chat = try chat(query.id, tx)
        let reader = try check(.read, chat, tx.caller.participant, tx)
        let feed =
            if let last = query.last {
                try newest(min(last, query.limit ?? last), of: chat, for: reader, tx)
            } else if query.startsAtUnread, let late = try late(query, of: chat, for: reader, tx) {
                late
            } else {
                try unseen(query, of: chat, for: reader, tx)
            }
        guard query.waitMs > 0, feed.messages.isEmpty, !feed.hasMore, feed.isRecovered else { return .ok(feed) }
        let rest = FeedQuery(id: query.id, cursor: feed.cursor, limit: query.limit, waitMs: query.waitMs)
        return .wait(for: Self.news(at: index.address(of: chat)), ms: query.waitMs, isLongPoll: true, else: .ok(feed)) {
            (chats: inout Chats, tx) in try chats.serving(&tx) { try $0.feed(rest, $1) }
        }
    }

    /// The newest messages, with a cursor after all that this node has.
    private mutating func newest(
        _ count: Int, of chat: Int, for reader: Member?, _ tx: borrowing Transaction
    ) throws(NodeError) -> ChatFeed {
        let cursor = text(of: tx.events.cursor(FeedCursor(), after: [], end: nil), in: chat)
        guard count > 0 else { return ChatFeed(messages: [], cursor: cursor, hasMore: false, isRecovered: true) }
        let page = try page(of: chat, for: reader, after: nil, Page(limit: count), tx)
        // The page is cut short if it is too large, or if the search of the archive has reached its limit.
        let isComplete = page.messages.count == count || page.next == nil
        return ChatFeed(messages: page.messages, cursor: cursor, hasMore: false, isRecovered: isComplete)
    }

    private mutating func unseen(
        _ query: FeedQuery, of chat: Int, for reader: Member?, _ tx: borrowing Transaction
    ) throws(NodeError) -> ChatFeed {
        let (cursor, limit) = (try cursor(query.cursor, of: chat), query.limit ?? Paging.defaultLimit)
        let earliest = query.startsAtUnread ? try firstUnreadTime(of: reader, in: chat, tx) : index[chat].createdAt
        let unseen = try tx.events.unseen(after: cursor, from: earliest)
        let start = HybridTimestamp(time: unseen.start - min(unseen.start, 1), replica: ReplicaID(.max))
        let page = try page(of: chat, for: reader, after: start, Page(limit: limit), among: unseen, tx)
        let next = tx.events.cursor(cursor, after: page.events, end: page.next)
        return ChatFeed(
            messages: page.messages, cursor: text(of: next, in: chat), hasMore: page.next != nil,
            isRecovered: unseen.isComplete)
    }

    /// The unread messages that are older than a member's read mark; nil if there are none.
    private mutating func late(
        _ query: FeedQuery, of chat: Int, for reader: Member?, _ tx: borrowing Transaction
    ) throws(NodeError) -> ChatFeed? {
        index[chat].readReceipts(tx)
        guard let reader, let unseen = try index[chat].lateEntries(of: reader.participant, tx.events) else {
            return nil
        }
        let mark = index[chat][reader.participant].read
        let start = HybridTimestamp(time: unseen.start - 1, replica: ReplicaID(.max))
        let limit = query.limit ?? Paging.defaultLimit
        let page = try page(of: chat, for: reader, after: start, Page(limit: limit), among: unseen, tx)
        let events = Array(page.events.prefix { $0.stamp.time <= mark })
        guard !events.isEmpty else { return nil }
        let afterMark = HybridTimestamp(time: mark + 1, replica: ReplicaID(0))
        let next = tx.events.cursor(FeedCursor(), after: events, end: min(page.next ?? afterMark, afterMark))
        return ChatFeed(
            messages: Array(page.messages.prefix(events.count)), cursor: text(of: next, in: chat), hasMore: true,
            isRecovered: true)
    }

    /// Refuses a sender whose cursor lacks a message that another agent has sent to all members.
    func checkHasRead(through text: String, _ number: Int, _ sender: Member, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        let chat = index[number]
        let unseen = try tx.events.unseen(after: cursor(text, of: number), from: chat.createdAt)
        var speaker: Int?
        chat.timeline.descending(from: nil) { entry in
            let counts = !entry.isCopy && !entry.isPrivate && chat.includes(entry) && !chat.isAfterRemoval(entry)
            if counts, entry.sender != UInt32(sender.participant), tx.events.holds(entry.position),
                unseen.contains(FoundEvent(at: entry.position, tx.events), tx.events)
            {
                speaker = Int(entry.sender)
            }
            return speaker == nil && entry.time >= unseen.start
        }
        guard let speaker else { return }
        throw .conflict(
            "\(chat.name(of: speaker).shown) has spoken in chat \(index.id(of: number).shown) since you read it"
        )
        .because(.chatChanged, advice: "read the chat again before you reply")
    }

    /// The hybrid time from which messages are unread for a member.
    private mutating func firstUnreadTime(
        of reader: Member?, in chat: Int, _ tx: borrowing Transaction
    ) throws(NodeError) -> UInt64 {
        guard let reader else { throw .badQuery("unread", "only members have unread messages; name the calling agent") }
        index[chat].readReceipts(tx)
        return index[chat].readMark(of: reader.participant) + 1
    }

    private func text(of cursor: FeedCursor, in chat: Int) -> String {
        "\(cursorTag(of: chat, index[chat].createdAt)).\(cursor.text)"
    }

    func cursor(_ text: String, of chat: Int) throws(NodeError) -> FeedCursor {
        guard !text.isEmpty else { return FeedCursor() }
        let parts = text.split(separator: ".", maxSplits: 1)
        guard parts.count == 2, let cursor = FeedCursor(text: parts[1]) else {
            throw .badQuery("cursor", "expected the cursor of an earlier response, unchanged")
        }
        let generations = index[chat].generations.own.union([index[chat].createdAt])
        guard generations.contains(where: { cursorTag(of: chat, $0) == parts[0] }) else {
            throw .badQuery(
                "cursor",
                "it belongs to another chat than \(index.id(of: chat).shown), or to another creation of this id; leave "
                    + "it out to start with the first message")
        }
        return cursor
    }

    private func cursorTag(of chat: Int, _ generation: UInt64) -> String {
        let id = index.address(of: chat).bytes
        return String(XXH64.hash(id.span.bytes, seed: generation), radix: 16)
    }
}
