import CRDT
import JSON

/// The place of a request in its conversation, read without building a tree.
package struct ConversationTurn: Equatable, Sendable {
    /// The limits on the messages, and on all JSON values, that are read of a conversation's opening.
    private static let maximumMessages = 16, maximumSteps = 1_024

    /// Equal for all turns: a hash of the conversation's id or, without one, of its text before the first reply.
    package private(set) var key: UInt64 = 0
    package private(set) var isFirst = true
    package private(set) var previous: StoredResponseID?

    /// `fields` are the top-level fields of the body.
    init(_ fields: [(name: String, value: JSONScanner.Value)], in body: RawSpan) {
        func field(_ name: String) -> JSONScanner.Value? {
            fields.first { $0.name == name && $0.value.kind != .null }?.value
        }
        if let id = field("previous_response_id"), id.kind == .string, id.range.count <= StoredResponseID.maximumBytes {
            previous = StoredResponseID(JSONText.text(id, body))
        }
        if let id = field("conversation") ?? field("prompt_cache_key") {
            (key, isFirst) = (XXH64.hash(body.extracting(id.range)), false)
            return
        }
        // A system prompt in parts is left out, because clients put values of the single request there.
        if let system = field("instructions") ?? field("system") { add(system, body) }
        guard let history = field("messages") ?? field("input") ?? field("prompt") else { return }
        if history.kind == .array { try? addOpening(of: history, body) } else { add(history, body) }
    }

    private mutating func add(_ text: JSONScanner.Value, _ body: RawSpan) {
        if text.kind == .string { key = XXH64.hash(body.extracting(text.range), seed: key) }
    }

    /// Only text counts, because clients move their cache marks, and turn a string into a list of parts for them.
    private mutating func addOpening(of history: JSONScanner.Value, _ body: RawSpan) throws(JSONError) {
        var (scanner, steps) = (JSONScanner(history.range), 0)
        try scanner.enterArray(body)
        for _ in 0..<Self.maximumMessages {
            guard try scanner.nextElement(body) else { return }
            let before = key
            guard try addTexts(&scanner, &steps, body) else { return (key, isFirst) = (before, false) }
        }
    }

    /// Adds the texts in the next value. Returns whether it is a message of the client's side.
    private mutating func addTexts(_ scanner: inout JSONScanner, _ steps: inout Int, _ body: RawSpan) throws(JSONError)
        -> Bool
    {
        func isOne(_ text: JSONScanner.Value, of words: String...) -> Bool {
            text.kind == .string && text.range.count < 16 && words.contains(JSONText.text(text, body))
        }
        func step(_ steps: inout Int) throws(JSONError) {
            steps += 1
            guard steps <= Self.maximumSteps else { throw JSONError(offset: 0, reason: "the opening is too long") }
        }
        var isPrompt = false
        switch try scanner.peek(body) {
        case .array:
            try scanner.enterArray(body)
            while try scanner.nextElement(body) {
                try step(&steps)
                _ = try addTexts(&scanner, &steps, body)
            }
        case .object:
            try scanner.enterObject(body)
            while let name = try scanner.nextKey(body) {
                try step(&steps)
                if isOne(name, of: "content", "text") {
                    _ = try addTexts(&scanner, &steps, body)
                } else if case let value = try scanner.value(body), isOne(name, of: "role") {
                    isPrompt = isOne(value, of: "system", "developer", "user")
                }
            }
        case .string, .number, .true_, .false_, .null: add(try scanner.value(body), body)
        }
        return isPrompt
    }
}
