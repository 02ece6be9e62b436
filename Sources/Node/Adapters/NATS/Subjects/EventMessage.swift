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
struct EventMessage {
    private(set) var bytes: [UInt8] = []
    private(set) var parts = SubjectMessage(subject: 0..<0, reply: 0..<0, headers: 0..<0, payload: 0..<0)
    /// The subjects of all kinds except bus events start with `$HYPHA.`, which no wildcard matches.
    let kind: EventKind

    private static let scopes: StaticString = "$HYPHA.scope."
    private static let mail: StaticString = "$HYPHA.mail."
    /// NATS clients get an event's headers until their names, one for each value, add up to this many bytes.
    private static let maximumHeaderBytes = 512 << 10
    /// A larger header block is stored only in Base64, so that the largest message still fits into a log entry.
    private static let maximumReadableHeaderBytes = 2 << 10

    /// Nil for an event that NATS clients do not receive.
    init?(_ json: RawSpan) {
        guard let view = EventView(json) else { return nil }
        kind = view.kind
        switch view.kind {
        case .bus: break
        case .semp: bytes.append(constant: Self.scopes)
        case .message: bytes.append(constant: Self.mail)
        case .chat: return nil
        }
        bytes += (JSONText.text(canonical: json.extracting(view.address)) ?? "").utf8
        let subject = 0..<bytes.count
        // A client chooses the topic of its event, and must not reach these subjects with it.
        if view.kind == .bus, bytes.starts(with: "$HYPHA.".utf8) || bytes.starts(with: "_INBOX.".utf8) { return nil }
        // White space would end the subject.
        guard !bytes.contains(where: { $0 <= 0x20 }) else { return nil }
        guard view.kind == .bus, let fields = try? BusFields(json, isStored: true) else {
            bytes += Self.description(of: view, json).encoded()
            finish(subject) { $0.append(copying: json) }
            return
        }
        let extras = Extras(fields, json)
        bytes += extras.originalHeaders(of: view, json) ?? extras.headers(describing: view, fields, json).encoded()
        finish(subject) { EventPayload.restore(fields, json, into: &$0) }
        parts.restriction = view.isChatReview(json) ? .chatReview : view.isDeadLetter(json) ? .deadLetter : nil
    }

    /// The current reading of a signal, as the API shows it.
    init?(_ signal: (scope: [UInt8], json: [UInt8])) {
        let scope = signal.scope
        kind = .semp
        bytes.append(constant: "$HYPHA.signal.")
        bytes += Array((JSONText.text(canonical: scope.span.bytes) ?? "").utf8)
        let subject = 0..<bytes.count
        guard !bytes.contains(where: { $0 <= 0x20 }) else { return nil }
        finish(subject) { $0 += signal.json }
    }

    private mutating func finish(_ subject: Range<Int>, _ payload: (inout [UInt8]) -> Void) {
        let end = bytes.count
        payload(&bytes)
        parts = SubjectMessage(
            subject: subject, reply: 0..<0, headers: subject.upperBound..<end, payload: end..<bytes.count)
    }

    private static func description(of view: EventView, _ json: RawSpan) -> MessageHeaders {
        var headers = MessageHeaders([("ce-specversion", "1.0"), ("ce-id", view.id.text)])
        for (name, range) in [
            ("ce-type", view.typeText), ("ce-source", view.agent), ("ce-correlationid", view.correlation),
        ] where !range.isEmpty {
            headers.fields.append((name, JSONText.text(canonical: json.extracting(range)) ?? ""))
        }
        return headers
    }

    /// The fields of a bus event that affect its message. Any client can set them, so they are not trusted.
    private struct Extras {
        var nats: JSONValue?, cloudEvent: JSONValue?
        var headers = MessageHeaders()

        init(_ fields: BusFields, _ json: RawSpan) {
            for (key, value) in fields.extras {
                if value.kind == .object, JSONText.matches(key, "nats", json) {
                    nats = value.range.count == 2 ? .object([]) : try? JSONValue(json.extracting(value.range))
                } else if value.kind == .object, JSONText.matches(key, "headers", json) {
                    headers = EventMessage.headers(of: (try? JSONValue(json.extracting(value.range))) ?? .null)
                } else if value.kind == .object, JSONText.matches(key, "cloudevent", json) {
                    cloudEvent = try? JSONValue(json.extracting(value.range))
                }
            }
        }

        /// The header block of a message that a NATS client published. Nil for other events, and for those that would
        /// claim a source other than the one that was authorized.
        func originalHeaders(of view: EventView, _ json: RawSpan) -> [UInt8]? {
            guard let nats else { return nil }
            let exact = nats["headers_base64"]?.string.flatMap { try? Base64URL.decode(any: $0) }
            guard exact != nil || !headers.fields.isEmpty else { return [] }
            let (block, source) = (
                exact ?? headers.encoded(), JSONText.text(canonical: json.extracting(view.agent)) ?? ""
            )
            return MessageHeaders(block: block).values("ce-source").allSatisfy { $0.isSame(as: source) } ? block : nil
        }

        func headers(describing view: EventView, _ fields: BusFields, _ json: RawSpan) -> MessageHeaders {
            var all = EventMessage.description(of: view, json)
            if let time = fields[.timestamp] { all.fields.append(("ce-time", JSONText.text(time, json))) }
            if case .object(let attributes)? = cloudEvent?.removing("source", "type") {
                let sent = attributes.prefix(256).map { (name: "ce-" + $0.key, value: $0.value.plain) }.filter {
                    $0.name.lowercased() != "ce-source"
                }
                all.fields = all.fields.filter { own in !sent.contains { $0.name == own.name } } + sent
            }
            let taken = Set(all.fields.map(\.name))
            all.fields += headers.fields.filter { !taken.contains($0.name.lowercased()) }
            return all
        }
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

    /// The bus event that a message becomes, as JSON. The headers `ce-type` and `ce-source` set its type and source.
    static func event(of message: SubjectMessage, _ bytes: RawSpan, source: String) throws(NodeError) -> [UInt8] {
        guard message.subject.count <= Name.maximumBytes, AddressPattern.isAddress(bytes.extracting(message.subject)),
            let topic = bytes.extracting(message.subject).withUnsafeBytes({ String(validating: $0, as: UTF8.self) })
        else { throw Subjects.invalidPublishSubject }
        var (type, source) = ("message", source)
        var (readable, nats) = (nil as JSONValue?, [(key: String, value: JSONValue)]())
        if !message.headers.isEmpty {
            let block = bytes.extracting(message.headers).array
            let parsed = MessageHeaders(block: block)
            let sources = parsed.values("ce-source")
            guard sources.allSatisfy({ $0.isSame(as: sources[0]) }) else {
                throw .invalid("the header ce-source has different values; send one")
            }
            source = sources.first ?? source
            type = parsed.values("ce-type").first { (1...Name.maximumBytes).contains($0.utf8.count) } ?? type
            if block.count <= maximumReadableHeaderBytes, !parsed.fields.isEmpty { readable = object(of: parsed) }
            if readable.map({ headers(of: $0).encoded() }) != block {
                nats.append(("headers_base64", .string(Base64URL.padded(block))))
            }
        }
        var out: [UInt8] = []
        out.reserveCapacity(128 + message.subject.count + message.payload.count)
        out.append(constant: "{\"topic\":")
        out.append(json: topic)
        out.append(constant: ",\"type\":")
        out.append(json: type)
        out.append(constant: ",\"source\":")
        out.append(json: source)
        if let readable {
            out.append(constant: ",\"headers\":")
            readable.write(into: &out)
        }
        EventPayload.append(bytes.extracting(message.payload), to: &out)
        out.append(constant: ",\"nats\":")
        JSONValue.object(nats).write(into: &out)
        out.append(UInt8(ascii: "}"))
        return out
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
