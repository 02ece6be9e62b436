import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Who may change or enrich the messages of a chat before they are stored: whoever answers the events on a topic.
struct ChatProcessor: Equatable, Sendable {
    /// What becomes of a message if nobody answers in time.
    enum Policy: String, ChatWord { case store, refuse }

    private static let times = 10...60_000
    private static let defaultMs = 5_000

    let topic: String
    let timeoutMs: Int
    let otherwise: Policy

    /// Reads the field of a document; nil for what no node writes.
    init?(_ value: JSONValue) {
        guard let topic = value["topic"]?.string, let ms = value["timeout_ms"]?.whole, Self.times.contains(Int(ms))
        else { return nil }
        (self.topic, timeoutMs) = (topic, Int(ms))
        otherwise = value["otherwise"]?.string.flatMap { Policy(rawValue: $0) } ?? .store
    }

    /// Reads `processor` of a request's body; nil if that names none.
    init?(_ body: RequestBody, _ tx: borrowing Transaction) throws(NodeError) {
        guard let members = try body.object("processor") else { return nil }
        let body = try RequestBody(members: members)
        topic = try body.requiredText("topic")
        timeoutMs = try body.number("timeout_ms", Self.times) ?? Self.defaultMs
        otherwise = try Chats.choice(body, "otherwise") ?? .store
        if let other = body.others(["topic", "timeout_ms", "otherwise"]).first {
            throw .invalid("processor.\(other.key.shown): expected topic, timeout_ms or otherwise")
        }
        // The node will publish there in the name of whoever writes.
        try tx.posting.checkMayPublish(on: topic)
    }

    var json: JSONValue {
        .object([
            ("topic", .string(topic)), ("timeout_ms", .number(timeoutMs)), ("otherwise", .string(otherwise.rawValue)),
        ])
    }
}

/// Messages that were passed to the processors of their chats, by the event that did so.
struct MessagesInProcess: Sendable {
    static let maximum = 4_096
    /// All of them can become due in one turn.
    static let maximumBytes = 32 << 20

    struct Message: Sendable {
        let call: Call
        let chat: String
        let body: [UInt8]
        let processor: ChatProcessor
        let due: Instant
        var answer: JSONValue?
    }

    private var messages: [UUID: Message] = [:]
    private var events: [RequestID: UUID] = [:]
    private var hasAnswers = false
    private(set) var byteCount = 0
    /// No message is due before this time.
    private(set) var wake: Instant?
    /// Messages for which no answer came in time.
    private(set) var silent = 0

    var isEmpty: Bool { messages.isEmpty }
    var count: Int { messages.count }

    static func topic(of event: UUID) -> String { "reply.\(event.text)" }

    mutating func add(_ event: UUID, _ message: Message) {
        (messages[event], events[message.call.id]) = (message, event)
        byteCount += message.body.count
        wake = .earliest(wake, message.due)
    }

    mutating func remove(_ request: RequestID) { if let event = events[request] { remove(event: event) } }

    private mutating func remove(event: UUID) {
        guard let message = messages.removeValue(forKey: event) else { return }
        if events[message.call.id] == event { events[message.call.id] = nil }
        byteCount -= message.body.count
        if messages.isEmpty { wake = nil }
    }

    /// Notes an event that may be an answer.
    mutating func note(_ event: AppliedEvent, _ tx: borrowing Transaction) {
        guard !event.view.correlation.isEmpty, tx.events.holds(event.position) else { return }
        tx.events.read(at: event.position, for: .node) { json in
            guard let id = UUID(json.extracting(event.view.correlation)), id != event.view.id, messages[id] != nil,
                json.extracting(event.view.address).isEqual(to: Array(Self.topic(of: id).utf8))
            else { return }
            messages[id]?.answer = (try? JSONValue(json))?["data"] ?? .null
            hasAnswers = true
        }
    }

    /// Takes out the messages that were answered, and those whose time is up.
    mutating func takeReady(_ now: Instant) -> [Message] {
        guard hasAnswers || wake.map({ $0 <= now }) ?? false else { return [] }
        hasAnswers = false
        let ready = messages.filter { $0.value.answer != nil || $0.value.due <= now }.sorted {
            $0.key.text < $1.key.text
        }
        for (event, message) in ready {
            remove(event: event)
            if message.answer == nil { silent += 1 }
        }
        wake = messages.values.map(\.due).min()
        return ready.map(\.value)
    }

    mutating func takeAll() -> [Message] {
        defer { (messages, events, byteCount, wake) = ([:], [:], 0, nil) }
        return messages.sorted { $0.key.text < $1.key.text }.map(\.value)
    }
}

extension Chats {
    /// What a processor may not change.
    private static let fixed = ["id", "chat_id", "from", "to", "is_private", "token"]

    /// Publishes a message for its chat's processor, and lets the client wait.
    mutating func process(
        _ call: Call, _ chat: String, _ sender: String, _ bytes: RawSpan, _ processor: ChatProcessor,
        _ tx: inout Transaction
    ) throws(NodeError) {
        guard processing.count < MessagesInProcess.maximum, processing.byteCount < MessagesInProcess.maximumBytes else {
            throw NodeError(
                status: 503, message: "\(processing.count) messages are being processed here; ask another node")
        }
        let event = tx.newID()
        try tx.publish(
            topic: processor.topic, "ChatMessage", source: sender, correlation: event.text,
            replies: MessagesInProcess.topic(of: event), id: event,
            [("chatId", .string(chat)), ("from", .string(sender)), ("message", (try? JSONValue(bytes)) ?? .null)])
        processing.add(
            event,
            MessagesInProcess.Message(
                call: call, chat: chat, body: bytes.withUnsafeBytes { Array($0) }, processor: processor,
                due: tx.now.advanced(milliseconds: UInt64(processor.timeoutMs))))
    }

    /// Stores what processors have made of messages.
    mutating func storeProcessed(_ tx: inout Transaction) {
        for message in processing.takeReady(tx.now) {
            let before = tx.caller
            tx.caller = message.tx.caller
            defer { tx.caller = before }
            do throws(NodeError) {
                let body = try Self.changed(message)
                let draft = try ChatDraft(body.span.bytes, chat: message.chat, by: message.tx.caller)
                // Much may have happened meanwhile.
                try checkMaySend(draft, message.chat, body.span.bytes, tx)
                try store(draft, message.call, body.span.bytes, &tx)
                tx.complete(message.call.id, isWritten: true)
            } catch {
                tx.refuseDeferred(message.call.id, error)
            }
        }
    }

    private static func changed(_ message: MessagesInProcess.Message) throws(NodeError) -> [UInt8] {
        let topic = message.processor.topic.shown
        guard let answer = message.answer else {
            guard message.processor.otherwise == .store else {
                throw NodeError(
                    status: 503,
                    message:
                        "nobody on \(topic) has looked at the message within \(message.processor.timeoutMs) ms, and this chat "
                        + "stores none without; send it again later")
            }
            return message.body
        }
        if let why = answer["refuse"]?.string { throw .forbidden("the message was refused on \(topic): \(why)") }
        guard case .object(let members)? = try? JSONValue(message.body),
            case .object(let changes) = answer["message"] ?? answer
        else {
            return message.body
        }
        let kept = changes.filter { !fixed.contains($0.key) && !["eventType", "timestamp"].contains($0.key) }
        let replaced = Set(kept.map { $0.key })
        return JSONValue.object(members.filter { !replaced.contains($0.key) } + kept).encoded()
    }
}
