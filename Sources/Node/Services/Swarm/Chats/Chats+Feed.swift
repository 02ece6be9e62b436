import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

struct FeedQuery: JSONRecord {
    var id: Name = "", cursor = "", limit = Paging.defaultLimit

    static let fields: [JSONField<Self>] = [
        .chat(\.id),
        .field("cursor", \.cursor, .text, "From the previous response. Without it, the feed starts with the chat."),
        .field("max_messages", \.limit, .integer(1...Paging.maximumLimit), "The most messages in the response."),
    ]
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
            "False if this node no longer has all entries after the request's cursor, so that messages may be missing."),
    ]
}

/// Catching up with a chat. A cursor is the chat's tag, a dot, and a `FeedCursor`. The latter covers the entries of all
/// chats, so it would silently skip messages if it were accepted for another chat.
extension Chats {
    mutating func feed(_ query: FeedQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<ChatFeed> {
        let chat = try chat(query.id, tx)
        let reader = try check(.read, chat, tx.caller.participant, tx)
        let cursor = try cursor(query.cursor, of: chat)
        let unseen = try tx.events.unseen(after: cursor, from: index[chat].createdAt)
        let start = HybridTimestamp(time: unseen.start - min(unseen.start, 1), replica: ReplicaID(.max))
        let page = try page(of: chat, for: reader, after: start, Page(limit: query.limit), among: unseen, tx)
        let next = tx.events.cursor(cursor, after: page.events, end: page.next)
        return .ok(
            ChatFeed(
                messages: page.messages, cursor: "\(cursorTag(of: chat, index[chat].createdAt)).\(next.text)",
                hasMore: page.next != nil, isRecovered: unseen.isComplete))
    }

    private func cursor(_ text: String, of chat: Int) throws(NodeError) -> FeedCursor {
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
