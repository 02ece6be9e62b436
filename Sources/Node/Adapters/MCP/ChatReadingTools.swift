import JSON
import ServiceKit

/// The tools for reading a chat.
///
/// Nodes keep no sessions, so a client without a cursor continues at its agent's read mark. The mark includes the
/// feed's cursor, so older messages that arrive late, as after a partition, stay unread.
extension MCP.Client {
    static let chatReadingTools = [
        Tool(
            "chat_read",
            "Read a chat's new messages, and mark them as read. Use `last` for those from before you joined.",
            returning: ChatPage.self
        ) { $0.readChat($1) },
        Tool("chat_mark_read", "Skip a chat's unread messages by marking them as read.", returning: UnreadCount.self) {
            $0.markRead($1)
        },
    ]

    private func readChat(_ arguments: ReadChat) -> ExchangeStep {
        // The feed is that of the calling member, and a credential need not name one.
        .acting(as: agent) { readFeed(arguments, cursor: arguments.cursor, nowMs: atMs) }
    }

    private func readFeed(_ arguments: ReadChat, cursor: String?, nowMs: UInt64, limit: Int = pageLimit) -> ExchangeStep
    {
        let until = atMs + UInt64(arguments.waitMs)
        let feed: URLText = "/api/chats/\(arguments.chat)/feed?wait_ms=\(until - min(until, nowMs))"
        let url =
            arguments.last.map { feed.adding("last", "\($0)") }
            ?? feed.adding("max_messages", "\(limit)").adding(cursor == nil ? "unread" : "cursor", cursor ?? "true")
        return ask(.get(url)) { response in
            .resolve(["messages"], of: response.body) { page in
                let all = page["messages"]?.elements ?? []
                let fitting = all.map(ChatPage.size).fittingCount
                // A shorter page of the newest messages would skip the older ones, so their texts are shortened instead.
                guard fitting >= all.count || arguments.last != nil else {
                    return readFeed(arguments, cursor: cursor, nowMs: response.atMs, limit: fitting)
                }
                let messages = arguments.wantsUnread ? all.filter { $0["from"]?.string != agent } : all
                // Do not respond with an empty page if there may be messages of others after it.
                let continues = page["more"] == .bool(true) || !all.isEmpty && response.atMs < until
                return markRead(all.last?["id"]?.string, in: arguments.chat, cursor: page["cursor"]) { _ in
                    guard messages.isEmpty, continues, page["recovered"] == .bool(true) else {
                        let result = ChatPage(messages, in: arguments.chat, of: page)
                        return succeed(result.text, result)
                    }
                    return readFeed(arguments, cursor: page["cursor"]?.string, nowMs: response.atMs)
                }
            }
        }
    }

    private func markRead(_ arguments: MarkRead) -> ExchangeStep {
        @Sendable func mark(_ message: String?) -> ExchangeStep {
            markRead(message, in: arguments.chat) { succeed("\($0) messages are unread.", UnreadCount(messages: $0)) }
        }
        guard arguments.message == nil else { return mark(arguments.message) }
        return .acting(as: agent) {
            ask(.get("/api/chats/\(arguments.chat)/feed?last=1")) {
                mark($0.body["messages"]?.elements?.last?["id"]?.string)
            }
        }
    }

    /// Marks the messages up to this one as read, and continues with the number of unread ones.
    private func markRead(
        _ message: String?, in chat: String, cursor: JSONValue? = nil, then: @escaping @Sendable (Int) -> ExchangeStep
    ) -> ExchangeStep {
        guard let message else { return then(0) }
        let mark = JSONValue.members(["agent_id": .string(agent), "cursor": cursor])
        return ask(.post("/api/chats/\(chat)/messages/\(message)/read", mark)) {
            then($0.body["unread"]?.wholeNumber ?? 0)
        }
    }
}

// MARK: - Arguments

private struct ReadChat: ToolArguments {
    var chat = "", last: Int?, cursor: String?, waitMs = 0
    static let fields: [JSONField<Self>] = [
        .chat(\.chat),
        .field(
            "last", \.last, .optional(.integer(1...MCP.Client.pageLimit)),
            "Read this many of the newest messages instead."),
        .text("cursor", \.cursor, "From your previous call. Continues there, whatever is marked as read."),
        .wait(\.waitMs, for: "a message"),
    ]

    var wantsUnread: Bool { last == nil && cursor == nil }

    func validate() throws(NodeError) {
        guard last == nil || cursor == nil else {
            throw .invalid(field: "last", "excludes cursor; leave one of them out")
        }
    }
}

private struct MarkRead: ToolArguments {
    var chat = "", message: String?
    static let fields: [JSONField<Self>] = [
        .chat(\.chat), .text("message", \.message, "The id of the last one to mark. By default the newest."),
    ]
}

// MARK: - Results

private struct UnreadCount: ToolOutput {
    let messages: Int
    static let fields: [JSONField<Self>] = [.computed("unread", \.messages, .count)]
}

private struct ChatPage: ToolOutput {
    struct Message: JSONView {
        let id: String, sender: String, addressee: String?, isPrivate: Bool, timestamp: String, content: Excerpt

        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .text), .computed("from", \.sender, .text),
            .computed("to", \.addressee, .optional(.text)).omittingNull,
            .computed("private", \.isPrivate, .bool).omitting(json: "false"),
            .computed("timestamp", \.timestamp, .text),
            .inline(computed: \.content),
        ]

        var line: String {
            "\(sender)\(addressee.map { " to \($0)" } ?? "")\(isPrivate ? " (private)" : ""): \(content.shown)"
        }
    }

    /// An allowance for a message's id, timestamp and field names.
    private static let envelopeBytes = 120

    let messages: [Message], cursor: String, hasMore: Bool, isRecovered: Bool

    static let fields: [JSONField<Self>] = [
        .computed("messages", \.messages, .list(of: .record), "The oldest first."),
        .computed("cursor", \.cursor, .text), .computed("more", \.hasMore, .bool, "Whether to call chat_read again."),
        .computed("recovered", \.isRecovered, .bool, "False if messages may be missing because they have expired."),
    ]

    /// The bytes that a message of the feed takes in a result, if its text is not shortened.
    static func size(of message: JSONValue) -> Int {
        ["from", "to", "content"].reduce(envelopeBytes) { $0 + (message[$1]?.plain.utf8.count ?? 0) }
    }

    /// Shortens the longest texts of the messages, as far as necessary. `page` is the feed's response.
    init(_ messages: [JSONValue], in chat: String, of page: JSONValue) {
        let share = Self.share(among: messages.map(Self.size))
        self.messages = messages.map { message in
            let text = message["content"]?.plain ?? ""
            let limit = max(0, share - (Self.size(of: message) - text.utf8.count))
            return Message(
                id: message["id"]?.plain ?? "", sender: message["from"]?.plain ?? "", addressee: message["to"]?.string,
                isPrivate: message["is_private"] == .bool(true), timestamp: message["timestamp"]?.plain ?? "",
                content: Excerpt(text, of: .chat, "\(message["stamp"]?.plain ?? "")/\(chat)", atMost: limit))
        }
        cursor = page["cursor"]?.plain ?? ""
        (hasMore, isRecovered) = (page["more"] == .bool(true), page["recovered"] == .bool(true))
    }

    /// The highest size limit for each message with which all of them fit into a result.
    private static func share(among sizes: [Int]) -> Int {
        var remainingBytes = Excerpt.maximumBytes
        for (index, size) in sizes.sorted().enumerated() {
            let share = remainingBytes / (sizes.count - index)
            guard size <= share else { return share }
            remainingBytes -= size
        }
        return Excerpt.maximumBytes
    }

    var text: String {
        var lines = messages.isEmpty ? ["No new messages."] : messages.map(\.line)
        if !isRecovered { lines.append("[Older messages may have expired.]") }
        lines.append("[\(hasMore ? "There are more. " : "")To continue, call chat_read with the cursor \"\(cursor)\".]")
        return lines.joined(separator: "\n")
    }
}
