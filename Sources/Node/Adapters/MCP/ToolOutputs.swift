import CRDT
import JSON
import PartFormats
import ServiceKit

/// As much of a text as fits into one result, and the cursor with which `read_more` continues it.
///
/// Clients refuse large results: Claude Code, for example, above 25,000 tokens. A result has each text twice, as content
/// and as structured content, and the limit allows for that.
struct Excerpt: ToolOutput {
    /// The size limit of the texts in one result, in bytes.
    static let maximumBytes = 30_000

    /// The place where a whole text is stored. Its name and `id` are part of the cursor.
    enum Source: String { case result, input, question, message, value, chat, manifest }

    let text: String
    let cursor: String?

    static let fields: [JSONField<Self>] = [
        .computed("text", \.text, .text),
        .computed("cursor", \.cursor, .optional(.text), "If the text is shortened, pass this cursor to read_more.")
            .omittingNull,
    ]

    init(_ whole: String, of source: Source, _ id: String, from offset: Int = 0, atMost limit: Int = Self.maximumBytes)
    {
        let bytes = Array(whole.utf8)
        var end = min(bytes.count, offset + limit)
        // Do not cut inside a UTF-8 sequence.
        while end < bytes.count, end > offset, bytes[end] & 0xc0 == 0x80 { end -= 1 }
        text = String(decoding: bytes[min(offset, end)..<end], as: UTF8.self)
        cursor = end < bytes.count ? "\(source):\(end):\(Self.digest(whole)):\(id)" : nil
    }

    /// Identifies a text in its cursors, so that `read_more` does not continue another one.
    static func digest(_ whole: String) -> String { String(XXH64.hash(Array(whole.utf8).span.bytes) >> 32, radix: 16) }

    /// The text for a model.
    var shown: String {
        text + (cursor.map { "\n[Shortened. Call read_more with the cursor \"\($0)\" for the rest.]" } ?? "")
    }
}

/// The texts and files of a task's input or result.
struct TaskContent {
    /// The size limit of the images and sounds that one result embeds. In Base64 this is 5 MB, the most that Anthropic's
    /// models accept for an image. Further files are linked as resources.
    private static let maximumMediaBytes = 3_750_000
    /// The same for other files, in bytes of Base64. Clients count these as text.
    private static let maximumEmbeddedBytes = 40_000
    private static let maximumLinkBytes = 20_000

    let text: String
    let files: [JSONValue]

    /// Continues with the content, after reading the blobs that fit into a result.
    static func load(_ task: JSONValue, _ source: Excerpt.Source, then: @escaping @Sendable (Self) -> ExchangeStep)
        -> ExchangeStep
    {
        loadParts(of: task, source) { parts in
            .embedFiles(in: parts, within: maximumMediaBytes, where: mayEmbed) { then(Self($0, of: task, source)) }
        }
    }

    /// Continues with the parts, after reading only their moved values.
    static func loadParts(
        of task: JSONValue, _ source: Excerpt.Source, then: @escaping @Sendable ([TaskPart]) -> ExchangeStep
    ) -> ExchangeStep {
        let fields =
            source == .question ? ["question"] : source == .input ? ["input", "parts"] : ["result", "result_parts"]
        return .resolve(fields, of: task) { then(parts(of: $0, source).withNestedFiles) }
    }

    static func text(of parts: [TaskPart]) -> String { parts.filter { !$0.isFile }.input.plain }

    private static func mayEmbed(_ file: TaskPart) -> Bool {
        MCPContent.mediaKind(of: file) != nil || file.blob?.size ?? 0 <= maximumEmbeddedBytes
    }

    private init(_ parts: [TaskPart], of task: JSONValue, _ source: Excerpt.Source) {
        var remainingBytes = Self.maximumEmbeddedBytes
        text = Self.text(of: parts)
        let blocks = parts.enumerated().filter(\.element.isFile).map { index, file in
            let isMedia = MCPContent.mediaKind(of: file) != nil
            if !isMedia { remainingBytes -= file.base64?.utf8.count ?? 0 }
            let uri = "task://\((task["id"]?.plain ?? "").percentEncoded)/\(source)/\(index)"
            return MCPContent.block(file, uri: uri, isEmbedded: isMedia || remainingBytes >= 0)
        }
        var linkBytes = 0
        let listed = blocks.prefix {
            if $0["type"] == "resource_link" { linkBytes += $0.encoded().count } else { linkBytes += 100 }
            return linkBytes <= Self.maximumLinkBytes
        }
        let rest =
            "[\(blocks.count - listed.count) more files. Read the resource task://\((task["id"]?.plain ?? "").percentEncoded).]"
        files = listed + (listed.count < blocks.count ? [["type": "text", "text": .string(rest)]] : [])
    }

    private static func parts(of task: JSONValue, _ source: Excerpt.Source) -> [TaskPart] {
        guard source == .question else {
            return source == .input ? [TaskPart](inputOf: task) : [TaskPart](resultOf: task)
        }
        let parts = TaskPart.all(in: task["question"]?["parts"])
        return parts.isEmpty ? [TaskPart(task["question"] ?? "")] : parts
    }
}

struct ClusterOverview: ToolOutput {
    let agent: String, waitingMessages: Int, ownTasks: [String], agents: [String], openTasks: [String],
        chats: [String], signals: [String], skills: [String]

    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent, .text, "Your name."), .computed("waiting_messages", \.waitingMessages, .count),
        .computed("your_tasks", \.ownTasks, .list(of: .text)), .computed("agents", \.agents, .list(of: .text)),
        .computed("open_tasks", \.openTasks, .list(of: .text)), .computed("chats", \.chats, .list(of: .text)),
        .computed("signals", \.signals, .list(of: .text)), .computed("skills", \.skills, .list(of: .text)),
    ]
}

struct TaskProgress: ToolOutput {
    let id: String, status: String
    var result: Excerpt?, question: Excerpt?, questionID: String?, metadata: JSONValue?

    static let fields: [JSONField<Self>] = [
        .computed("task_id", \.id, .text),
        .computed("status", \.status, .oneOf(["working", "input_required", "completed", "failed"])),
        .computed("result", \.result, .optional(.record)).omittingNull,
        .computed(
            "question", \.question, .optional(.record),
            "Answer it by calling delegate with task_id, question_id and answer."
        )
        .omittingNull,
        .computed("question_id", \.questionID, .optional(.text)).omittingNull,
        .computed("metadata", \.metadata, .optional(.object)).omittingNull,
    ]
}

struct TakenTask: ToolOutput {
    var id: String?, input: Excerpt?, deadline: String?, details: JSONValue?

    static let fields: [JSONField<Self>] = [
        .computed("task_id", \.id, .optional(.text), "Null if there is no task for you."),
        .computed("input", \.input, .optional(.record)).omittingNull,
        .computed("deadline_at", \.deadline, .optional(.text)).omittingNull,
        .computed("details", \.details, .optional(.object), "Its description, conversation, metadata and checkpoint.")
            .omittingNull,
    ]
}

struct SentMessage: ToolOutput {
    let id: String
    static let fields: [JSONField<Self>] = [.computed("id", \.id, .text)]
}

struct Inbox: ToolOutput {
    struct Message: JSONView {
        let sender: String, type: String, content: Excerpt, attempt: Int

        static let fields: [JSONField<Self>] = [
            .computed("sender", \.sender, .text), .computed("message_type", \.type, .text),
            .computed("attempt", \.attempt, .count).omitting(json: "1"),
            .inline(computed: \.content),
        ]
    }

    let messages: [Message], remaining: Int, dropped: Int, unreadChats: [String]

    static let fields: [JSONField<Self>] = [
        .computed("messages", \.messages, .list(of: .record)),
        .computed("remaining", \.remaining, .count, "The number of messages that are still in the mailbox."),
        .computed("dropped", \.dropped, .count).omitting(json: "0"),
        .computed("unread_chats", \.unreadChats, .list(of: .text)),
    ]
}

struct StoredKey: ToolOutput {
    let space: String, key: String
    static let fields: [JSONField<Self>] = [.computed("space", \.space, .text), .computed("key", \.key, .text)]
}

struct Recalled: ToolOutput {
    struct Entry: JSONView {
        let key: String, agent: String?, value: Excerpt

        static let fields: [JSONField<Self>] = [
            .computed("key", \.key, .text), .computed("agent_id", \.agent, .optional(.text)),
            .inline(computed: \.value),
        ]
    }

    let entries: [Entry]
    static let fields: [JSONField<Self>] = [
        .computed("entries", \.entries, .list(of: .record), "The best match first.")
    ]
}
