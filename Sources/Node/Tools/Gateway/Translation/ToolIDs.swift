import HyphaClient
import JSON
import ModelAPI

/// Replaces the ids of a conversation's tool calls, alike in each call and in its result.
///
/// Anthropic requires unique ids of letters, digits, `_` and `-`; OpenAI allows 40 characters; Mistral requires nine
/// letters or digits. A new id meets all these rules. It depends only on earlier messages, so prompt caches keep working.
struct ToolIDs {
    private static let escapePrefix = "hypha_"

    private let isValid: (String) -> Bool
    private var used: Set<String> = [], count = 0
    /// For each original id, the ids of its calls that have no result yet.
    private var unanswered: [String: ArraySlice<String>] = [:]

    /// `messages` is the list of messages or input items, in any dialect.
    static func replacing(in messages: [JSONValue], unless isValid: @escaping (String) -> Bool) -> [JSONValue] {
        var ids = ToolIDs(isValid: isValid)
        return messages.map { ids.replace(in: $0) }
    }

    static func isValid(_ id: String, at endpoint: ModelEndpoint) -> Bool {
        !id.isEmpty && (endpoint.isAnthropic ? id.utf8.allSatisfy(\.isInIdentifier) : id.utf8.count <= 40)
    }

    /// The id for a client of Anthropic's API. It is reversible, because some models depend on the form of their ids.
    static func escaped(_ id: String) -> String {
        isValid(id, at: .messages) ? id : escapePrefix + Array(id.utf8).hex
    }

    static func unescaped(_ id: String) -> String {
        guard id.utf8.count <= 256, let digits = id.dropping(prefix: escapePrefix)?.compactMap(\.hexDigitValue) else {
            return id
        }
        let bytes = stride(from: 1, to: digits.count, by: 2).map { UInt8(digits[$0 - 1] * 16 + digits[$0]) }
        let original = String(decoding: bytes, as: UTF8.self)
        return escaped(original) == id ? original : id
    }

    private mutating func replace(in item: JSONValue) -> JSONValue {
        switch item["type"]?.string {
        case "tool_use": return call(item, "id")
        case "tool_result": return result(item, "tool_use_id")
        case "function_call", "custom_tool_call": return call(item, "call_id")
        case "function_call_output", "custom_tool_call_output": return result(item, "call_id")
        default:
            if let calls = item["tool_calls"]?.elements {
                return item.setting(["tool_calls": .array(calls.map { call($0, "id") })])
            }
            guard item["role"] != "tool", let blocks = item["content"]?.elements else {
                return result(item, "tool_call_id")
            }
            return item.setting(["content": .array(blocks.map { replace(in: $0) })])
        }
    }

    private mutating func call(_ call: JSONValue, _ key: String) -> JSONValue {
        guard let original = call[key]?.string else { return call }
        var id = isValid(original) ? original : nextID()
        while !used.insert(id).inserted { id = nextID() }
        unanswered[original, default: []].append(id)
        return id == original ? call : call.setting([key: .string(id)])
    }

    private mutating func result(_ result: JSONValue, _ key: String) -> JSONValue {
        guard let original = result[key]?.string, let id = unanswered[original]?.popFirst() else { return result }
        return result.setting([key: .string(id)])
    }

    private mutating func nextID() -> String {
        count += 1
        return "c\(10_000_000 + count)"
    }
}

extension Adaptation.Repair {
    func apply(to messages: [JSONValue]) -> [JSONValue] {
        switch self {
        case .toolIDs: ToolIDs.replacing(in: messages) { _ in false }
        case .unsignedThinking:
            messages.compactMap { message in
                guard let blocks = message["content"]?.elements, !blocks.isEmpty else { return message }
                let kept = blocks.filter { $0["type"] != "thinking" || $0["signature"]?.string?.isEmpty == false }
                return kept.isEmpty ? nil : message.setting(["content": .array(kept)])
            }
        }
    }
}
