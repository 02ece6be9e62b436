import HyphaClient
import JSON
import ModelAPI

/// The tools of a request that the provider runs.
///
/// The provider bills their results as input, and a request cannot limit their size. The worst case would exceed most
/// budgets, so each call counts as a fixed amount, and a stream reserves it when the call begins.
struct HostedToolUse: Sendable {
    /// The most calls to reserve for a request's own limit. Anthropic pauses a turn after this many iterations.
    private static let highestLimit = 10
    /// Prefixes of the types of tools that the client runs.
    private static let clientTools = [
        "function", "custom", "bash", "text_editor", "computer", "memory", "local_shell", "apply_patch", "namespace",
    ]

    private var tokensPerCall = 0
    /// The calls to reserve for at the start.
    private var calls = 0
    /// Whether the response shows each call as it begins.
    private var showsCalls = false

    var reservedTokens: Int { tokens(of: calls) }

    init() {}

    init(_ request: JSONValue, at endpoint: ModelEndpoint, of provider: Provider) {
        // LiteLLM lets `extra_body` override the request's own fields.
        let extra = request["extra_body"] ?? .null
        // Coding agents offer web search even to local servers, which bill none.
        let tools = (Self.tools(in: request) + Self.tools(in: extra)).filter {
            !provider.isLocalKind || !$0.type.hasPrefix("web_search")
        }
        guard endpoint.generatesText, endpoint != .compact, !tools.isEmpty else { return }
        tokensPerCall = provider.hostedToolTokens
        showsCalls = request["stream"] == true && (endpoint == .responses || endpoint == .messages)
        let choices = Self.values("tool_choice", in: request) + Self.values("tool_choice", in: extra)
        if !choices.isEmpty, choices.allSatisfy({ $0 == "none" || Self.values("type", in: $0) == ["none"] }) {
            calls = tools.count { $0.type == "web_search_options" }
        } else if showsCalls {
            calls = tools.count
        } else {
            calls = max(tools.reduce(0) { $0 + $1.uses }, Self.limit("max_tool_calls", in: request))
        }
    }

    /// The input that the tools are assumed to have added once a response has shown this many calls.
    func usedTokens(shownCalls: Int) -> Int { tokens(of: showsCalls ? shownCalls : calls) }

    /// Leaves room for the prompt in the range of valid counts.
    private func tokens(of calls: Int) -> Int { min(calls * tokensPerCall, TokenUsage.range.upperBound / 2) }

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

    private static func tools(in object: JSONValue) -> [(type: String, uses: Int)] {
        guard case .object(let fields) = object else { return [] }
        let keys = ["mcp_servers", "web_search_options"].filter { key in
            fields.contains { VendorJSON.folded($0.key) == key && $0.value != .null && $0.value != .array([]) }
        }
        var found = keys.map { (type: $0, uses: 1) }
        for tool in object["tools"]?.elements ?? [] {
            if let type = values("type", in: tool).compactMap(\.string).first(where: { isHosted(tool, type: $0) }) {
                found.append((type, limit("max_uses", in: tool)))
            }
            found += tools(in: tool)
        }
        return found
    }

    private static func limit(_ key: String, in object: JSONValue) -> Int {
        max(1, min(object[key]?.wholeNumber ?? 1, highestLimit))
    }

    /// Servers disagree about which of two fields with one name counts.
    private static func values(_ key: String, in object: JSONValue) -> [JSONValue] {
        guard case .object(let fields) = object else { return [] }
        return fields.filter { $0.key == key }.map(\.value)
    }
}
