import CRDT
import Engine
import JSON

/// A direct message as a client sent it: validated, not yet accepted.
struct MessageDraft: EventDraft {
    static let kind = EventKind.message
    static let broadcastName: StaticString = "broadcast"
    static let defaultPriority: UInt8 = 5
    static let maximumPriority: UInt8 = 10

    let fields: MessageFields
    let id: UUID?
    let type: JSONScanner.Value
    let sender: JSONScanner.Value
    let receiver: JSONScanner.Value
    let content: JSONScanner.Value
    let run: JSONScanner.Value?
    let correlation: JSONScanner.Value?
    let metadata: JSONScanner.Value?
    let priority: UInt8

    init(_ fields: MessageFields, _ bytes: RawSpan) throws(NodeError) {
        self.fields = fields
        id = try JSONText.id(fields[.id], bytes)
        sender = try JSONText.nonEmpty(fields[.sender], "sender")
        guard !JSONText.matches(sender, Self.broadcastName, bytes) else {
            throw .invalid(
                field: "sender", "\"broadcast\" is reserved for sending to all agents, and cannot be a sender")
        }
        receiver = try JSONText.nonEmpty(fields[.receiver], "receiver")
        type = try JSONText.nonEmpty(fields[.messageType], "message_type")
        guard JSONText.text(type, bytes).utf8.count <= MessageType.maximumBytes else {
            throw .invalid(field: "message_type", "expected a name of at most \(MessageType.maximumBytes) bytes")
        }
        guard let content = fields[.content] else {
            throw .invalid(field: "content", "required, any JSON value")
        }
        self.content = content
        run = try fields.optionalText(.runID)
        correlation = try fields.optionalText(.correlationID)
        metadata = fields[.metadata].flatMap { $0.kind == .null ? nil : $0 }
        if let metadata, metadata.kind != .object {
            throw .invalid(field: "metadata", "expected an object, found \(metadata.kind.phrase)")
        }
        priority = try Self.priority(fields[.priority], bytes)
    }

    /// Accepts a whole number from 0 to 10 in any JSON notation.
    static func priority(_ value: JSONScanner.Value?, _ bytes: RawSpan) throws(NodeError) -> UInt8 {
        guard let value, value.kind != .null else { return defaultPriority }
        let number = value.kind == .number ? JSONText.double(bytes, value.range) : nil
        guard let number, number >= 0, number <= Double(maximumPriority), number == number.rounded(.down) else {
            throw .invalid(field: "priority", "expected a whole number from 0 to \(maximumPriority), 10 comes first")
        }
        return UInt8(number)
    }

    func withNames<Result, Failure: Error>(
        _ bytes: RawSpan, _ body: (RawSpan, RawSpan) throws(Failure) -> Result
    ) throws(Failure) -> Result {
        try JSONText.withCanonical(receiver, sender, bytes, body)
    }

    /// Writes the accepted message into an empty buffer, and returns the same view that parsing it would give. The
    /// client's fields come first and are contiguous, so that two copies of a message can be compared byte by byte.
    func render(_ bytes: RawSpan, id: UUID, accepted: Acceptance, into out: inout [UInt8]) -> EventView {
        out.append(constant: "{\"id\":\"")
        id.write(into: &out)
        let contentStart = out.count + 1
        out.append(UInt8(ascii: "\""))
        let senderRange = out.append(member: "sender", text: sender, bytes)
        let receiverRange = out.append(member: "receiver", text: receiver, bytes)
        let typeRange = out.append(member: "message_type", text: type, bytes)
        out.append(member: "content", content, bytes)
        if let run { out.append(member: "run_id", text: run, bytes) }
        let correlationRange = correlation.map { out.append(member: "correlation_id", text: $0, bytes) } ?? 0..<0
        out.append(key: "metadata")
        if let metadata { JSONText.compact(metadata, bytes, into: &out) } else { out.append(constant: "{}") }
        out.append(key: "priority")
        out.append(json: Int(priority))
        let contentEnd = out.count + 1
        accepted.finish(.message, into: &out)
        return EventView(
            id: id, kind: .message, typeText: typeRange, address: receiverRange, agent: senderRange,
            correlation: correlationRange, content: contentStart..<contentEnd)
    }
}
