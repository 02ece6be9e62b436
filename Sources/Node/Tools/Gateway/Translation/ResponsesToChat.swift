import HyphaClient
import JSON
import ModelAPI

/// Translates a request of OpenAI's Responses API into one of its Chat Completions API.
///
/// Content that is stored at the vendor, such as that of `previous_response_id`, is refused.
struct ResponsesToChat {
    /// The assistant's message of one turn, which a Responses conversation spreads over several items.
    private struct Turn {
        var parts: [JSONValue] = [], calls: [JSONValue] = [], thinkingBlocks: [JSONValue] = []
        var reasoning = ""
    }

    /// Marks the `encrypted_content` of a reasoning item that holds a thinking block of Anthropic's API, as JSON.
    static let thinkingPrefix = "anthropic:"

    /// Whether the result is translated further by `ChatToMessages`, which takes signed reasoning and attachments of
    /// tool results.
    let isForMessages: Bool
    private var messages: [JSONValue] = []
    /// The images and files of the latest tool results, which must follow all of those results.
    private var attachments: [JSONValue] = []
    private var turn = Turn()
    private var tools = ResponsesTools()

    /// The Chat request has no model and no length limit, and each content is a list of parts.
    static func request(_ body: JSONValue, isForMessages: Bool, _ log: Fields.Log) throws
        -> (chat: JSONValue, tools: [String: ResponsesTools.Origin])
    {
        try Fields.read(body, log) { request in
            // `metadata` is only repeated in the response.
            request.skip("model", "max_output_tokens", "metadata", "stream_options", "background")
            try request.refuse("previous_response_id", "conversation", "prompt", "moderation")
            try request.expect("top_logprobs", 0)
            request.drop("store", unless: false)
            request.drop("truncation", unless: "disabled")
            request.drop("include", unless: [], ["reasoning.encrypted_content"])
            var conversation = ResponsesToChat(isForMessages: isForMessages)
            if let instructions = try request.text("instructions"), !instructions.isEmpty {
                conversation.messages = [["role": "system", "content": [.textPart(.string(instructions))]]]
            }
            _ = try request.list("tools") { try conversation.tools.add(&$0) }
            _ = try request.list("input", string: { ["role": "user", "content": $0] }) { try conversation.add(&$0) }
            conversation.endTurn()
            conversation.flushAttachments()
            let text = try request.object("text") {
                (format: try $0.object("format", format), verbosity: $0.take("verbosity"))
            }
            let effort = try request.object("reasoning") { reasoning in
                // Reasoning is always returned as a summary if the provider shows it.
                reasoning.skip("summary", "generate_summary")
                return reasoning.take("effort")
            }
            let tools = conversation.tools.functions
            let (choice, isParallel) = (try toolChoice(&request), request.take("parallel_tool_calls"))
            try conversation.tools.hosted.check(functions: tools, choice: choice)
            let chat = JSONValue.members([
                "messages": .array(conversation.messages), "tools": .unlessEmpty(tools),
                "tool_choice": tools.isEmpty || choice == "auto" ? nil : choice,
                "parallel_tool_calls": tools.isEmpty || isParallel == true ? nil : isParallel,
                "response_format": text?.format,
                "verbosity": text?.verbosity, "reasoning_effort": effort ?? nil, "stream": request.take("stream"),
                "temperature": request.take("temperature"), "top_p": request.take("top_p"),
                "user": request.take("user"),
                "safety_identifier": request.take("safety_identifier"), "service_tier": request.take("service_tier"),
                "prompt_cache_key": request.take("prompt_cache_key"),
            ])
            return (chat, conversation.tools.origins)
        }
    }

    // MARK: - Input items

    private mutating func add(_ item: inout Fields) throws {
        item.skip("id", "status", "phase")
        let type = try item.text("type") ?? "message"
        if !type.hasSuffix("_output") { flushAttachments() }
        switch type {
        case "message":
            try item.refuse("tool_calls")
            let (role, parts) = (try item.requiredText("role"), try parts(of: "content", in: &item))
            guard role != "assistant" else { return turn.parts += parts }
            endTurn()
            messages.append(["role": .string(role == "developer" ? "system" : role), "content": .array(parts)])
        case "function_call":
            item.skip("parsed_arguments")
            try addCall(to: Self.origin(&item), arguments: item.requiredText("arguments"), &item)
        case "custom_tool_call":
            let arguments: JSONValue = ["input": .string(try item.requiredText("input"))]
            try addCall(to: Self.origin(&item), arguments: arguments.plain, &item)
        case "tool_search_call":
            try item.expect("execution", "client")
            try addCall(to: .search, arguments: item.take("arguments")?.plain ?? "", &item)
        case "function_call_output", "custom_tool_call_output":
            item.skip("name", "namespace")
            try addResult(parts(of: "output", in: &item), &item)
        case "tool_search_output", "additional_tools":
            item.skip("execution", "role")
            let known = tools.functions.count
            _ = try item.list("tools") { try tools.add(&$0) }
            let names = JSONValue.array(tools.functions[known...].compactMap { $0["function"]?["name"] })
            if type == "tool_search_output" { try addResult([.textPart(.string("New tools: \(names)"))], &item) }
        case "reasoning": try addReasoning(&item)
        // The item only records a search. Its findings are in the next message.
        case "web_search_call": item.dropWhole(type: type)
        default: throw item.unsupported("type", .string(type))
        }
    }

    private static func origin(_ call: inout Fields) throws -> ResponsesTools.Origin {
        ResponsesTools.Origin(name: try call.requiredText("name"), namespace: try call.text("namespace"))
    }

    private mutating func addCall(to tool: ResponsesTools.Origin, arguments: String, _ item: inout Fields) throws {
        let function: JSONValue = [
            "name": .string(tool.functionName), "arguments": .string(arguments.isEmpty ? "{}" : arguments),
        ]
        turn.calls.append(["id": .string(try item.requiredText("call_id")), "type": "function", "function": function])
    }

    private mutating func addResult(_ parts: [JSONValue], _ item: inout Fields) throws {
        endTurn()
        let (message, attached) = MessagesToChat.toolResult(parts, of: try item.requiredText("call_id"))
        messages.append(isForMessages ? message.setting(["content": .array(parts)]) : message)
        if !isForMessages { attachments += attached }
    }

    private mutating func addReasoning(_ item: inout Fields) throws {
        let parts = [item.take("summary"), item.take("content")].flatMap { $0?.elements ?? [] }
        let sealed = try item.text("encrypted_content") ?? ""
        if isForMessages, let text = sealed.dropping(prefix: Self.thinkingPrefix),
            let block = try? JSONValue(Array(text.utf8)), ["thinking", "redacted_thinking"].contains(block["type"])
        {
            turn.thinkingBlocks.append(block)
        } else if sealed.isEmpty, !isForMessages {
            for part in parts { turn.reasoning += part["text"]?.string ?? "" }
        } else {
            // It is of use only to the model that wrote it.
            item.dropWhole(type: "reasoning")
        }
    }

    private mutating func endTurn() {
        let turn = exchange(&turn, with: Turn())
        guard !turn.parts.isEmpty || !turn.calls.isEmpty else { return }
        messages.append(
            .members([
                "role": "assistant", "content": .array(turn.parts), "tool_calls": .unlessEmpty(turn.calls),
                "thinking_blocks": .unlessEmpty(turn.thinkingBlocks),
                "reasoning_content": turn.reasoning.isEmpty ? nil : .string(turn.reasoning),
            ]))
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
                // Chat Completions has no higher level than `high`.
                let detail = part.take("detail").map { $0 == "original" ? "high" : $0 }
                translated = ["type": "image_url", "image_url": .members(["url": url, "detail": detail])]
            case "input_file":
                let url = isForMessages ? part.take("file_url") : nil
                try part.refuse("file_id", "file_url")
                let file = JSONValue.members([
                    "filename": part.take("filename"), "file_data": part.take("file_data") ?? url,
                ])
                translated = ["type": "file", "file": file]
            case let type: throw part.unsupported("type", .string(type))
            }
            guard isForMessages else { return translated }
            return translated.setting(["prompt_cache_breakpoint": part.take("prompt_cache_breakpoint")])
        }
    }

    // MARK: - Options

    private static func toolChoice(_ request: inout Fields) throws -> JSONValue? {
        guard let choice = request.take("tool_choice") else { return nil }
        if choice.string != nil { return choice }
        guard ["function", "custom"].contains(choice["type"]), let name = choice["name"]?.string else {
            throw request.unsupported("tool_choice", choice)
        }
        let tool = ResponsesTools.Origin(name: name, namespace: choice["namespace"]?.string)
        return ["type": "function", "function": ["name": .string(tool.functionName)]]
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
