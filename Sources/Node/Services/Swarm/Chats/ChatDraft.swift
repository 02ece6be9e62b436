import CRDT
import Engine
import JSON
import ServiceKit

/// The JSON fields of a chat message.
enum ChatField: Int, FieldName {
    case id, chatID, from, to, messageType, content, isPrivate, token, langchainContext, metadata
    // Fields that the accepting node adds.
    case timestamp, origin, replica, seq, stamp, traceparent

    static let subject: StaticString = "a message"

    @inline(__always) var word: StaticString {
        switch self {
        case .id: "id"
        case .chatID: "chat_id"
        case .from: "from"
        case .to: "to"
        case .messageType: "message_type"
        case .content: "content"
        case .isPrivate: "is_private"
        case .token: "token"
        case .langchainContext: "langchain_context"
        case .metadata: "metadata"
        case .timestamp: "timestamp"
        case .origin: "origin"
        case .replica: "replica"
        case .seq: "seq"
        case .stamp: "stamp"
        case .traceparent: "traceparent"
        }
    }
}

/// The byte ranges of a message's fields in its JSON.
typealias ChatFields = NamedFields<ChatField>

extension ChatFields {
    /// Translates `_id`, and drops the fields that responses add to a message.
    func respelled(_ bytes: RawSpan) throws(NodeError) -> [UInt8]? {
        try respelled(bytes) { (key, value) throws(NodeError) in
            switch key {
            case "_id": return ("id", try UUID.json(forDocumentID: value))
            case "status", "after_removal", "chat_generation": return nil
            default: throw Self.unknown(key)
            }
        }
    }
}

/// The parts of a request to send a message that are not in its body.
struct MessageDestination: JSONRecord {
    var id: Name = "", traceparent = "", holder: Name?, cursor = ""

    static let fields: [JSONField<Self>] = [
        .chat(\.id),
        .field("traceparent", \.traceparent, .text, "A W3C trace context, which the message keeps if it is valid.")
            .inHeader,
        .turnHolder(\.holder),
        .field("cursor", \.cursor, .text, "From the feed. The message is refused if others have spoken since."),
    ]

    var trace: TraceContext? { traceparent.isEmpty ? nil : try? TraceContext(json: .string(traceparent)) }
}

/// A message as a client sent it: validated, not yet accepted.
struct ChatDraft: EventDraft {
    static let kind = EventKind.chat
    private static let defaultType = Array("text".utf8)

    private let fields: ChatFields
    let id: UUID?
    /// The chat that the sender means; nil if it does not exist.
    let identity: ChatIdentity?
    /// The message's address as canonical text.
    private let chat: [UInt8]
    let sender: Name
    let to: JSONScanner.Value?
    private let type: JSONScanner.Value?
    private let content: JSONScanner.Value
    /// Only the sender and `to` may see it.
    let isPrivate: Bool
    /// The fencing token that the sender received when it was granted the turn to speak, if the message has one.
    var token: Int?
    var generation = ChatGenerations.unknown, tag: UInt64 = 0
    let destination: MessageDestination

    /// The position of the stored message that this one repeats, if any. It cannot repeat one of another existing chat.
    func original(_ bytes: RawSpan, _ tx: borrowing Transaction) -> Int? {
        guard let position = key(bytes).flatMap({ tx.events.original(of: $0) }) else { return nil }
        let chat = tx.events.readHistory(at: position, for: .node) { json in
            EventView(json).flatMap { ChatIdentity.containing(ChatGenerations.key(json, $0).name, in: tx.documents) }
        }
        return chat == nil || chat == identity ? position : nil
    }

    /// Whether the stored event `json` is a chat message with the same chat and sender as this draft.
    func isCopy(of json: RawSpan) -> Bool {
        guard let view = EventView(json), view.kind == .chat else { return false }
        return json.extracting(view.address).isEqual(to: chat)
            && json.extracting(view.agent).isEqual(to: sender.canonical)
    }

    init(_ bytes: RawSpan, to destination: MessageDestination, _ tx: borrowing Transaction) throws(NodeError) {
        try self.init(ChatFields(bytes), bytes, to: destination, tx)
    }

    init(
        _ fields: ChatFields, _ bytes: RawSpan, to destination: MessageDestination, _ tx: borrowing Transaction
    ) throws(NodeError) {
        let chat = destination.id
        self.destination = destination
        self.fields = fields
        if let key = fields.extras.first?.key { throw ChatFields.unknown(JSONText.text(key, bytes)) }
        if let kind = fields[.metadata]?.kind, kind != .null, kind != .object {
            throw .invalid(field: "metadata", "expected an object, found \(kind.phrase)")
        }
        if let named = fields[.chatID], named.kind != .null,
            JSONText.canonical(try JSONText.nonEmpty(named, "chat_id"), bytes) != chat.canonical
        {
            throw .invalid(field: "chat_id", "the path names another chat; leave it out")
        }
        sender = try tx.agent(or: fields.optionalText(.from).map { Name(JSONText.text($0, bytes)) }, "from")
        identity = try ChatIdentity.resolving(chat, for: sender, tx)
        self.chat = (identity?.address ?? ChatKey(chat).id).canonical
        id = try JSONText.id(fields[.id], bytes)
        to = try fields.optionalText(.to)
        type = try fields.optionalText(.messageType)
        guard let content = fields[.content] else { throw .invalid(field: "content", "required, any JSON value") }
        self.content = content
        switch fields[.isPrivate]?.kind {
        case nil, .null, .false_: isPrivate = false
        case .true_: isPrivate = true
        case .object, .array, .string, .number: throw .invalid(field: "is_private", "expected true or false")
        }
        guard !isPrivate || to != nil else {
            throw .invalid(field: "to", "required for a private message: the member who may read it")
        }
        token = try fields[.token].flatMap { value throws(NodeError) in
            guard value.kind != .null else { return nil }
            let number = value.kind == .number ? JSONText.double(bytes, value.range).flatMap { Int(exactly: $0) } : nil
            guard let number, number >= 0 else {
                throw .invalid(field: "token", "expected the fencing token of the turn, a whole number")
            }
            return number
        }
    }

    func withNames<Result, Failure: Error>(
        _ bytes: RawSpan, _ body: (RawSpan, RawSpan) throws(Failure) -> Result
    ) throws(Failure) -> Result {
        let (address, agent) = (chat, sender.canonical)
        return try body(address.span.bytes, agent.span.bytes)
    }

    func render(_ bytes: RawSpan, id: UUID, accepted: Acceptance, into out: inout [UInt8]) -> EventView {
        out.append(constant: "{\"id\":\"")
        id.write(into: &out)
        let contentStart = out.count + 1
        out.append(UInt8(ascii: "\""))
        let chatRange = out.append(member: "chat_id", canonical: chat)
        ChatGenerations.write(generation, tag: tag, into: &out)
        let fromRange = out.append(member: "from", canonical: sender.canonical)
        let toRange = to.map { out.append(member: "to", text: $0, bytes) } ?? 0..<0
        let typeRange =
            type.map { out.append(member: "message_type", text: $0, bytes) }
            ?? out.append(member: "message_type", canonical: Self.defaultType)
        out.append(member: "content", content, bytes)
        out.append(key: "is_private")
        out.append(constant: isPrivate ? "true" : "false")
        if let token {
            out.append(key: "token")
            out.append(json: token)
        }
        if let context = fields[.langchainContext], context.kind != .null {
            out.append(member: "langchain_context", context, bytes)
        }
        if let metadata = fields[.metadata], metadata.kind != .null { out.append(member: "metadata", metadata, bytes) }
        let contentEnd = out.count + 1
        var accepted = accepted
        accepted.traceparent = destination.trace.map { Array($0.text.utf8) }
        accepted.finish(.chat, into: &out)
        return EventView(
            id: id, kind: .chat, typeText: typeRange, address: chatRange, agent: fromRange, receiver: toRange,
            isPrivate: isPrivate, content: contentStart..<contentEnd)
    }
}

/// The request schema of a chat message, for the API reference only. `ChatDraft` does the parsing.
struct NewChatMessage: JSONRecord {
    private var id: UUID?, from: Name?, to: Name?, type: Name = "text", content = JSONValue.null, isPrivate = false
    private var token: Int?, context: JSONValue?, metadata: JSONValue?, chat: Name?

    static let fields: [JSONField<Self>] = [
        .field("id", \.id, .optional(.uuid)),
        .field("from", \.from, .optional(.name), "The sender; the calling agent by default."),
        .field("to", \.to, .optional(.name), "The member to whom it is addressed."),
        .field("message_type", \.type, .name), .required("content", \.content, .json),
        .field("is_private", \.isPrivate, .bool, "Only `from` and `to` can read it."),
        .field("token", \.token, .optional(.integer(0...1 << 53 - 1)), "The token of the sender's turn."),
        .field("langchain_context", \.context, .optional(.json)),
        .field("metadata", \.metadata, .optional(.object), "Free-form data."),
        .field("chat_id", \.chat, .optional(.name), "Must be the chat in the path."),
    ]
}

/// The response schema of a chat message, for the API reference only. Responses copy the stored JSON from the log.
struct ChatMessage: JSONView {
    private let id: UUID, chat: Name, from: Name, to: Name, type: String, content: JSONValue, isPrivate: Bool
    private let context: JSONValue?, metadata: JSONValue?, token: Int?, generation: String?, traceparent: String?
    private let accepted: AcceptedFields, status: ChatProgress.Status, isAfterRemoval: Bool

    static let schemaName: String? = "ChatMessage"
    static let fields: [JSONField<Self>] = [
        .computed("id", \.id, .uuid), .computed("chat_id", \.chat, .anyName),
        .computed(
            "chat_generation", \.generation, .optional(.text), "Differs from that of other chats with the same id."
        ).omittingNull,
        .computed("from", \.from, .anyName),
        .computed("to", \.to, .anyName).omitting(json: "\"\""), .computed("message_type", \.type, .text),
        .computed("content", \.content, .json), .computed("is_private", \.isPrivate, .bool),
        .computed("langchain_context", \.context, .optional(.json)),
        .computed("metadata", \.metadata, .optional(.object)).omittingNull,
        .computed("token", \.token, .optional(.count)).omittingNull, .inline(computed: \.accepted),
        .storedTraceparent(\.traceparent), .computed("status", \.status, .choice),
        .computed(
            "after_removal", \.isAfterRemoval, .bool,
            "The sender was not a member when it sent the message. Only admins see such messages."
        ).omitting(json: "false"),
    ]
}

extension Encoded<ChatMessage> {
    /// Builds a response from a message's stored JSON by appending `status` and, if it is true, `after_removal`.
    init(
        stored json: [UInt8], in chat: ChatIdentity?, status: ChatProgress.Status = .sent, isAfterRemoval: Bool = false
    ) {
        let json = chat?.showing(json) ?? json
        var out: [UInt8] = []
        out.reserveCapacity(json.count + 48)
        out.append(copying: json.span.bytes.extracting(droppingLast: 1))
        out.append(key: "status")
        out.append(json: status.rawValue)
        out.append(constant: isAfterRemoval ? ",\"after_removal\":true}" : "}")
        self.init(bytes: out)
    }
}
