import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// An agent that may change or refuse the messages of a chat before they are stored, by replying to events on a topic.
struct ChatProcessor: JSONRecord, Equatable {
    static let schemaName: String? = "ChatProcessor", requestSchemaName: String? = "NewChatProcessor"

    enum Policy: String, CaseIterable { case store, refuse }

    private(set) var topic = "", agent: Name?, timeoutMs = 5_000, otherwise = Policy.refuse

    static let about = "An agent that replies to events on this topic may change messages before they are stored."
    static let fields: [JSONField<Self>] = [
        .required("topic", \.topic, .shortText),
        .field(
            "agent_id", \.agent, .optional(.name),
            "The only agent whose reply counts. Without it, that of the owner, an admin or an operator does."
        ).omittingNull,
        .field("timeout_ms", \.timeoutMs, .integer(10...60_000)),
        .field("otherwise", \.otherwise, .choice, "How to handle a message if no reply arrives in time."),
    ]

    /// Throws unless the caller may publish on the processor's topic, because the node will publish there for each
    /// sender.
    func checkRights(_ tx: borrowing Transaction) throws(NodeError) {
        try tx.posting.checkMayPublish(on: topic)
    }

    /// The agents that may read the messages and reply (`ChatReview`).
    func reviewers(in chat: Chat) -> [Name] {
        if let agent { return [agent] }
        return chat.members.filter { chat.role(of: $0) ?? .guest >= .admin }.map(chat.name)
    }
}

/// Tracks the number and size of the messages that wait for a processor, in order to limit them. The messages
/// themselves are held by their parked requests.
struct MessagesInProcess: Sendable {
    private static let maximum = 4_096
    /// Limits the total size, because all waiting messages may have to be stored in a single loop iteration.
    private static let maximumBytes = 32 << 20

    private var messages: [RequestID: (owner: Owner, bytes: Int, due: Instant)] = [:]
    private(set) var pool = RequestPool(count: maximum, bytes: maximumBytes)
    /// No message is due before this time.
    private(set) var wake: Instant?
    /// Messages that got no reply in time.
    var silent = 0

    var count: Int { messages.count }

    mutating func add(_ request: RequestID, of owner: Owner, bytes: Int, due: Instant) {
        remove(request)
        messages[request] = (owner, bytes, due)
        pool.add(1, bytes: bytes, to: owner)
        wake = .earliest(wake, due)
    }

    mutating func remove(_ request: RequestID) {
        if let old = messages.removeValue(forKey: request) { pool.add(-1, bytes: -old.bytes, to: old.owner) }
        if messages.isEmpty { wake = nil }
    }

    /// Drops the entries whose deadline has passed. This is needed because the core can fail a parked request without
    /// running its handler, which would normally remove the entry.
    mutating func removeOverdue(_ now: Instant) {
        guard let wake, wake <= now else { return }
        for (request, message) in messages where message.due <= now { remove(request) }
        self.wake = messages.values.map(\.due).min()
    }
}

extension Chats {
    /// A message that was published for a processor.
    private struct Pending: Sendable {
        let event: UUID, destination: MessageDestination, body: [UInt8], processor: ChatProcessor, due: Instant

        var replyTopic: String { ChatReview.replyTopic(of: event) }
    }

    /// The fields that a processor cannot change.
    private static let fixed = ["id", "chat_id", "from", "to", "is_private", "token", "timestamp"]

    /// Publishes a message for the chat's processor and suspends the request until the reply arrives.
    mutating func process(
        _ body: [UInt8], from sender: Name, to destination: MessageDestination, by processor: ChatProcessor,
        _ tx: inout Transaction
    ) throws(NodeError) -> Posted {
        if let refusal = processing.pool.refusal(bytes: body.count, to: tx.caller.owner) {
            throw .poolIsFull("too many messages are being processed at this node", refusal)
        }
        let chat = destination.id
        let due = tx.call.startedAt.advanced(milliseconds: UInt64(processor.timeoutMs))
        let message = Pending(event: tx.newID(), destination: destination, body: body, processor: processor, due: due)
        let reviewers = processor.reviewers(in: index[try self.chat(chat, for: sender, tx)])
        let data: JSONValue = [
            "chat_id": .name(chat), "from": .name(sender), "message": try JSONValue(request: body.span.bytes),
            "reviewers": .array(reviewers.map { .name($0) }),
        ]
        try tx.publish(
            topic: processor.topic, ChatReview.requestType, source: sender, correlation: Name(message.event.text),
            replies: message.replyTopic, id: message.event, as: .content, data)
        if let request = tx.call.request { processing.add(request, of: tx.caller.owner, bytes: body.count, due: due) }
        return Self.awaitReply(to: message)
    }

    /// Parks the request until the processor replies. The continuation also runs on timeout, and then completes the
    /// request.
    private static func awaitReply(to message: Pending) -> Posted {
        .wait(
            for: .correlation(Name(message.event.text)), ms: message.processor.timeoutMs,
            else: try .refused(silence(of: message.processor))
        ) { (chats: inout Chats, tx) in try chats.storeProcessed(message, &tx) }
    }

    private mutating func storeProcessed(_ message: Pending, _ tx: inout Transaction) throws(NodeError) -> Posted {
        let reply = Self.reply(to: message, tx)
        guard reply != nil || message.due <= tx.now else { return Self.awaitReply(to: message) }
        if let request = tx.call.request { processing.remove(request) }
        if reply == nil { processing.silent += 1 }
        let body = try Self.changed(message, by: reply)
        let draft: ChatDraft
        do { draft = try ChatDraft(body.span.bytes, to: message.destination, tx) } catch  where error.status == 400 {
            throw .unavailable(
                "the processor on \(message.processor.topic.shown) sent an invalid reply: \(error.problem)")
        }
        // Check the sender's permission again: the chat's members or its current speaker may have changed while the
        // processor had the message.
        refresh(tx)
        try checkMaySend(draft, message.destination.id, body.span.bytes, tx)
        return try store(draft, body.span.bytes, &tx)
    }

    /// The `data` of the processor's first reply. Nodes accept replies only from reviewers and operators (`ChatReview`).
    private static func reply(to message: Pending, _ tx: borrowing Transaction) -> JSONValue? {
        let (topic, agent) = (Array(message.replyTopic.utf8), message.processor.agent?.canonical)
        for position in tx.events.index.candidates(.bus, address: topic.span.bytes).reversed() {
            let reply = tx.events.read(at: position, for: .node) { json -> JSONValue? in
                guard let view = EventView(json), json.extracting(view.address).isEqual(to: topic),
                    UUID(json.extracting(view.correlation)) == message.event
                else { return nil }
                if let agent, !json.extracting(view.agent).isEqual(to: agent) { return nil }
                return (try? JSONValue(json))?["data"] ?? .null
            }
            if let reply { return reply }
        }
        return nil
    }

    private static func silence(of processor: ChatProcessor) -> NodeError {
        .unavailable(
            "no processor on \(processor.topic.shown) replied within \(processor.timeoutMs) ms, and this chat requires "
                + "one; start the processor, and send the message again")
    }

    private static func changed(_ message: Pending, by reply: JSONValue?) throws(NodeError) -> [UInt8] {
        guard let reply else {
            guard message.processor.otherwise == .store else { throw silence(of: message.processor) }
            return message.body
        }
        if let reason = reply["refuse"], reason != .null, reason != .bool(false) {
            throw .forbidden("the message was refused on \(message.processor.topic.shown): \(reason.plain)")
        }
        guard reply != .null, case .object(let fields)? = try? JSONValue(message.body) else { return message.body }
        guard case .object(let changes) = reply["message"] ?? reply else {
            throw .unavailable(
                "the processor on \(message.processor.topic.shown) sent an invalid reply: expected an object with the "
                    + "fields to change, or {} to accept the message")
        }
        let kept = changes.filter { !fixed.contains($0.key) }
        let replaced = Set(kept.map { Name($0.key) })
        return JSONValue.object(fields.filter { !replaced.contains(Name($0.key)) } + kept).encoded()
    }
}
