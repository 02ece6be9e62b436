import JSON

/// The fields that every command on `/ws` has: `type`, and the optional `ref` that the reply repeats.
package enum CommandEnvelope {
    /// A `ref` is repeated in every reply, so it is kept small.
    private static let maximumRefBytes = 256

    /// Finds a field of a message, and reads no further. Returns nil if there is none, or the text before it is
    /// malformed.
    package static func field(_ name: StaticString, in message: RawSpan) -> JSONScanner.Value? {
        var scanner = JSONScanner(message)
        guard (try? scanner.peek(message)) == .object, (try? scanner.enterObject(message)) != nil else { return nil }
        while let key = try? scanner.nextKey(message), let value = try? scanner.value(message) {
            if JSONText.matches(key, name, message) { return value }
        }
        return nil
    }

    /// The `ref` of a message as compact JSON, given its value.
    package static func ref(_ value: JSONScanner.Value?, in message: RawSpan) throws(NodeError) -> [UInt8]? {
        guard let value else { return nil }
        guard value.range.count <= maximumRefBytes else {
            throw .invalid(field: "ref", "may have at most \(maximumRefBytes) bytes")
        }
        var text: [UInt8] = []
        JSONText.compact(value, message, into: &text)
        return text
    }
}
