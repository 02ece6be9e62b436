import HyphaClient
import JSON
import ModelAPI

/// Translates a request of Anthropic's Messages API into one of OpenAI's Chat Completions API.
enum MessagesToChat {
    /// The request's tools, with the changes that its system messages make.
    private struct Tools {
        private(set) var hosted = HostedTools()
        private var entries: [(function: JSONValue, isOffered: Bool)] = []
        private var positions: [String: Int] = [:]

        var functions: [JSONValue] { entries.filter(\.isOffered).map(\.function) }

        mutating func define(_ definition: inout Fields) throws {
            guard let function = try tool(&definition, &hosted), let name = function["function"]?["name"]?.string else {
                return
            }
            if let earlier = positions.updateValue(entries.count, forKey: name) { entries[earlier].isOffered = false }
            entries.append((function, true))
        }

        mutating func change(_ tool: inout Fields, isOffered: Bool) throws {
            switch try tool.requiredText("type") {
            case "tool_definition" where isOffered: try tool.requiredObject("definition") { try define(&$0) }
            case "tool_reference":
                let name = try tool.requiredText("name")
                if let at = positions[name] {
                    entries[at].isOffered = isOffered
                } else if isOffered, !tool.isOptional(tool: name) {
                    throw tool.unsupported("name", .string(name))
                }
            case let type: throw tool.unsupported("type", .string(type))
            }
        }
    }

    /// The result has no model and no length limit, and each content is a list of parts.
    static func request(_ body: JSONValue, _ log: Fields.Log) throws -> JSONValue {
        try Fields.read(body, log) { request in
            request.skip("model", "max_tokens")
            request.drop("service_tier", unless: "auto", "standard_only")
            try request.refuse("mcp_servers", "container", "thread", "resumption", "compaction")
            let system = try request.list("system", string: JSONValue.textPart, Self.parts).flatMap(\.self)
            var offered = Tools()
            _ = try request.list("tools") { try offered.define(&$0) }
            let messages = try request.list("messages") { try message(&$0, &offered) }.flatMap(\.self)
            guard messages.last?["role"] != "assistant" else {
                throw AttemptFailure(
                    .unsupported, "messages: this provider's API cannot continue a final assistant message")
            }
            let choice = try request.object("tool_choice", toolChoice)
            let tools = offered.functions
            try offered.hosted.check(functions: tools, choice: choice?.choice)
            let thinking = try request.object("thinking", effort) ?? nil
            let output = try request.object("output_config") {
                (effort: $0.take("effort"), format: try $0.object("format", format))
            }
            let olderFormat = try request.object("output_format", format)
            return .members([
                "messages": .array(
                    (system.isEmpty ? [] : [["role": "system", "content": .array(system)]]) + messages),
                "tools": .unlessEmpty(tools), "tool_choice": tools.isEmpty ? nil : choice?.choice,
                "parallel_tool_calls": choice?.isSerial == true && !tools.isEmpty ? false : nil,
                "reasoning_effort": output?.effort ?? thinking, "response_format": output?.format ?? olderFormat,
                "temperature": request.take("temperature"), "top_p": request.take("top_p"),
                "top_k": request.take("top_k"),
                "stop": request.take("stop_sequences"), "stream": request.take("stream"),
                "user": try request.object("metadata", user) ?? nil,
            ])
        }
    }

    /// The messages for a tool's result. Only a user's message can hold images and files, so they follow in one.
    static func toolResult(_ parts: [JSONValue], of id: String) -> (message: JSONValue, attachments: [JSONValue]) {
        let (texts, others) = (parts.filter { $0["type"] == "text" }, parts.filter { $0["type"] != "text" })
        let message: JSONValue = ["role": "tool", "tool_call_id": .string(id), "content": .array(texts)]
        return (
            message, others.isEmpty ? [] : [.textPart(.string("Attached to the result of \(id.prefix(64)):"))] + others
        )
    }

    // MARK: - Messages

    private static func message(_ message: inout Fields, _ tools: inout Tools) throws -> [JSONValue] {
        let role = try message.requiredText("role")
        var (parts, calls, results, reasoning) = ([JSONValue](), [JSONValue](), [JSONValue](), "")
        _ = try message.list("content", string: JSONValue.textPart) { block in
            switch try block.requiredText("type") {
            case "tool_use":
                block.drop("caller", unless: ["type": "direct"])
                let arguments = String(decoding: (block.take("input") ?? [:]).encoded(), as: UTF8.self)
                let function: JSONValue = [
                    "name": .string(try block.requiredText("name")), "arguments": .string(arguments),
                ]
                let id = ToolIDs.unescaped(try block.requiredText("id"))
                calls.append(["id": .string(id), "type": "function", "function": function])
            case "tool_result":
                var content = try block.list("content", string: JSONValue.textPart, Self.parts).flatMap(\.self)
                if block.take("is_error") == true { content.insert(.textPart("The tool failed:"), at: 0) }
                let (result, attachments) = toolResult(
                    content, of: ToolIDs.unescaped(try block.requiredText("tool_use_id")))
                results.append(result)
                parts += attachments
            case "thinking":
                // Signed reasoning comes from a model of Anthropic, and is of use only to that model.
                let (text, signature) = (try block.requiredText("thinking"), try block.text("signature") ?? "")
                if signature.isEmpty { reasoning += text } else { block.dropWhole(type: "thinking") }
            case "redacted_thinking": block.dropWhole(type: "redacted_thinking")
            case "tool_addition": try block.requiredObject("tool") { try tools.change(&$0, isOffered: true) }
            case "tool_removal": try block.requiredObject("tool") { try tools.change(&$0, isOffered: false) }
            case let type: parts += try self.parts(&block, type: type)
            }
        }
        guard !parts.isEmpty || !calls.isEmpty || results.isEmpty && role != "system" else { return results }
        let translated = JSONValue.members([
            "role": .string(role), "content": .array(parts),
            "tool_calls": .unlessEmpty(calls), "reasoning_content": reasoning.isEmpty ? nil : .string(reasoning),
        ])
        return results + [translated]
    }

    private static func parts(_ block: inout Fields) throws -> [JSONValue] {
        try parts(&block, type: block.requiredText("type"))
    }

    private static func parts(_ block: inout Fields, type: String) throws -> [JSONValue] {
        let part: JSONValue
        switch type {
        case "text":
            block.skip("parsed_output")
            block.drop("citations", unless: [])
            part = .textPart(.string(try block.requiredText("text")))
        // Deferred tools are all loaded from the start.
        case "tool_reference": part = .textPart(.string("Tool: \(try block.requiredText("tool_name"))"))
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
            if let context = try block.text("context") { return [.textPart(.string(context)), part] }
        default: throw block.unsupported("type", .string(type))
        }
        return [part]
    }

    private static func dataURL(_ source: inout Fields) throws -> JSONValue {
        DataURL(mediaType: try source.requiredText("media_type"), data: try source.requiredText("data")).text
    }

    // MARK: - Options

    private static func tool(_ tool: inout Fields, _ hosted: inout HostedTools) throws -> JSONValue? {
        if let type = try tool.text("type"), type != "custom" {
            try hosted.drop(&tool, type: type)
            return nil
        }
        // Arguments are always streamed.
        tool.skip("eager_input_streaming")
        tool.drop("defer_loading", unless: false)
        let about = [try tool.text("description"), tool.take("input_examples").map { "Examples: \($0)" }]
        return .function(
            try tool.requiredText("name"), about: about.compactMap(\.self), parameters: tool.take("input_schema"),
            isStrict: tool.take("strict") == true)
    }

    /// OpenAI allows 64 characters, and Claude Code sends more.
    private static func user(_ metadata: inout Fields) throws -> JSONValue? {
        guard let id = try metadata.text("user_id") else { return nil }
        if id.utf8.count <= 64 { return .string(id) }
        metadata.noteDropped("user_id")
        return nil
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
        thinking.drop("display", unless: "summarized")
        switch try thinking.requiredText("type") {
        // Without an effort the model decides, and a model that cannot reason accepts the request.
        case "disabled", "adaptive": return nil
        case "enabled":
            let budget = thinking.take("budget_tokens")?.wholeNumber ?? 0
            return budget >= 4_096 ? "high" : budget >= 2_048 ? "medium" : "low"
        default:
            thinking.noteDropped("type")
            return nil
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
