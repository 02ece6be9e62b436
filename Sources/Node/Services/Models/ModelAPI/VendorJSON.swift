import JSON

/// Reads and edits the JSON body of a model call, which a vendor's program has written.
package enum VendorJSON {
    /// All fields by which some server limits the length, and those by which it multiplies it.
    package static let lengthFields = [
        "max_tokens", "max_completion_tokens", "max_output_tokens", "max_new_tokens", "n_predict", "num_predict",
    ]
    package static let choiceFields = ["n", "best_of", "n_cmpl"]
    /// The lists of further models that OpenRouter or LiteLLM would use.
    package static let fallbackFields = ["models", "fallbacks", "context_window_fallbacks", "content_policy_fallbacks"]
    /// The objects that have guarded fields of their own.
    package static let settingFields = ["extra_body", "options", "stream_options", "thinking"]
    /// The fields on which routes and reservations depend.
    private static let guardedFields = Set(
        [lengthFields, choiceFields, fallbackFields, settingFields].joined()
    ).union([
        "model", "stream", "background", "messages", "input", "prompt", "tools", "previous_response_id", "conversation",
        "web_search_options", "max_tool_calls", "context_window_fallback_dict", "store", "include_usage",
        "budget_tokens",
    ])
    private static let maximumFields = 256

    /// Go's decoder, which Ollama uses, matches field names without regard to case, also outside ASCII.
    package static func folded(_ name: String) -> String {
        name.utf8.contains { $0 >= 128 || (65...90).contains($0) } ? name.uppercased().lowercased() : name
    }

    /// Whether a field's name says that it chooses models, as in `model`, `draft_model` or `context_window_fallbacks`.
    package static func choosesModels(_ name: String) -> Bool {
        let name = folded(name)
        return name.contains("fallback")
            || ["model", "models", "model_id", "modelid", "model_name", "model_list"].contains(where: name.hasSuffix)
    }

    /// Throws if only some servers would take a name for that of a guarded field.
    package static func checkCase(of name: String, prefix: String = "") throws(NodeError) {
        guard case let lower = folded(name), lower != name, guardedFields.contains(lower) else { return }
        throw .invalid(field: prefix + name.shown, "this field's name must be in lower case")
    }

    /// Calls `read` with the body and, if that fails for text that servers accept, with a repaired copy. All offsets stay
    /// the same.
    package static func reading<Value>(_ body: RawSpan, _ read: (RawSpan) throws(NodeError) -> Value) throws(NodeError)
        -> Value
    {
        do { return try read(body) } catch {
            guard error.problem.contains("surrogate") || error.problem.contains("combining marks") else { throw error }
        }
        let repaired = repairing(body)
        return try read(repaired.span.bytes)
    }

    /// Replaces each lone surrogate, which JavaScript writes when it truncates a text, with U+FFFD, and each combining mark
    /// that makes its run too long with an invisible character.
    private static func repairing(_ body: RawSpan) -> [UInt8] {
        var (bytes, at, marks) = (body.array, 0, 0)
        while at < bytes.count {
            let (value, length) = scalar(at: at, in: bytes)
            marks = isMark(value) ? marks + 1 : 0
            if (0xd800...0xdfff).contains(value), length == 6 {
                bytes.replaceSubrange(at..<at + length, with: "\\ufffd".utf8)
            } else if marks > CombiningMarks.maximum, let separator = separators[length] {
                bytes.replaceSubrange(at..<at + length, with: separator.utf8)
                marks = 0
            }
            at += length
        }
        return bytes
    }

    /// By their length in bytes.
    private static let separators = [2: "\u{34f}", 3: "\u{2060}", 4: "\u{e0100}", 6: "\\u034f", 12: "\\udb40\\udd00"]

    /// As in `CombiningMarks`.
    private static func isMark(_ value: UInt32) -> Bool {
        guard value >= 0x300, let scalar = Unicode.Scalar(value) else { return false }
        return value == 0xf73 || value == 0xf75 || value == 0xf81
            || scalar.properties.canonicalCombiningClass != .notReordered
    }

    /// The character or escape at an offset. Its value is 0 unless it is a sequence of several bytes or a `\u`.
    private static func scalar(at start: Int, in bytes: [UInt8]) -> (value: UInt32, length: Int) {
        func unit(_ at: Int) -> UInt32? {
            guard at + 6 <= bytes.count, bytes[at] == 92, bytes[at + 1] == 117 else { return nil }
            return bytes[at + 2..<at + 6].reduce(0) { sum, byte in
                JSONScanner.digit(byte).flatMap { digit in sum.map { $0 << 4 | UInt32(digit) } }
            }
        }
        if bytes[start] == 92 {
            guard let high = unit(start) else { return (0, 2) }
            guard high >> 10 == 0x36, let low = unit(start + 6), low >> 10 == 0x37 else { return (high, 6) }
            return (0x10000 + ((high & 0x3ff) << 10 | low & 0x3ff), 12)
        }
        let length = (~bytes[start]).leadingZeroBitCount
        guard (2...4).contains(length), start + length <= bytes.count else { return (0, 1) }
        var value = UInt32(bytes[start] & (0x7f >> length))
        for at in start + 1..<start + length {
            guard bytes[at] >> 6 == 2 else { return (0, 1) }
            value = value << 6 | UInt32(bytes[at] & 0x3f)
        }
        return (value, length)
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
