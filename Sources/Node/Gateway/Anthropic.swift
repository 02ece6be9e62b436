import CLISupport
import JSON

/// Translates between OpenAI's chat completions and Anthropic's messages (both as documented in 2025).
enum Anthropic {
    static let version = "2023-06-01"

    // MARK: - The request

    static func request(_ body: JSONValue, model: String) -> JSONValue {
        var system: [String] = []
        var messages: [JSONValue] = []
        for message in body["messages"]?.elements ?? [] {
            let content = message["content"] ?? .null
            switch message["role"]?.string {
            case "system", "developer": system.append(text(content))
            case "tool":
                let result: JSONValue = [
                    "type": "tool_result", "tool_use_id": message["tool_call_id"] ?? .null,
                    "content": .string(text(content)),
                ]
                append("user", [result], to: &messages)
            case "assistant":
                let calls = (message["tool_calls"]?.elements ?? []).map { call -> JSONValue in
                    let arguments = call["function"]?["arguments"]?.string ?? "{}"
                    return [
                        "type": "tool_use", "id": call["id"] ?? .null, "name": call["function"]?["name"] ?? .null,
                        "input": (try? JSONValue(Array(arguments.utf8))) ?? .object([]),
                    ]
                }
                append("assistant", blocks(content) + calls, to: &messages)
            default: append("user", blocks(content), to: &messages)
            }
        }
        func given(_ name: String) -> JSONValue? { body[name].flatMap { $0 == .null ? nil : $0 } }
        let tools = body["tools"]?.elements?.compactMap { $0["function"] }.map { tool -> JSONValue in
            [
                "name": tool["name"] ?? .null, "description": tool["description"] ?? "",
                "input_schema": tool["parameters"] ?? ["type": "object"],
            ]
        }
        let choice: JSONValue? =
            switch body["tool_choice"] {
            case "required"?: ["type": "any"]
            case "none"?: ["type": "none"]
            case .object?: ["type": "tool", "name": body["tool_choice"]?["function"]?["name"] ?? .null]
            default: nil
            }
        return .members([
            "model": .string(model), "messages": .array(messages),
            "max_tokens": body["max_completion_tokens"] ?? body["max_tokens"] ?? .number(4_096),
            "system": system.isEmpty ? nil : .string(system.joined(separator: "\n\n")),
            "temperature": given("temperature"), "top_p": given("top_p"), "stream": given("stream"),
            "stop_sequences": given("stop").map { $0.string == nil ? $0 : [$0] },
            "tools": tools.map { .array($0) }, "tool_choice": choice,
        ])
    }

    /// Messages of one role in a row are one message there.
    private static func append(_ role: String, _ blocks: [JSONValue], to messages: inout [JSONValue]) {
        guard !blocks.isEmpty else { return }
        var content = blocks
        if messages.last?["role"]?.string == role {
            content = (messages.removeLast()["content"]?.elements ?? []) + blocks
        }
        messages.append(["role": .string(role), "content": .array(content)])
    }

    private static func text(_ content: JSONValue) -> String {
        content.string ?? (content.elements ?? []).compactMap { $0["text"]?.string }.joined()
    }

    private static func blocks(_ content: JSONValue) -> [JSONValue] {
        if let text = content.string { return text.isEmpty ? [] : [["type": "text", "text": .string(text)]] }
        return (content.elements ?? []).compactMap { part in
            guard let url = part["image_url"]?["url"]?.string else {
                return part["text"].map { ["type": "text", "text": $0] }
            }
            // `data:image/png;base64,…`, or the address of a picture.
            guard url.hasPrefix("data:"), let comma = url.firstIndex(of: ",") else {
                return ["type": "image", "source": ["type": "url", "url": .string(url)]]
            }
            let type = url.dropFirst(5).prefix { $0 != ";" && $0 != "," }
            let data = String(url[url.index(after: comma)...])
            return [
                "type": "image",
                "source": ["type": "base64", "media_type": .string(String(type)), "data": .string(data)],
            ]
        }
    }

    // MARK: - The answer

    private static func reason(_ stop: JSONValue?) -> JSONValue {
        switch stop?.string {
        case nil: .null
        case "max_tokens": "length"
        case "tool_use": "tool_calls"
        case "refusal": "content_filter"
        default: "stop"
        }
    }

    private static func usage(_ input: JSONValue?, _ output: JSONValue?) -> JSONValue {
        let prompt = (input?.double ?? 0).whole(in: ModelCall.Usage.range)
        let completion = (output?.double ?? 0).whole(in: ModelCall.Usage.range)
        return [
            "prompt_tokens": .number(prompt), "completion_tokens": .number(completion),
            "total_tokens": .number(prompt + completion),
        ]
    }

    static func answer(_ body: JSONValue, createdS: Int) -> JSONValue {
        let content = body["content"]?.elements ?? []
        let said = content.compactMap { $0["text"]?.string }.joined()
        let calls = content.filter { $0["type"] == "tool_use" }.map { call -> JSONValue in
            let arguments = String(decoding: (call["input"] ?? [:]).encoded(), as: UTF8.self)
            let function: JSONValue = ["name": call["name"] ?? .null, "arguments": .string(arguments)]
            return ["id": call["id"] ?? .null, "type": "function", "function": function]
        }
        let message = JSONValue.members([
            "role": "assistant", "content": said.isEmpty && !calls.isEmpty ? JSONValue.null : .string(said),
            "tool_calls": calls.isEmpty ? nil : .array(calls),
        ])
        return [
            "id": body["id"] ?? .null, "object": "chat.completion", "created": .number(createdS),
            "model": body["model"] ?? .null,
            "choices": [["index": .number(0), "message": message, "finish_reason": reason(body["stop_reason"])]],
            "usage": usage(body["usage"]?["input_tokens"], body["usage"]?["output_tokens"]),
        ]
    }

    /// Translates the events of one stream, one after the other.
    struct Stream {
        private let createdS: Int
        private var id = JSONValue.null
        private var model = JSONValue.null
        private var inputTokens: JSONValue?
        /// The numbers of tool calls, by the number of their block.
        private var calls: [Int: Int] = [:]

        init(createdS: Int) { self.createdS = createdS }

        private func chunk(choices: JSONValue, usage: JSONValue? = nil) -> JSONValue {
            .members([
                "id": id, "object": "chat.completion.chunk", "created": .number(createdS), "model": model,
                "choices": choices, "usage": usage,
            ])
        }

        private func chunk(_ delta: JSONValue, reason: JSONValue = .null) -> JSONValue {
            chunk(choices: [["index": .number(0), "delta": delta, "finish_reason": reason]])
        }

        /// The chunks that an event becomes. The last one has no choices, but the usage.
        mutating func translate(_ event: JSONValue) -> [JSONValue] {
            let block = (event["index"]?.double ?? 0).whole(in: 0...1 << 20)
            switch event["type"]?.string {
            case "message_start":
                let message = event["message"]
                (id, model) = (message?["id"] ?? .null, message?["model"] ?? .null)
                inputTokens = message?["usage"]?["input_tokens"]
                return [chunk(["role": "assistant", "content": ""])]
            case "content_block_start":
                guard let call = event["content_block"], call["type"] == "tool_use" else { return [] }
                calls[block] = calls.count
                let function: JSONValue = ["name": call["name"] ?? .null, "arguments": ""]
                let started: JSONValue = [
                    "index": .number(calls.count - 1), "id": call["id"] ?? .null, "type": "function",
                    "function": function,
                ]
                return [chunk(["tool_calls": [started]])]
            case "content_block_delta":
                if let text = event["delta"]?["text"] { return [chunk(["content": text])] }
                guard let piece = event["delta"]?["partial_json"], let call = calls[block] else { return [] }
                let more: JSONValue = ["index": .number(call), "function": ["arguments": piece]]
                return [chunk(["tool_calls": [more]])]
            case "message_delta":
                return [
                    chunk([:], reason: Anthropic.reason(event["delta"]?["stop_reason"])),
                    chunk(choices: [], usage: Anthropic.usage(inputTokens, event["usage"]?["output_tokens"])),
                ]
            default: return []
            }
        }
    }
}
