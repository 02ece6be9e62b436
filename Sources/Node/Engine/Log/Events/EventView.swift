import CRDT
import JSON

/// The parsed metadata of a stored event of any kind. Ranges point into its JSON, and are empty for fields that the
/// event's kind does not have.
package struct EventView: Equatable {
    package let id: UUID
    package let kind: EventKind
    /// The type's canonical JSON text.
    @Narrow package var typeText: Range<Int>
    /// The canonical JSON text of the scope, the topic, the receiver of a direct message, or the chat id.
    @Narrow package var address: Range<Int>
    /// The canonical JSON text of the trace id, which a SEMP event has and a bus event may have.
    @Narrow package var trace: Range<Int>
    /// The canonical JSON text of the agent id, a bus event's source, or a message's sender.
    @Narrow package var agent: Range<Int>
    /// The canonical JSON text of the correlation id, if a bus event or message has one.
    @Narrow package var correlation: Range<Int>
    /// The canonical JSON text of a chat message's recipient, if it has one.
    @Narrow package var receiver: Range<Int>
    /// Whether a chat message is visible only to its sender and recipient.
    package let isPrivate: Bool
    /// See `ImportedEvent`.
    package let isImported: Bool
    /// The fields that the client supplied, which are compared to detect conflicting duplicates.
    @Narrow package var content: Range<Int>
    /// The JSON array of the signal patterns that a SEMP event updates.
    @Narrow package var signals: Range<Int>
    /// The operation that the event applies to each signal in `signals`.
    package let operation: SignalOperation
    /// The reading with which the event counts in its scope's ranking; 0 if it does not count.
    let rankingClock: UInt64

    /// The offset of `content`, after `{"id":"…"`.
    package static let contentStart = 44

    /// A range with 32-bit bounds, which halves the bytes copied with every event.
    @propertyWrapper package struct Narrow: Equatable, Sendable {
        private let start: UInt32
        private let end: UInt32

        package init(wrappedValue range: Range<Int>) {
            (start, end) = (UInt32(truncatingIfNeeded: range.lowerBound), UInt32(truncatingIfNeeded: range.upperBound))
        }

        package var wrappedValue: Range<Int> {
            get { Range(uncheckedBounds: (Int(start), Int(end))) }
            set { self = Narrow(wrappedValue: newValue) }
        }
    }

    /// Creates a view from known values, so that a newly rendered event need not be parsed.
    package init(
        id: UUID, kind: EventKind, typeText: Range<Int> = 0..<0, address: Range<Int> = 0..<0,
        trace: Range<Int> = 0..<0, agent: Range<Int> = 0..<0, correlation: Range<Int> = 0..<0,
        receiver: Range<Int> = 0..<0, isPrivate: Bool = false, isImported: Bool = false, content: Range<Int> = 0..<0,
        signals: Range<Int> = 0..<0,
        operation: SignalOperation = .touch, rankingClock: UInt64 = 0
    ) {
        self.id = id
        self.kind = kind
        self.typeText = typeText
        self.address = address
        self.trace = trace
        self.agent = agent
        self.correlation = correlation
        self.receiver = receiver
        self.isPrivate = isPrivate
        self.isImported = isImported
        self.content = content
        self.signals = signals
        self.operation = operation
        self.rankingClock = rankingClock
    }

    /// Parses a stored event. Returns nil for a malformed one, which only a faulty peer can write.
    package init?(_ json: RawSpan) {
        switch EventKind(of: json) {
        case .semp: self.init(semp: json)
        case .bus: self.init(bus: json)
        case .message: self.init(message: json)
        case .chat: self.init(chat: json)
        }
    }

    private init?(semp json: RawSpan) {
        guard let fields = try? SEMPFields(json), let idValue = fields[.id], let typeValue = fields[.type],
            let scopeValue = fields[.scope], let traceValue = fields[.traceID], let agentValue = fields[.agentID],
            let signalsValue = fields[.signals], idValue.kind == .string, typeValue.kind == .string,
            scopeValue.kind == .string, traceValue.kind == .string, agentValue.kind == .string,
            signalsValue.kind == .array, let id = UUID(json.extracting(idValue.inner)),
            let type = SEMPType(typeValue, json), fields.timestampKey >= idValue.range.upperBound
        else { return nil }
        self.init(
            id: id, kind: .semp, typeText: typeValue.inner, address: scopeValue.inner,
            trace: traceValue.inner, agent: agentValue.inner, isImported: ImportedEvent.isMark(fields[.origin], json),
            content: idValue.range.upperBound..<fields.timestampKey, signals: signalsValue.range,
            operation: signalsValue.inner.isEmpty
                ? .touch
                : fields.payload.operation(
                    of: type, json, own: fields[.alpha].flatMap { JSONText.double(json, $0.range) }),
            rankingClock: fields.rankingClock(json))
    }

    private init?(bus json: RawSpan) {
        guard let fields = try? BusFields(json, isStored: true), let idValue = fields[.id], let topic = fields[.topic],
            let type = fields[.type], let source = fields[.source], idValue.kind == .string, topic.kind == .string,
            type.kind == .string, source.kind == .string, let id = UUID(json.extracting(idValue.inner)),
            fields.timestampKey >= idValue.range.upperBound
        else { return nil }
        let correlation = fields[.correlationID]
        self.init(
            id: id, kind: .bus, typeText: type.inner, address: topic.inner,
            trace: fields.traceIndex(json).map { fields.extras[$0].value.inner } ?? 0..<0, agent: source.inner,
            correlation: correlation?.kind == .string ? correlation?.inner ?? 0..<0 : 0..<0,
            isImported: ImportedEvent.isMark(fields[.origin], json),
            content: idValue.range.upperBound..<fields.timestampKey)
    }

    private init?(message json: RawSpan) {
        guard let fields = try? MessageFields(json), let id = fields.id(json),
            let sender = fields.name(.sender), let receiver = fields.name(.receiver),
            let type = fields.name(.messageType)
        else { return nil }
        self.init(
            id: id, kind: .message, typeText: type, address: receiver, agent: sender,
            correlation: fields.name(.correlationID) ?? 0..<0, isImported: ImportedEvent.isMark(fields[.origin], json),
            content: fields.content)
    }

    private init?(chat json: RawSpan) {
        guard let fields = try? MessageFields(json), let id = fields.id(json), let chat = fields.name(.chatID),
            let from = fields.name(.from), let type = fields.name(.messageType), let isPrivate = fields[.isPrivate],
            isPrivate.kind == .true_ || isPrivate.kind == .false_
        else { return nil }
        self.init(
            id: id, kind: .chat, typeText: type, address: chat, agent: from, receiver: fields.name(.to) ?? 0..<0,
            isPrivate: isPrivate.kind == .true_, isImported: ImportedEvent.isMark(fields[.origin], json),
            content: fields.content)
    }

    /// Whether `signals` is longer than the empty array, `[]`.
    var updatesSignals: Bool { signals.count > 2 }

    /// The outcome that the event adds to its scope's ranking, for each of its patterns.
    var outcome: TrialOutcome? {
        guard rankingClock > 0 else { return nil }
        return switch operation {
        case .reward: .success
        case .penalty: .failure
        case .touch, .tune: nil
        }
    }

    /// Calls `body` with the canonical text of each pattern, in order.
    @inline(__always) func eachPattern(_ json: RawSpan, _ body: (RawSpan) -> Void) {
        guard updatesSignals else { return }
        var scanner = JSONScanner(signals)
        try? scanner.enterArray(json)
        while (try? scanner.nextElement(json)) == true, let value = try? scanner.value(json) {
            if value.kind == .string { body(json.extracting(value.inner)) }
        }
    }
}

/// The fields of direct messages and chat messages that the engine reads.
private enum MessageField: Int, FieldName {
    case id, sender, receiver, chatID, from, to, messageType, isPrivate, correlationID, timestamp, origin

    static let subject: StaticString = "a message"
    static let keepsExtras = false

    @inline(__always) var word: StaticString {
        switch self {
        case .id: "id"
        case .sender: "sender"
        case .receiver: "receiver"
        case .chatID: "chat_id"
        case .from: "from"
        case .to: "to"
        case .messageType: "message_type"
        case .isPrivate: "is_private"
        case .correlationID: "correlation_id"
        case .timestamp: "timestamp"
        case .origin: "origin"
        }
    }
}

private typealias MessageFields = NamedFields<MessageField>

extension MessageFields {
    /// The maximum length of a name as canonical JSON text, where escaping can turn one byte into six.
    private static let maximumNameBytes = 6 * JSONText.maximumNameBytes

    fileprivate func id(_ json: RawSpan) -> UUID? {
        guard let value = self[.id], value.kind == .string, timestampKey >= value.range.upperBound else { return nil }
        return UUID(json.extracting(value.inner))
    }

    /// The range of a name's canonical text; nil if the name is missing or invalid.
    fileprivate func name(_ field: MessageField) -> Range<Int>? {
        guard let value = self[field], value.kind == .string, (1...Self.maximumNameBytes).contains(value.inner.count)
        else { return nil }
        return value.inner
    }

    fileprivate var content: Range<Int> { (self[.id]?.range.upperBound ?? 0)..<timestampKey }
}
