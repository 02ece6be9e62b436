import HyphaClient
import JSON
import ModelAPI

/// Reads responses and chunks of the Chat Completions API.
struct ChatDecoder: CompletionDecoder {
    private enum Current: Equatable { case none, text, refusal, reasoning, toolCall }

    private var current = Current.none
    /// The chunks of parallel tool calls may interleave, and blocks may not. So everything after the start of the first
    /// call, except its own arguments, waits for the end.
    private var calls: [(id: String, name: String, arguments: String)] = []
    /// For each of the provider's indexes, its latest position in `calls`.
    private var positions: [Int: Int] = [:]
    private var laterText = ""

    mutating func decode(_ value: JSONValue, into completion: inout Completion) throws(AttemptFailure) -> [Completion
        .Delta]
    {
        if completion.id.isEmpty {
            (completion.id, completion.model) = (value["id"]?.string ?? "", value["model"]?.string ?? "")
        }
        if let count = value["usage"]?["completion_tokens_details"]?["reasoning_tokens"]?.wholeNumber {
            completion.reasoningTokens = count
        }
        guard let choice = value["choices"]?.elements?.first else { return [] }
        let message = choice["delta"] ?? choice["message"] ?? [:]
        var deltas = add(
            message["reasoning_content"]?.string ?? message["reasoning"]?.string, to: .reasoning,
            .reasoning("", signature: ""))
        deltas += add(message["content"]?.string, to: .text, .text(""))
        // Mistral's reasoning models send a list of parts.
        for part in message["content"]?.elements ?? [] {
            switch part["type"]?.string {
            case "text": deltas += add(part["text"]?.string, to: .text, .text(""))
            case "thinking":
                let text =
                    part["thinking"]?.string ?? part["thinking"]?.elements?.compactMap { $0["text"]?.string }.joined()
                deltas += add(text, to: .reasoning, .reasoning("", signature: ""))
            case let type: throw Self.untranslatable("a part of the type \(type?.prefix(64) ?? "null")")
            }
        }
        // llama-cpp-python repeats a tool call in the older field.
        let older = message["tool_calls"]?.elements?.isEmpty == false ? [] : ["function_call"]
        for key in ["images", "audio"] + older where ![nil, .null, []].contains(message[key]) {
            throw Self.untranslatable(key)
        }
        deltas += add(message["refusal"]?.string, to: .refusal, .refusal(""))
        for (position, call) in (message["tool_calls"]?.elements ?? []).enumerated() {
            deltas += add(call, index: call["index"]?.wholeNumber ?? position, completion.id)
        }
        // Some servers report `stop` after a tool call.
        if case .toolCall = current, completion.stopReason == .end { completion.stopReason = .toolCalls }
        if choice["finish_reason"] == "length" { completion.stopReason = .length }
        if choice["finish_reason"] == "content_filter" || current == .refusal { completion.stopReason = .refusal }
        return deltas
    }

    private static func untranslatable(_ subject: String) -> AttemptFailure {
        AttemptFailure(.unsupported, "its response has \(subject), which has no translation; call /v1/chat/completions")
    }

    private mutating func add(_ text: String?, to kind: Current, _ block: Completion.Block) -> [Completion.Delta] {
        guard let text, !text.isEmpty else { return [] }
        if case .toolCall = current {
            laterText += text
            return []
        }
        return (exchange(&current, with: kind) == kind ? [] : [.begin(block)]) + [.append(text)]
    }

    private mutating func add(_ call: JSONValue, index: Int, _ responseID: String) -> [Completion.Delta] {
        let (name, id) = (call["function"]?["name"]?.string ?? "", call["id"]?.string ?? "")
        // Some servers send the arguments as an object instead of as its text.
        let arguments = call["function"]?["arguments"].flatMap { $0 == .null ? nil : $0.plain } ?? ""
        let more: [Completion.Delta] = arguments.isEmpty ? [] : [.append(arguments)]
        // Some servers give all calls the same index, so a new id with a name begins a call, too.
        if let at = positions[index], id.isEmpty || name.isEmpty || id == calls[at].id {
            if at == 0 { return more }
            calls[at].arguments += arguments
            return []
        }
        positions[index] = calls.count
        calls.append((id.isEmpty ? "call_\(responseID)_\(index)" : id, name, arguments))
        current = .toolCall
        return calls.count == 1 ? [.begin(.toolCall(id: calls[0].id, name: name, arguments: ""))] + more : []
    }

    func finish() -> [Completion.Delta] {
        calls.dropFirst().flatMap {
            [.begin(.toolCall(id: $0.id, name: $0.name, arguments: "")), .append($0.arguments)]
        }
            + (laterText.isEmpty ? [] : [.begin(.text("")), .append(laterText)])
    }
}

/// Writes responses and chunks of the Chat Completions API.
struct ChatEncoder: CompletionEncoder {
    /// Whether the client has set `stream_options.include_usage`.
    let includesUsage: Bool
    private var toolCalls = 0

    init(includesUsage: Bool) { self.includesUsage = includesUsage }

    private func envelope(_ completion: Completion, _ object: JSONValue, choices: JSONValue, usage: JSONValue? = nil)
        -> JSONValue
    {
        .members([
            "id": .string(completion.id), "object": object, "created": .number(completion.createdSeconds),
            "model": .string(completion.model), "choices": choices, "usage": usage,
        ])
    }

    private func chunk(_ delta: JSONValue, _ completion: Completion, reason: JSONValue = .null) -> [UInt8] {
        serverEvent(
            envelope(
                completion, "chat.completion.chunk", choices: [["index": 0, "delta": delta, "finish_reason": reason]]))
    }

    func start(_ completion: Completion) -> [UInt8] { chunk(["role": "assistant", "content": ""], completion) }

    mutating func encode(_ delta: Completion.Delta, _ completion: Completion) -> [UInt8] {
        switch (delta, completion.blocks.last) {
        case (.begin(let block), .toolCall):
            toolCalls += 1
            return chunk(
                ["tool_calls": [Self.call(block)?.setting(["index": .number(toolCalls - 1)]) ?? .null]], completion)
        case (.append(let more), .toolCall):
            return chunk(
                ["tool_calls": [["index": .number(toolCalls - 1), "function": ["arguments": .string(more)]]]],
                completion)
        case (.append(let more), .text): return chunk(["content": .string(more)], completion)
        case (.append(let more), .refusal): return chunk(["refusal": .string(more)], completion)
        case (.append(let more), .reasoning): return chunk(["reasoning_content": .string(more)], completion)
        default: return []
        }
    }

    func endBlock(_ completion: Completion) -> [UInt8] { [] }

    func finish(_ completion: Completion) -> [UInt8] {
        let last = JSONValue.members(["thinking_blocks": .unlessEmpty(completion.blocks.compactMap(\.thinkingBlock))])
        let usage = envelope(completion, "chat.completion.chunk", choices: [], usage: Self.usage(completion))
        return chunk(last, completion, reason: Self.reason(completion)) + (includesUsage ? serverEvent(usage) : [])
            + Array("data: [DONE]\n\n".utf8)
    }

    func body(_ completion: Completion) -> JSONValue {
        var (text, refusal, reasoning) = ("", "", "")
        for block in completion.blocks {
            if case .text(let more) = block { text += more }
            if case .refusal(let more) = block { refusal += more }
            if case .reasoning(let more, _) = block { reasoning += more }
        }
        let calls = completion.blocks.compactMap(Self.call)
        let message = JSONValue.members([
            "role": "assistant", "content": text.isEmpty && !calls.isEmpty ? .null : .string(text),
            "refusal": refusal.isEmpty ? .null : .string(refusal), "tool_calls": .unlessEmpty(calls),
            "reasoning_content": reasoning.isEmpty ? nil : .string(reasoning),
            "thinking_blocks": .unlessEmpty(completion.blocks.compactMap(\.thinkingBlock)),
        ])
        let choice: JSONValue = [
            "index": 0, "message": message, "logprobs": .null, "finish_reason": Self.reason(completion),
        ]
        return envelope(completion, "chat.completion", choices: [choice], usage: Self.usage(completion))
    }

    private static func call(_ block: Completion.Block) -> JSONValue? {
        guard case .toolCall(let id, let name, let arguments) = block else { return nil }
        return [
            "id": .string(id), "type": "function",
            "function": ["name": .string(name), "arguments": .string(arguments)],
        ]
    }

    private static func reason(_ completion: Completion) -> JSONValue {
        switch completion.stopReason {
        case .end: "stop"
        case .length: "length"
        case .toolCalls: "tool_calls"
        case .refusal: "content_filter"
        }
    }

    private static func usage(_ completion: Completion) -> JSONValue {
        let usage = completion.usage
        return [
            "prompt_tokens": .number(usage.promptTokens), "completion_tokens": .number(usage.completionTokens),
            "total_tokens": .number(usage.total),
            "prompt_tokens_details": [
                "cached_tokens": .number(usage.cachedTokens), "cache_write_tokens": .number(usage.cacheWriteTokens),
            ],
        ]
    }
}
