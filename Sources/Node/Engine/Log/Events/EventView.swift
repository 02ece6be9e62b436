import CRDT
import JSON

/// What this node needs to know of an event in the form in which it is stored, of whichever kind. Ranges point into
/// that JSON; they are empty for what an event of its kind does not have.
package struct EventView: Equatable {
    package let id: UUID
    package let kind: EventKind
    /// What kind of SEMP event it is; nil for an event of another kind.
    package let type: SEMPType?
    /// The type's canonical text.
    @Narrow package var typeText: Range<Int>
    /// The canonical text of its scope or topic; of a direct message, of its receiver, of a message in a chat of its chat.
    @Narrow package var address: Range<Int>
    /// The trace id's canonical text, of a SEMP event.
    @Narrow package var trace: Range<Int>
    /// The agent id's canonical text: of a bus event its source, of messages their sender.
    @Narrow package var agent: Range<Int>
    /// The correlation id's canonical text, of a bus event or message that has one.
    @Narrow package var correlation: Range<Int>
    /// To whom a message in a chat is addressed, as canonical text, if to somebody in particular.
    @Narrow package var receiver: Range<Int>
    /// Of a message in a chat, whether nobody but its sender and its receiver may see it.
    package let isPrivate: Bool
    /// What the client said: two copies of one event are equal there.
    @Narrow package var content: Range<Int>
    /// The array of patterns, of a SEMP event.
    @Narrow package var signals: Range<Int>
    /// What it does to each of them, if there are any.
    package let operation: SignalOperation

    /// Where `content` begins: behind `{"id":"…"`.
    static let contentStart = 44

    /// A range in 32 bits each, which halves what is copied with every event.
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

    /// What rendering an event knows without reading it again.
    package init(
        id: UUID, kind: EventKind, type: SEMPType? = nil, typeText: Range<Int> = 0..<0, address: Range<Int> = 0..<0,
        trace: Range<Int> = 0..<0, agent: Range<Int> = 0..<0, correlation: Range<Int> = 0..<0,
        receiver: Range<Int> = 0..<0, isPrivate: Bool = false, content: Range<Int> = 0..<0, signals: Range<Int> = 0..<0,
        operation: SignalOperation = .touch
    ) {
        self.id = id
        self.kind = kind
        self.type = type
        self.typeText = typeText
        self.address = address
        self.trace = trace
        self.agent = agent
        self.correlation = correlation
        self.receiver = receiver
        self.isPrivate = isPrivate
        self.content = content
        self.signals = signals
        self.operation = operation
    }

    /// Reads an event that a node wrote. Nil for what no node writes: a peer's mistake.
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
            let type = SEMPType(typeValue, json),
            fields.timestampKey >= idValue.range.upperBound
        else { return nil }
        self.init(
            id: id, kind: .semp, type: type, typeText: typeValue.inner, address: scopeValue.inner,
            trace: traceValue.inner, agent: agentValue.inner,
            content: idValue.range.upperBound..<fields.timestampKey, signals: signalsValue.range,
            operation: signalsValue.inner.isEmpty
                ? .touch
                : fields.payload.operation(
                    of: type, json, own: fields[.alpha].flatMap { JSONText.double(json, $0.range) }))
    }

    private init?(bus json: RawSpan) {
        guard let fields = try? BusFields(json, isStored: true), let idValue = fields[.id], let topic = fields[.topic],
            let type = fields[.type], let source = fields[.source], idValue.kind == .string, topic.kind == .string,
            type.kind == .string, source.kind == .string, let id = UUID(json.extracting(idValue.inner)),
            fields.timestampKey >= idValue.range.upperBound
        else { return nil }
        let correlation = fields[.correlationID]
        self.init(
            id: id, kind: .bus, typeText: type.inner, address: topic.inner, agent: source.inner,
            correlation: correlation?.kind == .string ? correlation?.inner ?? 0..<0 : 0..<0,
            content: idValue.range.upperBound..<fields.timestampKey)
    }

    private init?(message json: RawSpan) {
        guard let fields = try? MessageFields(json), let id = fields.id(json),
            let sender = fields.name(.sender), let receiver = fields.name(.receiver),
            let type = fields.name(.messageType)
        else { return nil }
        self.init(
            id: id, kind: .message, typeText: type, address: receiver, agent: sender,
            correlation: fields.name(.correlationID) ?? 0..<0, content: fields.content)
    }

    private init?(chat json: RawSpan) {
        guard let fields = try? MessageFields(json), let id = fields.id(json), let chat = fields.name(.chatID),
            let from = fields.name(.from), let type = fields.name(.messageType), let isPrivate = fields[.isPrivate],
            isPrivate.kind == .true_ || isPrivate.kind == .false_
        else { return nil }
        self.init(
            id: id, kind: .chat, typeText: type, address: chat, agent: from, receiver: fields.name(.to) ?? 0..<0,
            isPrivate: isPrivate.kind == .true_, content: fields.content)
    }

    /// Calls `body` with the canonical text of each pattern, in order.
    func eachPattern(_ json: RawSpan, _ body: (RawSpan) -> Void) {
        guard signals.count > 2 else { return }
        JSONScanner.eachString(in: signals, json) { body(json.extracting($0.inner)) }
    }
}

/// The members of direct messages and of messages in chats that the engine reads.
private enum MessageField: Int, FieldName {
    case id, sender, receiver, chatID, from, to, messageType, isPrivate, correlationID, timestamp

    static let subject: StaticString = "a message"
    static let keepsExtras = false

    static let words = allCases.map(\.word)

    var word: StaticString {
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
        }
    }
}

private typealias MessageFields = NamedFields<MessageField>

extension MessageFields {
    /// A name has at most so many bytes as canonical text, in which a byte may take six.
    private static let maximumNameBytes = 6 * JSONText.maximumNameBytes

    fileprivate func id(_ json: RawSpan) -> UUID? {
        guard let value = self[.id], value.kind == .string, timestampKey >= value.range.upperBound else { return nil }
        return UUID(json.extracting(value.inner))
    }

    /// Where the canonical text of a name lies; nil if there is none.
    fileprivate func name(_ field: MessageField) -> Range<Int>? {
        guard let value = self[field], value.kind == .string, (1...Self.maximumNameBytes).contains(value.inner.count)
        else { return nil }
        return value.inner
    }

    fileprivate var content: Range<Int> { (self[.id]?.range.upperBound ?? 0)..<timestampKey }
}
