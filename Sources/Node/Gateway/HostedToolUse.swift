import HyphaClient
import JSON
import ModelAPI

/// The tools of a request that the provider runs.
///
/// After each call of such a tool, the model reads its whole context again, and the provider may bill that as input.
/// A request cannot limit the size of the results, and only some requests can limit the number of calls.
struct HostedToolUse: Sendable {
    private enum Control: Sendable {
        case maxToolCalls
        /// `max_uses` of the tool with this index.
        case maxUses(Int)
    }

    /// Anthropic pauses a turn after this many iterations.
    private static let iterations = 10
    /// The calls that are reserved for in the Responses API, which has no limit by default.
    private static let assumedCalls = 15
    private static let highestLimit = 10_000
    /// OpenAI's limit on the context of a web search.
    private static let searchTokens = 128_000
    /// Prefixes of the types of tools that the client runs.
    private static let clientTools = [
        "function", "custom", "bash", "text_editor", "computer", "memory", "local_shell", "apply_patch", "namespace",
    ]

    /// Whether all of them search the web or the request's own tools, so that a client cannot supply large results.
    let onlySearch: Bool
    private var control: Control?
    private var loop = GatewayFrame.ToolLoop()

    /// Returns nil if the request has none.
    init?(of request: JSONValue, at endpoint: ModelEndpoint) {
        // LiteLLM lets `extra_body` override the request's own fields.
        let extra = request["extra_body"] ?? .null
        let types = Self.types(in: request) + Self.types(in: extra)
        guard endpoint.generatesText, endpoint != .compact, !types.isEmpty else { return nil }
        onlySearch = types.allSatisfy { $0.hasPrefix("web_search") || $0.hasPrefix("tool_search") }
        loop.calls =
            endpoint == .responses ? Self.assumedCalls : types == ["web_search_options"] ? 1 : Self.iterations
        guard extra["tools"] == nil, extra["max_tool_calls"] == nil else { return }
        let tools = request["tools"]?.elements ?? []
        if endpoint == .responses {
            let own = Self.limit("max_tool_calls", in: request)
            (control, loop.calls, loop.limit) = (.maxToolCalls, own ?? loop.calls, own == nil ? .assumed : .requested)
        } else if endpoint == .messages, types.count == 1, types[0].hasPrefix("web_"),
            let index = tools.firstIndex(where: { $0["type"]?.string == types[0] })
        {
            let own = Self.limit("max_uses", in: tools[index])
            (control, loop.calls, loop.limit) = (.maxUses(index), min(own ?? .max, loop.calls), .requested)
        }
    }

    func loop(promptTokens: Int, contextTokens: Int) -> GatewayFrame.ToolLoop {
        var loop = loop
        loop.tokensPerCall = onlySearch ? min(contextTokens, promptTokens + Self.searchTokens) : contextTokens
        return loop
    }

    /// The fields that make the provider stop after `calls`.
    func capping(_ request: JSONValue, at calls: Int) -> [String: JSONValue] {
        switch control {
        case nil: return [:]
        case .maxToolCalls: return ["max_tool_calls": .number(calls)]
        case .maxUses(let index):
            var tools = request["tools"]?.elements ?? []
            tools[index] = tools[index].setting(["max_uses": nil, "max_uses": .number(calls)])
            return ["tools": .array(tools)]
        }
    }

    /// Whether an event of a stream begins the call of a hosted tool.
    static func beginsCall(_ event: JSONValue, type: String) -> Bool {
        if type == "content_block_start" {
            return event["content_block"]?["type"]?.string?.hasSuffix("_tool_use") == true
        }
        guard type == "response.output_item.added", let item = event["item"], let kind = item["type"]?.string else {
            return false
        }
        return kind.hasSuffix("_call") && isHosted(item, type: String(kind.dropLast(5)))
    }

    private static func isHosted(_ tool: JSONValue, type: String) -> Bool {
        switch type {
        case "shell": tool["environment"]?["type"] ?? "local" != "local"
        case "tool_search": tool["execution"] != "client"
        default: !clientTools.contains(where: type.hasPrefix)
        }
    }

    private static func types(in object: JSONValue) -> [String] {
        var found = ["mcp_servers", "web_search_options"].filter { ![.null, .array([])].contains(object[$0] ?? .null) }
        for tool in object["tools"]?.elements ?? [] {
            found += values("type", in: tool).compactMap(\.string).filter { isHosted(tool, type: $0) } + types(in: tool)
        }
        return found
    }

    private static func limit(_ key: String, in object: JSONValue) -> Int? {
        let all = values(key, in: object)
        guard all.count == 1, let limit = all[0].wholeNumber, limit > 0 else { return nil }
        return min(limit, highestLimit)
    }

    /// Servers disagree about which of two fields with one name counts.
    private static func values(_ key: String, in object: JSONValue) -> [JSONValue] {
        guard case .object(let fields) = object else { return [] }
        return fields.filter { $0.key == key }.map(\.value)
    }
}
