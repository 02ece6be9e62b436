import CRDT

/// The framing of events and other messages for a client. On an event stream, a frame is a Server-Sent Event (HTML standard, section
/// 9.2.6) whose data has no line break.
package enum EventFrame {
    /// The prefix of the event's JSON on `/ws`.
    package static var opening: StaticString { "{\"type\":\"event\",\"data\":" }

    /// Begins a frame; the event's JSON follows.
    package static func open(_ form: Sessions.Form, _ cursor: @autoclosure () -> [UInt8], into out: inout [UInt8]) {
        switch form {
        case .webSocket: out.append(constant: opening)
        // Adapter streams use the same framing. They receive events only through queue groups.
        case .eventStream, .adapterStream:
            out.append(constant: "id: ")
            out += cursor()
            out.append(constant: "\nevent: message\ndata: ")
        }
    }

    /// Ends a frame after the event's JSON. `start` is the offset at which it was opened.
    package static func close(
        _ form: Sessions.Form, from start: Int, cursor: @autoclosure () -> [UInt8]?, into out: inout [UInt8]
    ) {
        switch form {
        case .webSocket:
            if let cursor = cursor() { append(cursorField: cursor, into: &out) }
            out.append(UInt8(ascii: "}"))
        case .eventStream, .adapterStream:
            escapeSeparators(from: start, into: &out)
            out.append(constant: "\n\n")
        }
    }

    /// Appends the whole frame of an event for `/ws`.
    @inline(__always) static func append(event json: RawSpan, cursor: [UInt8]?, into out: inout [UInt8]) -> Range<Int> {
        let start = out.count
        out.append(atMost: json.byteCount + (cursor?.count ?? 0) + 48) { out in
            out.append(constant: opening)
            out.append(copying: json)
            if let cursor {
                out.append(constant: ",\"cursor\":\"")
                out.append(copying: cursor.span.bytes)
                out.append(UInt8(ascii: "\""))
            }
            out.append(UInt8(ascii: "}"))
        }
        return start..<out.count
    }

    /// Appends the whole frame of an event for an event stream.
    static func append(streamed json: RawSpan, cursor: [UInt8], into out: inout [UInt8]) -> Range<Int> {
        let start = out.count
        open(.eventStream, cursor, into: &out)
        out.append(copying: json)
        close(.eventStream, from: start, cursor: cursor, into: &out)
        return start..<out.count
    }

    /// Appends a message other than an event, `{"type": type, "ref": ref, …}`. `fields` appends further fields, each with
    /// a leading comma. On an event stream, the event name is `name`, or `type` by default.
    static func append(
        message type: StaticString, _ form: Sessions.Form, ref: [UInt8]?, name: StaticString?, into out: inout [UInt8],
        _ fields: (inout [UInt8]) -> Void
    ) -> Range<Int> {
        let start = out.count
        if form != .webSocket {
            out.append(constant: "event: ")
            out.append(constant: name ?? type)
            out.append(constant: "\ndata: ")
        }
        out.append(constant: "{\"type\":\"")
        out.append(constant: type)
        out.append(UInt8(ascii: "\""))
        if let ref {
            out.append(constant: ",\"ref\":")
            out += ref
        }
        fields(&out)
        out.append(UInt8(ascii: "}"))
        if form != .webSocket {
            escapeSeparators(from: start, into: &out)
            out.append(constant: "\n\n")
        }
        return start..<out.count
    }

    /// Appends the field `cursor` of a message, with a leading comma.
    static func append(cursorField cursor: [UInt8], into out: inout [UInt8]) {
        out.append(constant: ",\"cursor\":\"")
        out += cursor
        out.append(UInt8(ascii: "\""))
    }

    /// Replaces U+0085, U+2028 and U+2029 with JSON escapes, from `start` to the end. Some parsers treat them as line
    /// breaks, although this format does not.
    package static func escapeSeparators(from start: Int, into out: inout [UInt8]) {
        // Most texts contain neither lead byte, 0xc2 or 0xe2. They differ in one bit, so one test of eight bytes finds both.
        let hasLeadByte = out.withUnsafeBytes { bytes in
            var (at, hits) = (start, UInt64(0))
            while at + 8 <= bytes.count {
                let word =
                    (bytes.loadUnaligned(fromByteOffset: at, as: UInt64.self) | 0x2020_2020_2020_2020)
                    ^ 0xe2e2_e2e2_e2e2_e2e2
                hits |= (word &- 0x0101_0101_0101_0101) & ~word
                at += 8
            }
            return hits & 0x8080_8080_8080_8080 != 0 || bytes[at...].contains { $0 | 0x20 == 0xe2 }
        }
        guard hasLeadByte else { return }
        let text = Array(out[start...]) + [0, 0]
        out.removeLast(out.count - start)
        var at = 0
        while at < text.count - 2 {
            switch (text[at], text[at + 1], text[at + 2]) {
            case (0xc2, 0x85, _):
                out.append(constant: "\\u0085")
                at += 2
            case (0xe2, 0x80, 0xa8), (0xe2, 0x80, 0xa9):
                out.append(constant: text[at + 2] == 0xa8 ? "\\u2028" : "\\u2029")
                at += 3
            case (let byte, _, _):
                out.append(byte)
                at += 1
            }
        }
    }

    /// Appends a heartbeat with a cursor. On an event stream it updates the last event id without calling a handler.
    package static func append(cursor: [UInt8], _ form: Sessions.Form, into out: inout [UInt8]) -> Range<Int> {
        let start = out.count
        switch form {
        case .webSocket:
            out.append(constant: "{\"type\":\"cursor\",\"cursor\":\"")
            out += cursor
            out.append(constant: "\"}")
        case .eventStream, .adapterStream:
            out.append(constant: ": heartbeat\nid: ")
            out += cursor
            out.append(constant: "\n\n")
        }
        return start..<out.count
    }
}
