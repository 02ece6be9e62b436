import HyphaClient
import JSON
import ModelAPI

/// Translates a request of OpenAI's Responses API into one of its Chat Completions API.
///
/// Everything that needs state at the provider, such as `previous_response_id` and hosted tools, is refused.
struct ResponsesToChat {
    /// Marks the `encrypted_content` of a reasoning item that holds a thinking block of Anthropic's API, as JSON.
    static let thinkingPrefix = "anthropic:"

    /// Whether the result is translated further by `ChatToMessages`, which takes signed reasoning and attachments of
    /// tool results.
    let isForMessages: Bool
    private var messages: [JSONValue] = []
    /// The images and files of the latest tool results, which must follow all of those results.
    private var attachments: [JSONValue] = []

    /// The result has no model and no length limit.
    static func request(_ body: JSONValue, isForMessages: Bool) throws -> JSONValue {
        try Fields.read(body, at: "") { request in
            // `metadata` is only repeated in the response.
            request.skip("model", "max_output_tokens", "metadata", "stream_options")
            try request.expect("store", false)
            try request.expect("background", false)
            try request.expect("truncation", "disabled")
            try request.expect("include", [], ["reasoning.encrypted_content"])
            var conversation = ResponsesToChat(isForMessages: isForMessages)
            if let instructions = request.take("instructions") {
                conversation.messages = [["role": "system", "content": instructions]]
            }
            _ = try request.list("input", string: { ["role": "user", "content": $0] }) { try conversation.add(&$0) }
            conversation.flushAttachments()
            let text = try request.object("text") {
                (format: try $0.object("format", format), verbosity: $0.take("verbosity"))
            }
            let effort = try request.object("reasoning") { reasoning in
                // Reasoning is always returned as a summary if the provider shows it.
                reasoning.skip("summary", "generate_summary")
                return reasoning.take("effort")
            }
            let tools = try request.list("tools", tool)
            let (choice, isParallel) = (try toolChoice(&request), request.take("parallel_tool_calls"))
            return .members([
                "messages": .array(conversation.messages), "tools": .unlessEmpty(tools),
                "tool_choice": tools.isEmpty && choice == "auto" ? nil : choice,
                "parallel_tool_calls": tools.isEmpty ? nil : isParallel, "response_format": text?.format,
                "verbosity": text?.verbosity, "reasoning_effort": effort ?? nil, "stream": request.take("stream"),
                "temperature": request.take("temperature"), "top_p": request.take("top_p"),
                "user": request.take("user"),
                "safety_identifier": request.take("safety_identifier"), "service_tier": request.take("service_tier"),
                "prompt_cache_key": request.take("prompt_cache_key"),
            ])
        }
    }

    // MARK: - Input items

    private mutating func add(_ item: inout Fields) throws {
        item.skip("id", "status", "phase")
        let type = try item.text("type") ?? "message"
        if type != "function_call_output" { flushAttachments() }
        switch type {
        case "message":
            let role = try item.requiredText("role")
            let content = MessagesToChat.content(try parts(of: "content", in: &item))
            if role == "assistant", messages.last?["role"] == "assistant", messages.last?["content"] == nil {
                return changeAssistant { $0.setting(["content": content]) }
            }
            messages.append(["role": .string(role == "developer" ? "system" : role), "content": content])
        case "function_call":
            item.skip("parsed_arguments")
            let function: JSONValue = [
                "name": .string(try item.requiredText("name")),
                "arguments": .string(try item.requiredText("arguments")),
            ]
            let call: JSONValue = [
                "id": .string(try item.requiredText("call_id")), "type": "function", "function": function,
            ]
            changeAssistant { $0.setting(["tool_calls": .array(($0["tool_calls"]?.elements ?? []) + [call])]) }
        case "function_call_output":
            let (id, parts) = (try item.requiredText("call_id"), try parts(of: "output", in: &item))
            let (message, attached) = MessagesToChat.toolResult(parts, of: id)
            messages.append(isForMessages ? message.setting(["content": .array(parts)]) : message)
            if !isForMessages { attachments += attached }
        case "reasoning":
            let texts = [item.take("summary"), item.take("content")].flatMap { $0?.elements ?? [] }.compactMap {
                $0["text"]?.string
            }
            let sealed = try item.text("encrypted_content")
            if isForMessages, let text = sealed?.dropping(prefix: Self.thinkingPrefix),
                let block = try? JSONValue(Array(text.utf8))
            {
                changeAssistant {
                    $0.setting(["thinking_blocks": .array(($0["thinking_blocks"]?.elements ?? []) + [block])])
                }
            } else if sealed == nil, !texts.isEmpty {
                changeAssistant { $0.setting(["reasoning_content": .string(texts.joined())]) }
            }
        default: throw item.unsupported("type", .string(type))
        }
    }

    /// Changes the assistant's message of this turn, which a Responses conversation spreads over several items.
    private mutating func changeAssistant(_ change: (JSONValue) -> JSONValue) {
        let message = messages.last?["role"] == "assistant" ? messages.removeLast() : ["role": "assistant"]
        messages.append(change(message))
    }

    private mutating func flushAttachments() {
        if !attachments.isEmpty {
            messages.append(["role": "user", "content": .array(exchange(&attachments, with: []))])
        }
    }

    private func parts(of key: String, in item: inout Fields) throws -> [JSONValue] {
        try item.list(key, string: { ["type": "input_text", "text": $0] }) { part in
            let translated: JSONValue
            switch try part.requiredText("type") {
            case "input_text", "output_text":
                part.skip("annotations", "logprobs", "parsed")
                translated = .textPart(.string(try part.requiredText("text")))
            case "refusal": translated = .textPart(.string(try part.requiredText("refusal")))
            case "input_image":
                guard let url = part.take("image_url") else { throw part.unsupported("file_id") }
                translated = ["type": "image_url", "image_url": .members(["url": url, "detail": part.take("detail")])]
            case "input_file":
                let url = isForMessages ? part.take("file_url") : nil
                let file = JSONValue.members([
                    "filename": part.take("filename"), "file_data": part.take("file_data") ?? url,
                ])
                translated = ["type": "file", "file": file]
            case let type: throw part.unsupported("type", .string(type))
            }
            return translated.setting(["prompt_cache_breakpoint": part.take("prompt_cache_breakpoint")])
        }
    }

    // MARK: - Options

    private static func tool(_ tool: inout Fields) throws -> JSONValue {
        try tool.expect("type", "function")
        let function = JSONValue.members([
            "name": .string(try tool.requiredText("name")), "description": tool.take("description"),
            "parameters": tool.take("parameters"), "strict": tool.take("strict"),
        ])
        return ["type": "function", "function": function]
    }

    private static func toolChoice(_ request: inout Fields) throws -> JSONValue? {
        guard let choice = request.take("tool_choice") else { return nil }
        if choice.string != nil { return choice }
        guard choice["type"] == "function", let name = choice["name"] else {
            throw request.unsupported("tool_choice", choice)
        }
        return ["type": "function", "function": ["name": name]]
    }

    private static func format(_ format: inout Fields) throws -> JSONValue {
        let type = try format.requiredText("type")
        guard type == "json_schema" else { return ["type": .string(type)] }
        let schema = JSONValue.members([
            "name": format.take("name"), "description": format.take("description"), "schema": format.take("schema"),
            "strict": format.take("strict"),
        ])
        return ["type": "json_schema", "json_schema": schema]
    }
}
