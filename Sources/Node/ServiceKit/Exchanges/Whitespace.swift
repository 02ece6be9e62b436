import JSON

/// Records the insignificant white space of a JSON text, so that its compact form can be restored byte for byte.
///
/// A layout alternates between a decimal count of bytes to copy from the compact form, and literal white space. The
/// layout of `{"a": 1, "b": 2}` is `5 2 4 `. The bytes after the last white space are implied.
enum Whitespace {
    /// The layout of a valid JSON text.
    static func layout(of json: [UInt8]) -> String {
        var layout: [UInt8] = []
        var (run, isInString, isEscaped) = (0, false, false)
        for byte in json {
            if !isInString, byte <= 0x20 {
                if run > 0 { layout.append(json: run) }
                layout.append(byte)
                run = 0
                continue
            }
            run += 1
            if byte == UInt8(ascii: "\""), !isEscaped { isInString.toggle() }
            isEscaped = byte == UInt8(ascii: "\\") && !isEscaped
        }
        return String(decoding: layout, as: UTF8.self)
    }

    /// Inserts white space into compact JSON. A layout that would change its value is ignored, because any client can
    /// write one into an event, and the value may have been checked against a schema.
    static func restore(_ layout: String, in compact: [UInt8]) -> [UInt8] {
        var (json, rest, run) = ([UInt8](), compact[...], 0)
        json.reserveCapacity(compact.count + layout.utf8.count)
        for byte in layout.utf8 {
            if (48...57).contains(byte) {
                run = min(run * 10 + Int(byte - 48), compact.count)
                continue
            }
            guard byte <= 0x20 else { return compact }
            json += rest.prefix(run)
            json.append(byte)
            (rest, run) = (rest.dropFirst(run), 0)
        }
        json += rest
        var scanner = JSONScanner(json.span.bytes)
        return (try? scanner.document(json.span.bytes)) != nil && scanner.skipped == json.count - compact.count
            ? json : compact
    }
}
