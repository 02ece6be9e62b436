import CRDT
import Engine
import JSON

/// Stores an opaque payload in a bus event, so that JSON clients can read it and adapters can restore its exact bytes.
///
/// The fields are those of the JSON format of CloudEvents (1.0.2, section 3.1.1), plus one for `Whitespace`:
///
/// | payload | fields |
/// |---|---|
/// | JSON | `data`, and `data_whitespace` unless it is compact |
/// | other UTF-8 | `data` as a string, and `"datacontenttype": "text/plain"` |
/// | anything else, or if the above would be much longer than Base64 | `data_base64` |
package enum EventPayload {
    /// The most readable form that a payload may take.
    package enum Form: Comparable { case binary, text, json }

    /// Appends the fields for a payload to an event's JSON, each after a comma.
    package static func append(_ payload: RawSpan, as form: Form = .json, to out: inout [UInt8]) {
        guard payload.byteCount > 0 else { return }
        let maximumBytes = max(payload.byteCount * 4 / 3, 16 << 10)
        var scanner = JSONScanner(payload, embeddedAt: 1)
        if form == .json, let value = try? scanner.document(payload) {
            let layout = scanner.skipped == 0 ? nil : Whitespace.layout(of: payload.array)
            // The white space is counted twice, because its escape sequences are up to twice as long.
            if payload.byteCount + (layout?.utf8.count ?? 0) + scanner.skipped <= maximumBytes {
                out.append(constant: ",\"data\":")
                out.append(copying: payload.extracting(value.range))
                guard let layout else { return }
                out.append(constant: ",\"data_whitespace\":")
                return out.append(json: layout)
            }
        }
        let bytes = payload.array
        var json: [UInt8] = []
        if form >= .text, let text = String(validating: bytes, as: UTF8.self), CombiningMarks.areFew(in: text) {
            json.append(json: text)
        }
        if !json.isEmpty, json.count <= maximumBytes {
            out.append(constant: ",\"datacontenttype\":\"text/plain\",\"data\":")
            out += json
        } else {
            out.append(constant: ",\"data_base64\":")
            out.append(json: Base64URL.padded(bytes))
        }
    }

    /// Appends the payload of an event to `out`, and returns its form; nil if the event has none.
    @discardableResult package static func restore(_ fields: BusFields, _ json: RawSpan, into out: inout [UInt8])
        -> Form?
    {
        func text(_ name: StaticString) -> String? {
            fields.extras.first { $0.value.kind == .string && JSONText.matches($0.key, name, json) }.map {
                JSONText.text($0.value, json)
            }
        }
        guard let data = fields[.data] else {
            guard let bytes = text("data_base64").flatMap({ try? Base64URL.decode(any: $0) }) else { return nil }
            out += bytes
            return .binary
        }
        if data.kind == .string, text("datacontenttype")?.hasPrefix("text/") == true {
            out += JSONText.text(data, json).utf8
            return .text
        }
        if let layout = text("data_whitespace") {
            out += Whitespace.restore(layout, in: json.extracting(data.range).array)
        } else {
            out.append(copying: json.extracting(data.range))
        }
        return .json
    }
}
