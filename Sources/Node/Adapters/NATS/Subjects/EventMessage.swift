import CRDT
import Engine
import JSON

/// An event as clients of NATS get it, and a message of theirs as an event.
///
/// What an event says of itself stands in headers, as CloudEvents does it over NATS ("NATS Protocol Binding for CloudEvents" 1.0.2,
/// section 3.1). A payload that is no JSON becomes a text with `datacontenttype`, or `data_base64`, as in the JSON format of CloudEvents
/// (1.0.2, section 3.1.1).
struct EventMessage {
    private(set) var bytes: [UInt8] = []
    private(set) var parts = SubjectMessage(subject: 0..<0, reply: 0..<0, headers: 0..<0, payload: 0..<0)
    /// The subjects of those that are no bus events begin with `$HYPHA.`, which no wildcard covers.
    let kind: EventKind

    private static let scopes: StaticString = "$HYPHA.scope."
    private static let mail: StaticString = "$HYPHA.mail."
    /// NATS clients get an event's headers until their names, one for each value, add up to this many bytes.
    private static let maximumHeaderBytes = 512 << 10

    /// Nil for an event that is for no client of NATS.
    init?(_ json: RawSpan) {
        guard let view = EventView(json) else { return nil }
        kind = view.kind
        switch view.kind {
        case .bus: break
        case .semp: bytes.append(constant: Self.scopes)
        case .message: bytes.append(constant: Self.mail)
        case .chat: return nil
        }
        bytes += Array((JSONText.text(canonical: json.extracting(view.address)) ?? "").utf8)
        let subject = 0..<bytes.count
        // A client chooses the topic of its event, and must not reach these subjects with it.
        if view.kind == .bus, bytes.starts(with: "$HYPHA.".utf8) || bytes.starts(with: "_INBOX.".utf8) { return nil }
        // Blanks would end the subject.
        guard !bytes.contains(where: { $0 <= 0x20 }) else { return nil }
        bytes.append(constant: "NATS/1.0\r\nce-specversion: 1.0")
        func header(_ name: String, _ value: String) {
            // Names are tokens (RFC 9110, section 5.6.2); nothing else must look like another header.
            guard !value.isEmpty, name.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && $0 != 0x3a }) else { return }
            bytes += "\r\n\(name): ".utf8
            bytes += value.utf8.map { $0 < 0x20 ? 0x20 : $0 }
        }
        header("ce-id", view.id.text)
        header("ce-type", JSONText.text(canonical: json.extracting(view.typeText)) ?? "")
        header("ce-source", JSONText.text(canonical: json.extracting(view.agent)) ?? "")
        header("ce-correlationid", JSONText.text(canonical: json.extracting(view.correlation)) ?? "")
        guard view.kind == .bus, let fields = try? BusFields(json, isStored: true) else {
            finish(subject) { $0.append(copying: json) }
            return
        }
        if let time = fields[.timestamp] { header("ce-time", JSONText.text(time, json)) }
        var (isText, encoded) = (false, nil as JSONScanner.Value?)
        for (key, value) in fields.extras {
            if value.kind == .string {
                if JSONText.matches(key, "data_base64", json) { encoded = value }
                if JSONText.matches(key, "datacontenttype", json) {
                    isText = JSONText.text(value, json).hasPrefix("text/")
                }
            }
            guard JSONText.matches(key, "headers", json) else { continue }
            guard case .object(let members)? = try? JSONValue(json.extracting(value.range)) else { continue }
            // A name is repeated for each of its values, so the headers could be far larger than the event.
            var headerBytes = 0
            for (name, value) in members {
                for one in value.elements ?? [value] {
                    headerBytes += name.utf8.count + 4
                    if headerBytes <= Self.maximumHeaderBytes { header(name, one.plain) }
                }
            }
        }
        finish(subject) { out in
            if let encoded {
                out += (try? Base64URL.decode(any: JSONText.text(encoded, json))) ?? []
            } else if let data = fields[.data] {
                if isText, data.kind == .string {
                    out += JSONText.text(data, json).utf8
                } else {
                    out.append(copying: json.extracting(data.range))
                }
            }
        }
        parts.isDeadLetter = view.isDeadLetter(json)
    }

    /// What a signal is worth now, as the API shows it.
    init?(_ signal: (scope: [UInt8], json: [UInt8])) {
        let scope = signal.scope
        kind = .semp
        bytes.append(constant: "$HYPHA.signal.")
        bytes += Array((JSONText.text(canonical: scope.span.bytes) ?? "").utf8)
        let subject = 0..<bytes.count
        guard !bytes.contains(where: { $0 <= 0x20 }) else { return nil }
        bytes.append(constant: "NATS/1.0")
        finish(subject) { $0 += signal.json }
    }

    private mutating func finish(_ subject: Range<Int>, _ payload: (inout [UInt8]) -> Void) {
        bytes += "\r\n\r\n".utf8
        let end = bytes.count
        payload(&bytes)
        parts = SubjectMessage(
            subject: subject, reply: 0..<0, headers: subject.upperBound..<end, payload: end..<bytes.count)
    }

    // MARK: - From a client

    /// The bus event that a message becomes, as JSON.
    static func event(of message: SubjectMessage, _ bytes: RawSpan, source: String) -> [UInt8] {
        func text(_ range: Range<Int>) -> String { bytes.extracting(range).string }
        var (type, source, id) = ("message", source, nil as String?)
        var names: [String] = []
        var values: [String: [String]] = [:]
        for line in text(message.headers).split(separator: "\r\n").dropFirst() {
            guard let colon = line.firstIndex(of: ":") else { continue }
            let (name, value) = (String(line[..<colon]), String(line[line.index(after: colon)...].drop { $0 == " " }))
            switch name.lowercased() {
            case "ce-type" where !value.isEmpty: type = value
            case "ce-source" where !value.isEmpty: source = value
            case "ce-id" where UUID(value) != nil, "nats-msg-id" where UUID(value) != nil: id = value
            case "ce-specversion", "ce-time": break
            default:
                if values[name] == nil { names.append(name) }
                values[name, default: []].append(value)
            }
        }
        var out: [UInt8] = []
        out.append(constant: "{\"topic\":")
        out.append(json: text(message.subject))
        out.append(constant: ",\"type\":")
        out.append(json: type)
        out.append(constant: ",\"source\":")
        out.append(json: source)
        if let id {
            out.append(constant: ",\"id\":")
            out.append(json: id)
        }
        if !names.isEmpty {
            let others = names.map { name -> (key: String, value: JSONValue) in
                let texts = values[name] ?? []
                return (name, texts.count == 1 ? .string(texts[0]) : .texts(texts))
            }
            out.append(constant: ",\"headers\":")
            out += JSONValue.object(others).encoded()
        }
        append(bytes.extracting(message.payload), to: &out)
        out.append(UInt8(ascii: "}"))
        return out
    }

    private static func append(_ payload: RawSpan, to out: inout [UInt8]) {
        guard payload.byteCount > 0 else { return }
        var scanner = JSONScanner(payload)
        if let value = try? scanner.value(payload), (try? scanner.finish(payload)) != nil {
            out.append(constant: ",\"data\":")
            return out.append(copying: payload.extracting(value.range))
        }
        let bytes = payload.array
        var json: [UInt8] = []
        if let text = String(validating: bytes, as: UTF8.self), CombiningMarks.areFew(in: text) {
            json.append(json: text)
        }
        // Escapes can make a text six times as long, and Base64 adds a third.
        if !json.isEmpty, json.count <= max(bytes.count * 4 / 3, 64 << 10) {
            out.append(constant: ",\"datacontenttype\":\"text/plain\",\"data\":")
            out += json
        } else {
            out.append(constant: ",\"data_base64\":")
            out.append(json: Base64URL.padded(bytes))
        }
    }
}
