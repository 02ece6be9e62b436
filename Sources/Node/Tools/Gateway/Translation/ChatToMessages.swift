import HyphaClient
import JSON
import ModelAPI

/// Translates a request of OpenAI's Chat Completions API into one of Anthropic's Messages API.
///
/// It also reads two extensions that LiteLLM and OpenRouter have made common: `cache_control` on parts, messages and
/// tools, and `thinking_blocks` on assistant messages, which return the model's signed reasoning to it.
enum ChatToMessages {
    /// The models that need a budget of thinking tokens, because they predate adaptive thinking.
    private static let budgetedModels = ["claude-3", "-4-0", "-4-1", "-4-5", "-4-2025"]
    private static let thinkingBudgets = ["minimal": 1_024, "low": 1_024, "medium": 2_048, "high": 4_096]

    /// `maxTokens` is the length limit, which this API requires.
    static func request(_ body: JSONValue, model: String, maxTokens: Int, _ log: Fields.Log) throws -> JSONValue {
        try Fields.read(body, log) { chat in
            chat.skip("model", "max_tokens", "max_completion_tokens", "stream_options")
            try chat.refuse(
                "functions", "audio", "web_search_options", "moderation", "documents", "data_sources", "grammar",
                "json_schema",
                "guided_json", "guided_regex", "guided_choice", "guided_grammar", "structured_outputs")
            try chat.expect("n", 1)
            chat.drop("frequency_penalty", unless: 0)
            chat.drop("presence_penalty", unless: 0)
            try chat.expect("logprobs", false)
            chat.drop("store", unless: false)
            chat.drop("metadata", unless: [:])
            try chat.expect("modalities", ["text"])
            chat.drop("service_tier", unless: "auto", "default")
            chat.drop("verbosity", unless: "medium")
            var (system, messages) = ([JSONValue](), [(role: String, content: [JSONValue])]())
            for (role, content) in try chat.list("messages", message) where !content.isEmpty {
                if role == "system" {
                    system += content
                } else if messages.last?.role == role {
                    messages[messages.count - 1].content += content
                } else {
                    messages.append((role, content))
                }
            }
            let tools = try chat.list("tools", tool)
            let (thinking, effort) = try reasoning(&chat, model: model, maxTokens: maxTokens)
            let output = JSONValue.members([
                "effort": effort, "format": try chat.object("response_format", format) ?? nil,
            ])
            let (user, safetyID) = (chat.take("user"), chat.take("safety_identifier"))
            // A cache key requests prefix caching, for which this API has a mark on the whole request.
            let cacheKey = chat.take("prompt_cache_key")
            return .members([
                "max_tokens": .number(maxTokens), "system": .unlessEmpty(system),
                "messages": .array(messages.map { ["role": .string($0.role), "content": .array($0.content)] }),
                "tools": .unlessEmpty(tools), "tool_choice": try toolChoice(&chat, hasTools: !tools.isEmpty),
                "thinking": thinking, "output_config": output == [:] ? nil : output,
                "temperature": chat.take("temperature"), "top_p": chat.take("top_p"), "top_k": chat.take("top_k"),
                "stop_sequences": chat.take("stop").map { $0.string == nil ? $0 : [$0] }, "stream": chat.take("stream"),
                "metadata": (safetyID ?? user).map { ["user_id": $0] },
                "cache_control": chat.take("cache_control") ?? cacheKey.map { _ in ["type": "ephemeral"] },
            ])
        }
    }

    // MARK: - Messages

    private static func message(_ message: inout Fields) throws -> (role: String, content: [JSONValue]) {
        try message.refuse("audio", "images")
        var role = try message.requiredText("role")
        var content = try message.list("content", string: JSONValue.textPart, block).filter { $0["text"] != "" }
        if let name = try message.text("name"), role != "tool" { content.insert(.textPart(.string("\(name):")), at: 0) }
        switch role {
        case "user": break
        case "system", "developer": role = "system"
        case "tool":
            let id = JSONValue.string(try message.requiredText("tool_call_id"))
            let result = JSONValue.members([
                "type": "tool_result", "tool_use_id": id,
                "content": .unlessEmpty(content.map { $0.setting(["cache_control": nil]) }),
                "cache_control": content.compactMap { $0["cache_control"] }.last,
            ])
            (role, content) = ("user", [result])
        case "assistant":
            // The API accepts earlier reasoning only with its signature, which `thinking_blocks` has.
            message.skip("reasoning_content", "reasoning", "parsed")
            message.drop("annotations", unless: [])
            let calls = try message.list("tool_calls", toolUse)
            if calls.isEmpty { try message.refuse("function_call") }
            if let refusal = message.take("refusal") { content.append(.textPart(refusal)) }
            content =
                (message.take("thinking_blocks")?.elements ?? []) + content + calls
        default: throw message.unsupported("role", .string(role))
        }
        if let mark = message.take("cache_control"), let last = content.popLast() {
            content.append(last.setting(["cache_control": mark]))
        }
        return (role, content)
    }

    private static func block(_ part: inout Fields) throws -> JSONValue {
        let block: JSONValue
        switch try part.requiredText("type") {
        case "text": block = .textPart(.string(try part.requiredText("text")))
        case "refusal": block = .textPart(.string(try part.requiredText("refusal")))
        case "image_url":
            block = try part.requiredObject("image_url") { image in
                image.drop("detail", unless: "auto", "high")
                return ["type": "image", "source": source(try image.requiredText("url"))]
            }
        case "file":
            block = try part.requiredObject("file") { file in
                guard let data = try file.text("file_data") else { throw file.unsupported("file_id") }
                let source = source(
                    data.hasPrefix("data:") || data.hasPrefix("https:") ? data : "data:application/pdf;base64,\(data)")
                if let type = source["media_type"], type != "application/pdf" {
                    throw file.unsupported("file_data", type)
                }
                return .members(["type": "document", "source": source, "title": file.take("filename")])
            }
        case let type: throw part.unsupported("type", .string(type))
        }
        let breakpoint = part.take("prompt_cache_breakpoint").map { mark in
            JSONValue.members(["type": "ephemeral", "ttl": mark["ttl"]?.string == nil ? nil : "1h"])
        }
        return block.setting(["cache_control": part.take("cache_control") ?? breakpoint])
    }

    private static func source(_ url: String) -> JSONValue {
        guard let inline = DataURL(url) else { return ["type": "url", "url": .string(url)] }
        return ["type": "base64", "media_type": .string(inline.mediaType), "data": .string(inline.data)]
    }

    private static func toolUse(_ call: inout Fields) throws -> JSONValue {
        call.skip("index")
        try call.expect("type", "function")
        let id = try call.requiredText("id")
        return try call.requiredObject("function") { function in
            function.skip("parsed_arguments")
            let arguments = try function.text("arguments") ?? ""
            guard let input = arguments.isEmpty ? [:] : try? JSONValue(Array(arguments.utf8)), case .object = input
            else {
                throw function.unsupported("arguments", .string(arguments))
            }
            return [
                "type": "tool_use", "id": .string(id), "name": .string(try function.requiredText("name")),
                "input": input,
            ]
        }
    }

    // MARK: - Options

    private static func tool(_ tool: inout Fields) throws -> JSONValue {
        try tool.expect("type", "function")
        let mark = tool.take("cache_control")
        return try tool.requiredObject("function") { function in
            .members([
                "name": .string(try function.requiredText("name")), "description": function.take("description"),
                "input_schema": function.take("parameters") ?? ["type": "object", "properties": [:]],
                "strict": function.take("strict") == true ? true : nil,
                "cache_control": function.take("cache_control") ?? mark,
            ])
        }
    }

    private static func toolChoice(_ chat: inout Fields, hasTools: Bool) throws -> JSONValue? {
        let (given, isSerial) = (chat.take("tool_choice"), chat.take("parallel_tool_calls") == false)
        var choice: JSONValue
        switch given {
        case "none"?: return hasTools ? ["type": "none"] : nil
        case nil, "auto"?:
            guard hasTools, isSerial else { return nil }
            choice = ["type": "auto"]
        case "required"?: choice = ["type": "any"]
        case let other?:
            guard let name = other["function"]?["name"] else { throw chat.unsupported("tool_choice", other) }
            choice = ["type": "tool", "name": name]
        }
        if isSerial { choice = choice.setting(["disable_parallel_tool_use": true]) }
        return choice
    }

    private static func format(_ format: inout Fields) throws -> JSONValue? {
        switch try format.requiredText("type") {
        case "text": return nil
        case "json_schema":
            return try format.requiredObject("json_schema") { spec in
                // The provider always enforces the schema, and has no name for it.
                spec.skip("name", "strict")
                var schema = spec.take("schema") ?? [:]
                if let description = spec.take("description") { schema = schema.setting(["description": description]) }
                return ["type": "json_schema", "schema": schema]
            }
        case let type: throw format.unsupported("type", .string(type))
        }
    }

    private static func reasoning(
        _ chat: inout Fields, model: String, maxTokens: Int
    ) throws -> (thinking: JSONValue?, effort: JSONValue?) {
        let given = chat.take("thinking")
        guard let effort = try chat.text("reasoning_effort") else { return (given, nil) }
        guard effort != "none" else { return (given ?? ["type": "disabled"], nil) }
        guard budgetedModels.contains(where: model.contains) else {
            return (given ?? ["type": "adaptive"], .string(effort == "minimal" ? "low" : effort))
        }
        // The budget must be at least 1,024 tokens, and less than the length limit.
        guard maxTokens > 1_024 else {
            chat.noteDropped("reasoning_effort")
            return (given, nil)
        }
        let budget = max(1_024, min(thinkingBudgets[effort] ?? 16_384, maxTokens * 3 / 4))
        return (given ?? ["type": "enabled", "budget_tokens": .number(budget)], nil)
    }
}
