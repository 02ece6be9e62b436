import CRDT
import Engine
import JSON
import ServiceKit

/// Converts between events and NATS messages.
///
/// A published message becomes an event that HTTP clients can read, with its headers in `headers` and its payload as an
/// `EventPayload`. The field `nats` marks such an event. It holds the header block if `headers` does not reproduce it, so
/// subscribers get the published bytes.
///
/// Any other event gets headers that describe it ("NATS Protocol Binding for CloudEvents" 1.0.2, section 3.1).
///
/// A value is the buffer for one message at a time.
struct EventMessage {
    private(set) var bytes: [UInt8] = []
    private(set) var parts = SubjectMessage(subject: 0..<0, reply: 0..<0, headers: 0..<0, payload: 0..<0)
    /// The subjects of all kinds except bus events start with `$HYPHA.`, which no wildcard matches.
    private(set) var kind = EventKind.bus

    private static let scopes: StaticString = "$HYPHA.scope."
    private static let mail: StaticString = "$HYPHA.mail."
    private static let specVersion = Array("1.0".utf8)
    /// NATS clients get an event's headers until their names, one for each value, add up to this many bytes.
    private static let maximumHeaderBytes = 512 << 10
    /// A larger header block is stored only in Base64, so that the largest message still fits into a log entry.
    private static let maximumReadableHeaderBytes = 2 << 10

    /// Replaces this message by that of a stored event. Returns false if NATS clients do not receive the event.
    mutating func read(event json: RawSpan) -> Bool {
        bytes.removeAll(keepingCapacity: true)
        kind = EventKind(of: json)
        switch kind {
        case .bus: return read(busEvent: json)
        case .semp: bytes.append(constant: Self.scopes)
        case .message: bytes.append(constant: Self.mail)
        case .chat: return false
        }
        guard let view = EventView(json), let subject = endSubject(with: json.extracting(view.address)) else {
            return false
        }
        appendHeaders(describing: view, Fields(), json)
        finish(subject) { $0.append(copying: json) }
        return true
    }

    /// Replaces this message by the current reading of a signal, as the API shows it.
    mutating func read(signal: (scope: [UInt8], json: [UInt8])) -> Bool {
        bytes.removeAll(keepingCapacity: true)
        kind = .semp
        bytes.append(constant: "$HYPHA.signal.")
        let scope = signal.scope
        guard let subject = endSubject(with: scope.span.bytes) else { return false }
        finish(subject) { $0 += signal.json }
        return true
    }

    private mutating func read(busEvent json: RawSpan) -> Bool {
        var fields = Fields()
        guard let view = try? fields.scan(json), let subject = endSubject(with: json.extracting(view.address)) else {
            return false
        }
        // A client chooses the topic of its event, and must not reach these subjects with it.
        if bytes.starts(with: Subjects.nodePrefix) || bytes.starts(with: Subjects.inbox) { return false }
        if !appendOriginalHeaders(of: view, fields, json) { appendHeaders(describing: view, fields, json) }
        finish(subject) { EventPayload.restore(fields.payload, json, into: &$0) }
        parts.restriction = view.isChatReview(json) ? .chatReview : view.isDeadLetter(json) ? .deadLetter : nil
        if view.readersOnMixedTopic(json) != nil { parts.restriction = .namedReaders }
        return true
    }

    /// Appends an address and returns the range of the subject; nil if it has white space, which would end it.
    private mutating func endSubject(with address: RawSpan) -> Range<Int>? {
        append(canonical: address)
        return bytes.contains { $0 <= 0x20 } ? nil : 0..<bytes.count
    }

    private mutating func append(canonical text: RawSpan) {
        if text.withUnsafeBytes({ $0.contains(UInt8(ascii: "\\")) }) {
            bytes += (JSONText.text(canonical: text) ?? "").utf8.lazy.map { max($0, 0x20) }
        } else {
            bytes.append(copying: text)
        }
    }

    private mutating func finish(_ subject: Range<Int>, _ payload: (inout [UInt8]) -> Void) {
        let end = bytes.count
        payload(&bytes)
        parts = SubjectMessage(
            subject: subject, reply: 0..<0, headers: subject.upperBound..<end, payload: end..<bytes.count)
    }

    /// The fields of a bus event that affect its message, besides those of its `EventView`. Any client can set them, so
    /// they are not trusted.
    private struct Fields {
        var payload = EventPayload.Fields()
        /// The ranges of these objects.
        var nats: Range<Int>?, headers: Range<Int>?, cloudEvent: Range<Int>?
        var timestamp = 0..<0

        /// Scans a stored bus event up to its `timestamp`, which follows the client's fields. Returns the parts of its
        /// view that a message needs.
        mutating func scan(_ json: RawSpan) throws(JSONError) -> EventView? {
            var scanner = JSONScanner(json, isStored: true)
            try scanner.enterObject(json)
            // `BusDraft.render` writes these first, in this order.
            guard let idText = try scanner.expect("id", json), let id = UUID(json.extracting(idText)),
                let topic = try scanner.expect("topic", json),
                let type = try scanner.expect("type", json), let source = try scanner.expect("source", json)
            else { return nil }
            let correlation = try scanner.expect("correlation_id", json) ?? 0..<0
            while timestamp.isEmpty, let key = try scanner.nextKey(json) {
                let value = try scanner.value(json)
                payload.note(key, value, json)
                if value.kind == .string, JSONText.matches(key, "timestamp", json) { timestamp = value.inner }
                guard value.kind == .object else { continue }
                if JSONText.matches(key, "nats", json) { nats = value.range }
                if JSONText.matches(key, "headers", json) { headers = value.range }
                if JSONText.matches(key, "cloudevent", json) { cloudEvent = value.range }
            }
            return EventView(
                id: id, kind: .bus, typeText: type, address: topic, agent: source, correlation: correlation)
        }
    }

    // MARK: - Headers

    /// Parses an object; nil if it is missing or empty.
    private static func object(at range: Range<Int>?, _ json: RawSpan) -> JSONValue? {
        guard let range, range.count > 2 else { return nil }
        return try? JSONValue(json.extracting(range))
    }

    /// Appends the header block of a message that a NATS client published. Returns false for other events, and for
    /// those that would claim a source other than the one that was authorized.
    private mutating func appendOriginalHeaders(of view: EventView, _ fields: Fields, _ json: RawSpan) -> Bool {
        guard fields.nats != nil else { return false }
        var block = Self.object(at: fields.nats, json)?["headers_base64"]?.string.flatMap {
            try? Base64URL.decode(any: $0)
        }
        if block == nil, let headers = Self.object(at: fields.headers, json).map(Self.headers(of:)),
            !headers.fields.isEmpty
        {
            block = headers.encoded()
        }
        guard let block else { return true }
        let source = JSONText.text(canonical: json.extracting(view.agent)) ?? ""
        guard MessageHeaders(block: block).values("ce-source").allSatisfy({ $0.isSame(as: source) }) else {
            return false
        }
        bytes += block
        return true
    }

    /// Appends the attributes of an event, then those that it had as a CloudEvent, which take precedence, and then its
    /// other `headers`.
    private mutating func appendHeaders(describing view: EventView, _ fields: Fields, _ json: RawSpan) {
        var given = MessageHeaders()
        if case .object(let attributes)? = Self.object(at: fields.cloudEvent, json)?.removing("source", "type") {
            given.fields = attributes.prefix(256).map { (name: "ce-" + $0.key, value: $0.value.plain) }.filter {
                $0.name.lowercased() != "ce-source"
            }
        }
        var others = Self.object(at: fields.headers, json).map(Self.headers(of:)) ?? MessageHeaders()
        func append(_ name: StaticString, _ value: RawSpan) {
            guard !value.isEmpty, !given.fields.contains(where: { $0.name == name.description }) else { return }
            if !others.fields.isEmpty { others.fields.removeAll { $0.name.lowercased() == name.description } }
            bytes.append(constant: "\r\n")
            bytes.append(constant: name)
            bytes.append(constant: ": ")
            self.append(canonical: value)
        }
        bytes.append(constant: "NATS/1.0")
        let (version, id) = (Self.specVersion, Array(view.id.text.utf8))
        append("ce-specversion", version.span.bytes)
        append("ce-id", id.span.bytes)
        append("ce-type", json.extracting(view.typeText))
        append("ce-source", json.extracting(view.agent))
        append("ce-correlationid", json.extracting(view.correlation))
        append("ce-time", json.extracting(fields.timestamp))
        if !others.fields.isEmpty {
            let taken = Set(given.fields.map(\.name))
            given.fields += others.fields.filter { !taken.contains($0.name.lowercased()) }
        }
        given.finishBlock(&bytes)
    }

    /// Reads the field `headers`: an object whose values are strings or arrays of strings.
    private static func headers(of object: JSONValue) -> MessageHeaders {
        guard case .object(let members) = object else { return MessageHeaders() }
        // A name is repeated for each of its values, so the headers could be far larger than the event.
        var (headers, nameBytes) = (MessageHeaders(), 0)
        for (name, values) in members {
            for value in values.elements ?? [values] {
                nameBytes += name.utf8.count + 4
                if nameBytes <= maximumHeaderBytes { headers.fields.append((name, value.plain)) }
            }
        }
        return headers
    }

    // MARK: - From a client

    /// Writes the bus event that a message becomes. The headers `ce-type` and `ce-source` set its type and source.
    static func write(_ message: SubjectMessage, _ bytes: RawSpan, source: String, to event: inout BusEventText)
        throws(NodeError)
    {
        let subject = bytes.extracting(message.subject)
        guard subject.byteCount <= Name.maximumBytes, AddressPattern.isAddress(subject), EventPayload.isUTF8(subject)
        else { throw Subjects.invalidPublishSubject }
        var headers = PublishedHeaders()
        if !message.headers.isEmpty { try headers.read(bytes.extracting(message.headers).array) }

        event.restart()
        event.add(.topic, text: subject)
        event.add(.type, text: headers.type ?? "message")
        event.add(.source, text: headers.source ?? source)
        if let readable = headers.readable { event.add(extra: "headers") { readable.write(into: &$0) } }
        EventPayload.append(bytes.extracting(message.payload), to: &event)
        event.add(extra: "nats") { out in
            guard let exact = headers.base64 else { return out.append(constant: "{}") }
            JSONValue.object([("headers_base64", .string(exact))]).write(into: &out)
        }
        event.finish()
    }

    /// The parts of an event that come from the headers of a client's message.
    private struct PublishedHeaders {
        var type: String?, source: String?
        var readable: JSONValue?
        /// The block, if `readable` does not reproduce it.
        var base64: String?

        mutating func read(_ block: [UInt8]) throws(NodeError) {
            let parsed = MessageHeaders(block: block)
            let sources = parsed.values("ce-source")
            guard sources.allSatisfy({ $0.isSame(as: sources[0]) }) else {
                throw .invalid("the header ce-source has different values; send one")
            }
            source = sources.first
            type = parsed.values("ce-type").first { (1...Name.maximumBytes).contains($0.utf8.count) }
            if block.count <= EventMessage.maximumReadableHeaderBytes, !parsed.fields.isEmpty {
                readable = EventMessage.object(of: parsed)
            }
            if readable.map({ EventMessage.headers(of: $0).encoded() }) != block { base64 = Base64URL.padded(block) }
        }
    }

    private static func object(of headers: MessageHeaders) -> JSONValue {
        var (names, values) = ([Name](), [Name: [String]]())
        for (name, value) in headers.fields {
            if values[Name(name)] == nil { names.append(Name(name)) }
            values[Name(name), default: []].append(value)
        }
        return .object(
            names.map { name in
                let texts = values[name] ?? []
                return (name.text, texts.count == 1 ? .string(texts[0]) : .texts(texts))
            })
    }
}

extension JSONScanner {
    /// The text of the next field, if it has this key. Transparent, because the compiler has to see the key as a constant.
    @_transparent fileprivate mutating func expect(_ key: StaticString, _ json: RawSpan) throws(JSONError) -> Range<
        Int
    >? {
        guard skip(key: key, json) != nil else { return nil }
        return try value(json).inner
    }
}
