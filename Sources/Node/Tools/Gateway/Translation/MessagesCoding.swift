import HyphaClient
import JSON
import ModelAPI

/// Reads responses and events of Anthropic's Messages API.
struct MessagesDecoder: CompletionDecoder {
    /// Whether the current block is a tool call that has no arguments yet.
    private var lacksArguments = false

    mutating func decode(_ value: JSONValue, into completion: inout Completion) throws(AttemptFailure) -> [Completion
        .Delta]
    {
        let message = value["message"] ?? value
        if let id = message["id"]?.string { (completion.id, completion.model) = (id, message["model"]?.string ?? "") }
        switch (value["delta"] ?? message)["stop_reason"]?.string {
        case "max_tokens", "model_context_window_exceeded": completion.stopReason = .length
        case "tool_use": completion.stopReason = .toolCalls
        case "refusal": completion.stopReason = .refusal
        default: break
        }
        switch value["type"]?.string {
        case "content_block_start": return try begin(value["content_block"] ?? [:])
        case "content_block_stop": return finish()
        case "content_block_delta":
            let delta = value["delta"] ?? [:]
            if let signature = delta["signature"]?.string { return [.signature(signature)] }
            guard let text = (delta["text"] ?? delta["thinking"] ?? delta["partial_json"])?.string, !text.isEmpty else {
                return []
            }
            lacksArguments = false
            return [.append(text)]
        default:
            var deltas: [Completion.Delta] = []
            for block in message["content"]?.elements ?? [] { deltas += try begin(block) + finish() }
            return deltas
        }
    }

    private mutating func begin(_ block: JSONValue) throws(AttemptFailure) -> [Completion.Delta] {
        func text(_ key: String) -> String { block[key]?.string ?? "" }
        func more(_ text: String) -> [Completion.Delta] { text.isEmpty ? [] : [.append(text)] }
        switch text("type") {
        case "text": return [.begin(.text(""))] + more(text("text"))
        case "thinking":
            return [.begin(.reasoning("", signature: ""))] + more(text("thinking")) + [.signature(text("signature"))]
        case "redacted_thinking": return [.begin(.redactedReasoning(text("data")))]
        case "tool_use":
            let input = block["input"] ?? [:]
            lacksArguments = input == [:]
            return [.begin(.toolCall(id: text("id"), name: text("name"), arguments: ""))]
                + more(lacksArguments ? "" : "\(input)")
        case let type:
            throw AttemptFailure(
                .refused, "its response has a block of the type \(type.prefix(64)), which has no translation")
        }
    }

    /// A call without arguments still needs a JSON object.
    mutating func finish() -> [Completion.Delta] { exchange(&lacksArguments, with: false) ? [.append("{}")] : [] }
}

/// Writes responses and events of Anthropic's Messages API.
struct MessagesEncoder: CompletionEncoder {
    private func event(_ type: String, _ fields: KeyValuePairs<String, JSONValue?> = [:]) -> [UInt8] {
        serverEvent(JSONValue.members(["type": .string(type)]).setting(fields), named: type)
    }

    func start(_ completion: Completion) -> [UInt8] {
        event("message_start", ["message": body(completion).setting(["stop_reason": .null])])
    }

    func encode(_ delta: Completion.Delta, _ completion: Completion) -> [UInt8] {
        let index = JSONValue.number(completion.blocks.count - 1)
        let change: JSONValue
        switch (delta, completion.blocks.last) {
        case (.begin(let block), _):
            return event("content_block_start", ["index": index, "content_block": Self.block(block)])
        case (.signature(let signature), _): change = ["type": "signature_delta", "signature": .string(signature)]
        case (.append(let more), .toolCall): change = ["type": "input_json_delta", "partial_json": .string(more)]
        case (.append(let more), .reasoning): change = ["type": "thinking_delta", "thinking": .string(more)]
        case (.append(let more), _): change = ["type": "text_delta", "text": .string(more)]
        }
        return event("content_block_delta", ["index": index, "delta": change])
    }

    func endBlock(_ completion: Completion) -> [UInt8] {
        completion.blocks.isEmpty ? [] : event("content_block_stop", ["index": .number(completion.blocks.count - 1)])
    }

    func finish(_ completion: Completion) -> [UInt8] {
        let delta: JSONValue = ["stop_reason": Self.reason(completion), "stop_sequence": .null]
        return event("message_delta", ["delta": delta, "usage": Self.usage(completion.usage)]) + event("message_stop")
    }

    func body(_ completion: Completion) -> JSONValue {
        [
            "id": .string(completion.id), "type": "message", "role": "assistant", "model": .string(completion.model),
            "content": .array(completion.blocks.map(Self.block)), "stop_reason": Self.reason(completion),
            "stop_sequence": .null, "usage": Self.usage(completion.usage),
        ]
    }

    private static func block(_ block: Completion.Block) -> JSONValue {
        switch block {
        case .text(let text), .refusal(let text): return .textPart(.string(text))
        case .reasoning(let text, let signature):
            return ["type": "thinking", "thinking": .string(text), "signature": .string(signature)]
        case .redactedReasoning(let data): return ["type": "redacted_thinking", "data": .string(data)]
        case .toolCall(let id, let name, let arguments):
            // Arguments that are not JSON reach the client as they are, and fail its validation.
            let parsed = arguments.isEmpty ? [:] : try? JSONValue(Array(arguments.utf8))
            return [
                "type": "tool_use", "id": .string(ToolIDs.escaped(id)), "name": .string(name),
                "input": parsed ?? ["invalid_json": .string(arguments)],
            ]
        }
    }

    private static func reason(_ completion: Completion) -> JSONValue {
        switch completion.stopReason {
        case .end: "end_turn"
        case .length: "max_tokens"
        case .toolCalls: "tool_use"
        case .refusal: "refusal"
        }
    }

    private static func usage(_ usage: TokenUsage) -> JSONValue {
        [
            "input_tokens": .number(max(0, usage.promptTokens - usage.cachedTokens - usage.cacheWriteTokens)),
            "cache_read_input_tokens": .number(usage.cachedTokens),
            "cache_creation_input_tokens": .number(usage.cacheWriteTokens),
            "output_tokens": .number(usage.completionTokens),
        ]
    }
}
