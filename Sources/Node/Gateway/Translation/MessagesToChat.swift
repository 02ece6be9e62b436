import HyphaClient
import JSON
import ModelAPI

/// Translates a request of Anthropic's Messages API into one of OpenAI's Chat Completions API.
enum MessagesToChat {
    /// The result has no model and no length limit.
    static func request(_ body: JSONValue) throws -> JSONValue {
        try Fields.read(body, at: "") { request in
            // Providers of this API cache the prefixes of prompts by default, as a mark on the whole request asks.
            request.skip("model", "max_tokens", "cache_control")
            try request.expect("service_tier", "auto", "standard_only")
            let system = try request.list("system", string: JSONValue.textPart, part)
            let messages = try request.list("messages", message).flatMap(\.self)
            guard messages.last?["role"] != "assistant" else {
                throw AttemptFailure(
                    .unsupported, "messages: this provider's API cannot continue a final assistant message")
            }
            let choice = try request.object("tool_choice", toolChoice)
            let thinking = try request.object("thinking", effort) ?? nil
            let output = try request.object("output_config") {
                (effort: $0.take("effort"), format: try $0.object("format", format))
            }
            let olderFormat = try request.object("output_format", format)
            return .members([
                "messages": .array(
                    (system.isEmpty ? [] : [["role": "system", "content": content(system)]]) + messages),
                "tools": .unlessEmpty(try request.list("tools", tool)), "tool_choice": choice?.choice,
                "parallel_tool_calls": choice?.isSerial == true ? false : nil,
                "reasoning_effort": output?.effort ?? thinking, "response_format": output?.format ?? olderFormat,
                "temperature": request.take("temperature"), "top_p": request.take("top_p"),
                "top_k": request.take("top_k"),
                "stop": request.take("stop_sequences"), "stream": request.take("stream"),
                "user": try request.object("metadata") { $0.take("user_id") } ?? nil,
            ])
        }
    }

    /// A single text becomes a string, which every server accepts.
    static func content(_ parts: [JSONValue]) -> JSONValue {
        guard let first = parts.first else { return "" }
        return parts.count == 1 && first == .textPart(first["text"] ?? .null) ? first["text"] ?? "" : .array(parts)
    }

    /// The messages for a tool's result. Only a user's message can hold images and files, so they follow in one.
    static func toolResult(_ parts: [JSONValue], of id: String) -> (message: JSONValue, attachments: [JSONValue]) {
        let (texts, others) = (parts.filter { $0["type"] == "text" }, parts.filter { $0["type"] != "text" })
        let message: JSONValue = ["role": "tool", "tool_call_id": .string(id), "content": content(texts)]
        return (message, others.isEmpty ? [] : [.textPart(.string("Attached to the result of \(id):"))] + others)
    }

    // MARK: - Messages

    private static func message(_ message: inout Fields) throws -> [JSONValue] {
        let role = try message.requiredText("role")
        var (parts, calls, results, reasoning) = ([JSONValue](), [JSONValue](), [JSONValue](), "")
        _ = try message.list("content", string: JSONValue.textPart) { block in
            switch try block.requiredText("type") {
            case "tool_use":
                block.skip("cache_control")
                try block.expect("caller", ["type": "direct"])
                let arguments = String(decoding: (block.take("input") ?? [:]).encoded(), as: UTF8.self)
                let function: JSONValue = [
                    "name": .string(try block.requiredText("name")), "arguments": .string(arguments),
                ]
                calls.append(["id": .string(try block.requiredText("id")), "type": "function", "function": function])
            case "tool_result":
                var content = try block.list("content", string: JSONValue.textPart, part)
                if block.take("is_error") == true { content.insert(.textPart("The tool failed:"), at: 0) }
                if let mark = breakpoint(&block), let last = content.popLast() {
                    content.append(last.setting(["prompt_cache_breakpoint": mark]))
                }
                let (result, attachments) = toolResult(content, of: try block.requiredText("tool_use_id"))
                results.append(result)
                parts += attachments
            case "thinking":
                // Signed reasoning comes from a model of Anthropic, and is of use only to that model.
                let (text, signature) = (try block.requiredText("thinking"), try block.text("signature") ?? "")
                if signature.isEmpty { reasoning += text }
            case "redacted_thinking": block.skip("data")
            case let type: parts.append(try part(&block, type: type))
            }
        }
        guard !parts.isEmpty || !calls.isEmpty || results.isEmpty else { return results }
        let translated = JSONValue.members([
            "role": .string(role), "content": parts.isEmpty && !calls.isEmpty ? nil : content(parts),
            "tool_calls": .unlessEmpty(calls), "reasoning_content": reasoning.isEmpty ? nil : .string(reasoning),
        ])
        return results + [translated]
    }

    private static func part(_ block: inout Fields) throws -> JSONValue {
        try part(&block, type: block.requiredText("type"))
    }

    private static func part(_ block: inout Fields, type: String) throws -> JSONValue {
        let part: JSONValue
        switch type {
        case "text":
            block.skip("parsed_output")
            try block.expect("citations", [])
            part = .textPart(.string(try block.requiredText("text")))
        case "image":
            let url = try block.requiredObject("source") { source in
                switch try source.requiredText("type") {
                case "base64": try dataURL(&source)
                case "url": JSONValue.string(try source.requiredText("url"))
                case let type: throw source.unsupported("type", .string(type))
                }
            }
            part = ["type": "image_url", "image_url": ["url": url]]
        case "document":
            try block.expect("citations", ["enabled": false])
            let title = try block.text("title")
            part = try block.requiredObject("source") { source in
                switch try source.requiredText("type") {
                case "base64":
                    return [
                        "type": "file",
                        "file": ["filename": .string(title ?? "document.pdf"), "file_data": try dataURL(&source)],
                    ]
                case "text":
                    source.skip("media_type")
                    return .textPart(.string((title.map { $0 + "\n\n" } ?? "") + (try source.requiredText("data"))))
                case let type: throw source.unsupported("type", .string(type))
                }
            }
        default: throw block.unsupported("type", .string(type))
        }
        return part.setting(["prompt_cache_breakpoint": breakpoint(&block)])
    }

    private static func breakpoint(_ block: inout Fields) -> JSONValue? {
        block.take("cache_control").map { _ in ["mode": "explicit"] }
    }

    private static func dataURL(_ source: inout Fields) throws -> JSONValue {
        DataURL(mediaType: try source.requiredText("media_type"), data: try source.requiredText("data")).text
    }

    // MARK: - Options

    private static func tool(_ tool: inout Fields) throws -> JSONValue {
        // Tools are part of the prefix that is cached by default, and their arguments are always streamed.
        tool.skip("cache_control", "eager_input_streaming")
        try tool.expect("type", "custom")
        try tool.expect("defer_loading", false)
        let function = JSONValue.members([
            "name": .string(try tool.requiredText("name")), "description": tool.take("description"),
            "parameters": tool.take("input_schema"), "strict": tool.take("strict"),
        ])
        return ["type": "function", "function": function]
    }

    private static func toolChoice(_ choice: inout Fields) throws -> (choice: JSONValue, isSerial: Bool) {
        let isSerial = choice.take("disable_parallel_tool_use") == true
        switch try choice.requiredText("type") {
        case "auto": return ("auto", isSerial)
        case "none": return ("none", isSerial)
        case "any": return ("required", isSerial)
        case "tool":
            return (["type": "function", "function": ["name": .string(try choice.requiredText("name"))]], isSerial)
        case let type: throw choice.unsupported("type", .string(type))
        }
    }

    private static func effort(_ thinking: inout Fields) throws -> JSONValue? {
        try thinking.expect("display", "summarized")
        switch try thinking.requiredText("type") {
        case "disabled": return nil
        case "adaptive": return "medium"
        case "enabled":
            let budget = thinking.take("budget_tokens")?.wholeNumber ?? 0
            return budget >= 4_096 ? "high" : budget >= 2_048 ? "medium" : "low"
        case let type: throw thinking.unsupported("type", .string(type))
        }
    }

    private static func format(_ format: inout Fields) throws -> JSONValue {
        try format.expect("type", "json_schema")
        return [
            "type": "json_schema",
            "json_schema": ["name": "output", "strict": true, "schema": format.take("schema") ?? [:]],
        ]
    }
}
