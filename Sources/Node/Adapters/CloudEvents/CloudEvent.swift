import CRDT
import Engine
import JSON
import ServiceKit

/// An event of CloudEvents 1.0.2, and its conversions from and to the modes of the HTTP binding and to bus events.
///
/// In a bus event, `type` and `source` are the fields of the same name, the data is an `EventPayload`, and all other
/// attributes are in the object `cloudevent`.
struct CloudEvent {
    static let structuredType = "application/cloudevents+json", batchType = "application/cloudevents-batch+json"

    private(set) var attributes: JSONValue = [:]
    private(set) var data: [UInt8] = []
    /// The form of the data in structured mode; nil if there is no data.
    private var form: EventPayload.Form?

    /// The form that a media type implies (JSON format, section 3.1.1). Without one, data is JSON.
    private static func form(of type: JSONValue?) -> EventPayload.Form {
        let name = type?.plain.lowercased().prefix { $0 != ";" && $0 != " " } ?? "application/json"
        return name.hasSuffix("/json") || name.hasSuffix("+json")
            ? .json : name.hasPrefix("text/") || name.hasSuffix("xml") ? .text : .binary
    }

    // MARK: - Reading

    /// Reads binary mode (HTTP binding, section 3.1). The names of the headers are in lower case.
    init(headers: [String: String], body: [UInt8]) throws(NodeError) {
        guard headers["ce-datacontenttype"] == nil else {
            throw .invalid(field: "ce-datacontenttype", "send Content-Type instead")
        }
        let sent = headers.sorted { $0.key < $1.key }.compactMap { name, value in
            name.dropping(prefix: "ce-").map { (key: $0, value: JSONValue.string(Self.decoded(value))) }
        }
        attributes = JSONValue.object(sent).overwritten(
            by: .members(["datacontenttype": headers["content-type"].map { .string($0) }]))
        (data, form) = (body, body.isEmpty ? nil : Self.form(of: attributes["datacontenttype"]))
        try validate()
    }

    /// Undoes the quoting and percent-encoding of section 3.1.3.2. Older SDKs encode nothing, so a stray `%` is kept.
    private static func decoded(_ value: String) -> String {
        var text = value
        if value.count > 1, value.hasPrefix("\""), let quoted = (try? JSONValue(Array(value.utf8)))?.string {
            text = quoted
        }
        return String(percentEncoded: text.utf8[...]) ?? text
    }

    /// Reads structured mode (JSON format, section 3).
    init(structured json: JSONValue) throws(NodeError) {
        guard case .object(let fields) = json else { throw .expected("an event as a JSON object", found: json) }
        attributes = .object(fields.filter { $0.key != "data" && $0.key != "data_base64" && $0.value != .null })
        if let encoded = json["data_base64"], encoded != .null {
            guard json["data"] ?? .null == .null else { throw .invalid(field: "data_base64", "excludes data") }
            guard let bytes = encoded.string.flatMap({ try? Base64URL.decode(any: $0) }) else {
                throw .invalid(field: "data_base64", "expected Base64")
            }
            (data, form) = (bytes, .binary)
        } else if let text = json["data"]?.string, !text.isEmpty, Self.form(of: attributes["datacontenttype"]) != .json
        {
            (data, form) = (Array(text.utf8), .text)
        } else if let value = json["data"] {
            (data, form) = (value.encoded(), .json)
        }
        try validate()
    }

    /// Checks the rules for attributes (CloudEvents 1.0.2, "Context Attributes").
    private func validate() throws(NodeError) {
        for name in ["specversion", "id", "source", "type"] where attributes[name]?.string?.isEmpty ?? true {
            throw .invalid(field: name, "required, a string; in binary mode, the header ce-\(name)")
        }
        guard attributes["specversion"] == "1.0" else { throw .invalid(field: "specversion", "only 1.0 is supported") }
        for name in ["subject", "time", "datacontenttype", "dataschema"]
        where attributes[name].map({ $0.string == nil }) == true {
            throw .invalid(field: name, "expected a string")
        }
        // The parser starts at 1970, so it gets a leap year in place of the given one.
        if let time = attributes["time"]?.string,
            UInt(time.prefix(4)) == nil || ISOTime.milliseconds("2000" + time.dropFirst(4)) == nil
        {
            throw .invalid(field: "time", "expected a time such as 2026-01-31T12:00:00Z (RFC 3339)")
        }
        guard case .object(let fields) = attributes, fields.count <= 100 else {
            throw .invalid("an event may have at most 100 attributes")
        }
        for (name, value) in fields {
            guard Self.isName(name) else {
                throw .invalid(field: name.shown, "the name of an attribute has only lower-case letters and digits")
            }
            guard Self.isScalar(value) else {
                throw .invalid(field: name, "an attribute is a string, a number or a boolean")
            }
        }
    }

    private static func isName(_ name: String) -> Bool {
        !name.isEmpty && name != "data"
            && name.utf8.allSatisfy { (0x61...0x7a).contains($0) || (0x30...0x39).contains($0) }
    }

    private static func isScalar(_ value: JSONValue) -> Bool {
        switch value {
        case .string, .number, .bool: true
        case .null, .array, .object: false
        }
    }

    /// Reads a stored bus event; nil for other kinds. One that did not arrive as a CloudEvent gets the attributes that
    /// describe it.
    init?(stored json: RawSpan) {
        guard EventView(json)?.kind == .bus, let fields = try? BusFields(json, isStored: true) else { return nil }
        func text(_ field: BusField) -> JSONValue? { fields[field].map { .string(JSONText.text($0, json)) } }
        form = EventPayload.restore(EventPayload.Fields(fields, json), json, into: &data)
        func extra(_ name: StaticString) -> JSONValue? {
            fields.extras.first { JSONText.matches($0.key, name, json) }.flatMap {
                try? JSONValue(json.extracting($0.value.range))
            }
        }
        let sent = extra("cloudevent")
        let type: JSONValue? = form.map {
            $0 == .json ? "application/json" : $0 == .text ? "text/plain" : "application/octet-stream"
        }
        var others = JSONValue.members([
            "time": text(.timestamp), "subject": text(.topic), "correlationid": text(.correlationID),
            "datacontenttype": type,
        ])
        // A publisher in another protocol can send attributes as headers.
        if case .object(let headers)? = extra("headers") {
            let given = headers.compactMap { header -> (key: String, value: JSONValue)? in
                let name = header.key.lowercased()
                guard let key = name == "content-type" ? "datacontenttype" : name.dropping(prefix: "ce-") else {
                    return nil
                }
                return Self.isName(key) && Self.isScalar(header.value) ? (key, header.value) : nil
            }
            var seen: Set<String> = []
            others = others.overwritten(by: .object(given.prefix(100).filter { seen.insert($0.key).inserted }))
        }
        // Any client can write these fields, so they must not override the authorized source.
        if case .object(let given)? = sent {
            others = .object(given.filter { Self.isName($0.key) && Self.isScalar($0.value) })
        }
        attributes = JSONValue.members(["id": text(.id)]).overwritten(by: others)
            .overwritten(by: .members(["specversion": "1.0", "source": text(.source), "type": text(.type)]))
    }

    // MARK: - Writing

    /// The bus event. Its id is derived from `source` and `id`, so a sender can retry at any node.
    func busEvent(on topic: String) -> [UInt8] {
        let identity = JSONValue.array([.string(topic), attributes["source"] ?? "", attributes["id"] ?? ""]).encoded()
        let id = UUID(computed: XXH64.hash(identity.span.bytes), XXH64.hash(identity.span.bytes, seed: 1))
        var out = JSONValue.members([
            "topic": .string(topic), "id": .string(id.text), "type": attributes["type"], "source": attributes["source"],
            "correlation_id": attributes["correlationid"].map { .string($0.plain) },
            "cloudevent": attributes.removing("specversion", "source", "type"),
        ]).encoded()
        out.removeLast()
        var event = BusEventText(continuing: out)
        EventPayload.append(data.span.bytes, as: form ?? .binary, to: &event)
        out = event.bytes
        return out + [UInt8(ascii: "}")]
    }

    /// Whether a receiver would read this event from binary mode. It would not if the headers are too large for common servers,
    /// or if the data's media type is that of structured mode, which would let the data pose as the event.
    var fitsBinaryMode: Bool {
        let type = attributes["datacontenttype"]?.plain.lowercased() ?? ""
        return !type.contains("application/cloudevents") && type.utf8.allSatisfy { $0 >= 0x20 && $0 < 0x7f }
            && attributes.encoded().count <= 8_000
            && headers.reduce(0) { $0 + $1.name.utf8.count + $1.value.utf8.count + 4 } <= 8_000
    }

    /// The headers of binary mode. Spaces within a value are not encoded, because older SDKs decode nothing.
    var headers: [(name: String, value: String)] {
        guard case .object(let fields) = attributes else { return [] }
        let all = fields.map { name, value -> (name: String, value: String) in
            guard name != "datacontenttype" else { return ("Content-Type", value.plain) }
            let bytes = Array(value.plain.utf8)
            let encoded = bytes.enumerated().map { index, byte in
                let isPlain =
                    byte == 0x20
                    ? index > 0 && index < bytes.count - 1 : byte > 0x20 && byte < 0x7f && byte != 0x22 && byte != 0x25
                return isPlain ? String(UnicodeScalar(byte)) : "%" + [byte].hex.uppercased()
            }
            return ("ce-" + name, encoded.joined())
        }
        return all
            + (form == .json && attributes["datacontenttype"] == nil ? [("Content-Type", "application/json")] : [])
    }

    /// The event in structured mode.
    var structured: [UInt8] {
        var out = Array(attributes.encoded().dropLast())
        // Data that is declared as JSON but stored as text was not valid JSON, or was too long for its white space.
        let isDeclaredJSON = Self.form(of: attributes["datacontenttype"]) == .json
        switch form == .text && isDeclaredJSON ? .binary : form {
        case .json: out += ",\"data\":".utf8 + data
        case .text: out += ",\"data\":".utf8 + JSONValue.string(String(decoding: data, as: UTF8.self)).encoded()
        case .binary: out += ",\"data_base64\":\"\(Base64URL.padded(data))\"".utf8
        case nil: break
        }
        return out + [UInt8(ascii: "}")]
    }
}
