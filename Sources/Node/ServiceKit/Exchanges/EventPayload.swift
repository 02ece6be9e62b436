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

    /// The fields of a stored event that hold its payload.
    package struct Fields {
        fileprivate var data: JSONScanner.Value?
        fileprivate var base64: JSONScanner.Value?, contentType: JSONScanner.Value?, whitespace: JSONScanner.Value?

        package init() {}

        package init(_ event: BusFields, _ json: RawSpan) {
            data = event[.data]
            for (key, value) in event.extras { note(key, value, json) }
        }

        /// Keeps a field of the event if it is one of these.
        @inline(__always) package mutating func note(
            _ key: JSONScanner.Value, _ value: JSONScanner.Value, _ json: RawSpan
        ) {
            if JSONText.matches(key, "data", json) { data = value }
            guard value.kind == .string else { return }
            if JSONText.matches(key, "data_base64", json) { base64 = value }
            if JSONText.matches(key, "datacontenttype", json) { contentType = value }
            if JSONText.matches(key, "data_whitespace", json) { whitespace = value }
        }
    }

    package static func isUTF8(_ bytes: RawSpan) -> Bool {
        bytes.withUnsafeBytes { (try? UTF8Span(validating: $0.assumingMemoryBound(to: UInt8.self).span)) != nil }
    }

    /// Adds the fields for a payload to an event.
    package static func append(_ payload: RawSpan, as form: Form = .json, to event: inout BusEventText) {
        guard payload.byteCount > 0 else { return }
        let maximumBytes = max(payload.byteCount * 4 / 3, 16 << 10)
        var scanner = JSONScanner(payload, embeddedAt: 1)
        if form == .json, let value = try? scanner.document(payload) {
            let layout = scanner.skipped == 0 ? nil : Whitespace.layout(of: payload.array)
            // The white space is counted twice, because its escape sequences are up to twice as long.
            if payload.byteCount + (layout?.utf8.count ?? 0) + scanner.skipped <= maximumBytes {
                event.add(.data, value, payload)
                if let layout { event.add(extra: "data_whitespace", text: layout) }
                return
            }
        }
        if form >= .text, isUTF8(payload), CombiningMarks.areFew(in: payload), fitsAsText(payload, into: maximumBytes) {
            event.add(extra: "datacontenttype", text: "text/plain")
            event.add(.data, text: payload)
        } else {
            event.add(extra: "data_base64", text: Base64URL.padded(payload.array))
        }
    }

    private static func fitsAsText(_ text: RawSpan, into maximumBytes: Int) -> Bool {
        // An escape has at most six bytes.
        if 6 * text.byteCount + 2 <= maximumBytes { return true }
        var escaped: [UInt8] = []
        JSONText.escape(text, into: &escaped)
        return escaped.count + 2 <= maximumBytes
    }

    /// Appends the payload of an event to `out`, and returns its form; nil if the event has none.
    @discardableResult package static func restore(_ fields: Fields, _ json: RawSpan, into out: inout [UInt8])
        -> Form?
    {
        func text(_ field: JSONScanner.Value?) -> String? {
            guard let field else { return nil }
            return JSONText.text(field, json)
        }
        guard let data = fields.data else {
            guard let bytes = text(fields.base64).flatMap({ try? Base64URL.decode(any: $0) }) else { return nil }
            out += bytes
            return .binary
        }
        if data.kind == .string, text(fields.contentType)?.hasPrefix("text/") == true {
            out += JSONText.text(data, json).utf8
            return .text
        }
        if let layout = text(fields.whitespace) {
            out += Whitespace.restore(layout, in: json.extracting(data.range).array)
        } else {
            out.append(copying: json.extracting(data.range))
        }
        return .json
    }
}
