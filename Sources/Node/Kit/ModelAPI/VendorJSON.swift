import JSON

/// Reads and edits the JSON body of a model call, which a vendor's program has written.
package enum VendorJSON {
    /// All fields by which some server limits the length, and those by which it multiplies it.
    package static let lengthFields = [
        "max_tokens", "max_completion_tokens", "max_output_tokens", "max_new_tokens", "n_predict", "num_predict",
    ]
    package static let choiceFields = ["n", "best_of", "n_cmpl"]
    /// The fields on which routes and reservations depend.
    static let guardedFields = Set(
        lengthFields + choiceFields + [
            "model", "stream", "stream_options", "background", "options", "messages", "input", "prompt", "tools",
            "previous_response_id", "conversation", "mcp_servers", "web_search_options",
        ])
    private static let maximumFields = 256

    /// Calls `read` with the body and, if that fails, with a copy in which U+FFFD replaces each lone surrogate. JavaScript
    /// writes those when it truncates a text, and many servers accept them. All offsets stay the same.
    package static func reading<Value>(_ body: RawSpan, _ read: (RawSpan) throws(NodeError) -> Value) throws(NodeError)
        -> Value
    {
        do { return try read(body) } catch {
            guard error.problem.contains("surrogate") else { throw error }
        }
        var (bytes, at) = (body.array, 0)
        /// 0xD800 or 0xDC00 for the escape of a high or a low surrogate.
        func surrogate(_ at: Int) -> Int? {
            guard at + 6 <= bytes.count, bytes[at] == 92, bytes[at + 1] == 117, bytes[at + 2] | 32 == 100 else {
                return nil
            }
            return switch bytes[at + 3] | 32 {
            case 56, 57, 97, 98: 0xd800
            case 99...102: 0xdc00
            default: nil
            }
        }
        while at < bytes.count {
            switch surrogate(at) {
            case nil: at += bytes[at] == 92 ? 2 : 1
            case 0xd800? where surrogate(at + 6) == 0xdc00: at += 12
            case _?:
                for (offset, digit) in "fffd".utf8.enumerated() { bytes[at + 2 + offset] = digit }
                at += 6
            }
        }
        let repaired = bytes
        return try read(repaired.span.bytes)
    }

    /// The top-level fields. Throws if the body is not an object, or repeats a field.
    package static func fields(of body: RawSpan) throws(NodeError) -> [(name: String, value: JSONScanner.Value)] {
        var fields: [(key: JSONScanner.Value, value: JSONScanner.Value)] = []
        do throws(JSONError) {
            var scanner = JSONScanner(body)
            guard try scanner.peek(body) == .object else { throw JSONError(offset: 0, reason: "expected an object") }
            try scanner.enterObject(body)
            while let key = try scanner.nextKey(body) {
                guard fields.count < maximumFields, key.range.count <= 256 else {
                    throw JSONError(offset: scanner.at, reason: "too many fields, or too long a field name")
                }
                fields.append((key, try scanner.value(body)))
            }
            try scanner.finish(body)
            try JSONText.checkDistinct(fields, body)
        } catch {
            throw .invalid(error, in: body)
        }
        return fields.map { (JSONText.text($0.key, body), $0.value) }
    }

    /// Sets top-level fields of a body that has at least one, and keeps all its other bytes.
    package static func setting(_ changes: [String: JSONValue], in body: [UInt8]) throws(NodeError) -> [UInt8] {
        var (result, changes, copied) = ([UInt8](), changes, 0)
        result.reserveCapacity(body.count + 512)
        for (name, value) in try reading(body.span.bytes, fields) {
            let change = changes.removeValue(forKey: name)
            result += body[copied..<(change == nil ? value.range.upperBound : value.range.lowerBound)]
            change?.write(into: &result)
            copied = value.range.upperBound
        }
        for (name, value) in changes.sorted(by: { $0.key < $1.key }) {
            result += ",\"\(name)\":".utf8 + value.encoded()
        }
        result += body[copied...]
        return result
    }
}
