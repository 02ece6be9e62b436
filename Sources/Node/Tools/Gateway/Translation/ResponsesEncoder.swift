import HyphaClient
import JSON
import ModelAPI

/// Writes responses and events of OpenAI's Responses API. Each block becomes one output item.
struct ResponsesEncoder: CompletionEncoder {
    /// The request's settings, which a response repeats.
    private let settings: JSONValue
    private let tools: [String: ResponsesTools.Origin]
    private var sequence = 0

    init(request: JSONValue, tools: [String: ResponsesTools.Origin]) {
        self.tools = tools
        func given(_ key: String, else standard: JSONValue = .null) -> JSONValue {
            request[key].flatMap { $0 == .null ? nil : $0 } ?? standard
        }
        settings = [
            "instructions": given("instructions"), "metadata": given("metadata", else: [:]),
            "tools": given("tools", else: []),
            "tool_choice": given("tool_choice", else: "auto"),
            "parallel_tool_calls": given("parallel_tool_calls", else: true),
            "temperature": given("temperature"), "top_p": given("top_p"),
            "max_output_tokens": given("max_output_tokens"),
            "text": given("text", else: ["format": ["type": "text"]]), "store": false,
        ]
    }

    private mutating func event(_ name: String, _ fields: JSONValue) -> [UInt8] {
        sequence += 1
        let type = "response.\(name)"
        return serverEvent(
            fields.setting(["type": .string(type), "sequence_number": .number(sequence - 1)]), named: type)
    }

    /// An event about the last block. `indexKey` names the position of its only part.
    private mutating func event(
        _ name: String, in completion: Completion, indexKey: String? = nil, _ fields: KeyValuePairs<String, JSONValue?>
    ) -> [UInt8] {
        let index = completion.blocks.count - 1
        var place: [(key: String, value: JSONValue)] = [
            ("item_id", itemID(index, completion)), ("output_index", .number(index)),
        ]
        if let indexKey { place.append((indexKey, 0)) }
        return event(name, JSONValue.object(place).setting(fields))
    }

    mutating func start(_ completion: Completion) -> [UInt8] {
        let response = body(completion).setting(["status": "in_progress", "incomplete_details": .null, "usage": .null])
        return event("created", ["response": response]) + event("in_progress", ["response": response])
    }

    mutating func encode(_ delta: Completion.Delta, _ completion: Completion) -> [UInt8] {
        guard let block = completion.blocks.last else { return [] }
        let (index, stream) = (completion.blocks.count - 1, self.stream(of: block))
        switch delta {
        case .begin:
            var item = self.item(index, completion).setting(["status": "in_progress"])
            if let part = stream?.part { item = item.setting([part.listKey: []]) }
            var events = event("output_item.added", ["output_index": .number(index), "item": item])
            if let part = stream?.part {
                events += event(
                    "\(part.name).added", in: completion, indexKey: part.indexKey, ["part": Self.part(block)])
            }
            return events
        case .append(let more):
            guard let stream else { return [] }
            return event(
                "\(stream.name).delta", in: completion, indexKey: stream.part?.indexKey,
                ["delta": .string(more), "logprobs": stream.name == "output_text" ? [] : nil])
        case .signature: return []
        }
    }

    mutating func endBlock(_ completion: Completion) -> [UInt8] {
        guard let block = completion.blocks.last else { return [] }
        let index = completion.blocks.count - 1
        var events: [UInt8] = []
        if let stream = self.stream(of: block) {
            events += event(
                "\(stream.name).done", in: completion, indexKey: stream.part?.indexKey,
                [stream.textKey: .string(stream.text), "logprobs": stream.name == "output_text" ? [] : nil])
            if let part = stream.part {
                events += event(
                    "\(part.name).done", in: completion, indexKey: part.indexKey, ["part": Self.part(block)])
            }
        }
        let item = item(index, completion)
        if let input = item["input"] {
            events += event("custom_tool_call_input.delta", in: completion, ["delta": input])
            events += event("custom_tool_call_input.done", in: completion, ["input": input])
        }
        return events + event("output_item.done", ["output_index": .number(index), "item": item])
    }

    mutating func finish(_ completion: Completion) -> [UInt8] {
        let response = body(completion)
        return event(response["status"]?.string ?? "completed", ["response": response])
    }

    func body(_ completion: Completion) -> JSONValue {
        let usage = completion.usage
        let cut: JSONValue? =
            switch completion.stopReason {
            case .length: "max_output_tokens"
            case .refusal: "content_filter"
            case .end, .toolCalls: nil
            }
        return settings.setting([
            "id": .string("resp_\(completion.id)"), "object": "response",
            "created_at": .number(completion.createdSeconds),
            "model": .string(completion.model), "status": cut == nil ? "completed" : "incomplete", "error": .null,
            "incomplete_details": cut.map { ["reason": $0] } ?? .null,
            "output": .array(completion.blocks.indices.map { self.item($0, completion) }),
            "usage": [
                "input_tokens": .number(usage.promptTokens), "output_tokens": .number(usage.completionTokens),
                "total_tokens": .number(usage.total),
                "input_tokens_details": [
                    "cached_tokens": .number(usage.cachedTokens), "cache_write_tokens": .number(usage.cacheWriteTokens),
                ],
                "output_tokens_details": ["reasoning_tokens": .number(completion.reasoningTokens)],
            ],
        ])
    }

    // MARK: - Items

    /// The names of the events that carry a block's text, and of those that frame its part.
    private struct Stream {
        let name: String, textKey: String, text: String
        var part: (name: String, listKey: String, indexKey: String)? = ("content_part", "content", "content_index")
    }

    private func stream(of block: Completion.Block) -> Stream? {
        switch block {
        case .text(let text): Stream(name: "output_text", textKey: "text", text: text)
        case .refusal(let text): Stream(name: "refusal", textKey: "refusal", text: text)
        case .reasoning(let text, _):
            Stream(
                name: "reasoning_summary_text", textKey: "text", text: text,
                part: ("reasoning_summary_part", "summary", "summary_index"))
        // The input of other tools is known only when the arguments are complete.
        case .toolCall(_, let name, _) where origin(name).kind != .function: nil
        case .toolCall(_, _, let arguments):
            Stream(name: "function_call_arguments", textKey: "arguments", text: arguments, part: nil)
        case .redactedReasoning: nil
        }
    }

    private static func part(_ block: Completion.Block) -> JSONValue? {
        switch block {
        case .text(let text): ["type": "output_text", "text": .string(text), "annotations": [], "logprobs": []]
        case .refusal(let text): ["type": "refusal", "refusal": .string(text)]
        case .reasoning(let text, _): ["type": "summary_text", "text": .string(text)]
        case .redactedReasoning, .toolCall: nil
        }
    }

    private func itemID(_ index: Int, _ completion: Completion) -> JSONValue {
        let prefix =
            switch completion.blocks[index] {
            case .text, .refusal: "msg"
            case .reasoning, .redactedReasoning: "rs"
            case .toolCall(_, let name, _): [.custom: "ctc", .search: "tsc"][origin(name).kind] ?? "fc"
            }
        return .string("\(prefix)_\(completion.id)_\(index)")
    }

    private func item(_ index: Int, _ completion: Completion) -> JSONValue {
        let (block, id) = (completion.blocks[index], itemID(index, completion))
        let parts = JSONValue.array(Self.part(block).map { [$0] } ?? [])
        switch block {
        case .text, .refusal:
            return ["id": id, "type": "message", "role": "assistant", "status": "completed", "content": parts]
        case .reasoning, .redactedReasoning:
            let sealed = block.thinkingBlock.map { JSONValue.string(ResponsesToChat.thinkingPrefix + "\($0)") }
            return .members(["id": id, "type": "reasoning", "summary": parts, "encrypted_content": sealed])
        case .toolCall(let callID, let name, let arguments):
            return call(to: origin(name), arguments).setting([
                "id": id, "status": "completed", "call_id": .string(callID),
            ])
        }
    }

    private func origin(_ name: String) -> ResponsesTools.Origin { tools[name] ?? ResponsesTools.Origin(name: name) }

    private func call(to tool: ResponsesTools.Origin, _ arguments: String) -> JSONValue {
        let named = JSONValue.members(["name": .string(tool.name), "namespace": tool.namespace.map { .string($0) }])
        var parsed: JSONValue? { try? JSONValue(Array(arguments.utf8)) }
        return switch tool.kind {
        case .function: named.setting(["type": "function_call", "arguments": .string(arguments)])
        case .custom:
            named.setting(["type": "custom_tool_call", "input": .string(parsed?["input"]?.string ?? arguments)])
        case .search: ["type": "tool_search_call", "execution": "client", "arguments": parsed ?? [:]]
        }
    }
}
