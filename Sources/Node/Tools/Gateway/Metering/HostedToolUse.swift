import HyphaClient
import JSON
import ModelAPI

/// The tools of a request that the provider runs, and the most input that they can add.
///
/// After each call of such a tool, the model reads its context again, with all results so far, and the provider bills
/// that as input. So under a budget the calls must have a limit, and all those readings are reserved.
struct HostedToolUse: Sendable {
    /// The number of calls to assume for a request without a valid limit.
    static let mostCalls = 1_000
    /// Anthropic pauses a turn after this many readings, whatever the tools are.
    private static let readingsOfMessages = 10
    /// Prefixes of the types of tools that the client runs.
    private static let clientTools = [
        "function", "custom", "bash", "text_editor", "computer", "memory", "local_shell", "apply_patch", "namespace",
    ]
    /// Prefixes of the types of tools for which the provider chooses the size of a result. With any other, such as an
    /// MCP server, the caller can fill the context.
    private static let searches = ["web_search", "tool_search"]
    /// Prefixes of the types of Anthropic's tools that have `max_uses`.
    private static let countedTools = ["web_search", "web_fetch", "advisor"]

    private typealias Tool = (type: String, definition: JSONValue)

    /// The fields to set in a request that has no limit of its own.
    private(set) var changes: [String: JSONValue] = [:]
    /// The limit in `changes`.
    private(set) var addedLimit: Int?
    /// The most calls.
    private(set) var calls = 0
    /// The most readings after the first.
    private var readings = 0
    private var ownTokens = 0, tokensPerCall = 0, contextTokens = 0
    /// Whether the response shows each call as it begins.
    private var showsCalls = false

    var reservedTokens: Int { tokens(of: calls) }

    init() {}

    /// `ownTokens` is the most that the prompt and the output can have.
    ///
    /// - Throws: an `AttemptFailure` if the request `isBudgeted`, and its calls cannot be limited.
    init(
        _ request: JSONValue, at endpoint: ModelEndpoint, of provider: Provider, ownTokens: Int, contextTokens: Int,
        isBudgeted: Bool
    ) throws(AttemptFailure) {
        // LiteLLM lets `extra_body` override the request's own fields.
        let objects = [request, request["extra_body"] ?? .null]
        let choices = objects.flatMap { Self.values("tool_choice", in: $0) }
        let mayCall = choices.isEmpty || choices.contains { $0 != "none" && Self.values("type", in: $0) != ["none"] }
        let tools = objects.flatMap(Self.tools).filter { tool in
            // Coding agents offer web search even to local servers, which bill none.
            let isFree = provider.isLocalKind && tool.type.hasPrefix("web_search")
            return !isFree && (mayCall || tool.type == "web_search_options")
        }
        guard endpoint.generatesText, endpoint != .compact, !tools.isEmpty else { return }
        (self.ownTokens, self.contextTokens) = (ownTokens, contextTokens)
        let onlySearches = tools.allSatisfy { tool in Self.searches.contains(where: tool.type.hasPrefix) }
        tokensPerCall = onlySearches ? provider.hostedToolTokens : contextTokens
        showsCalls = request["stream"] == true && (endpoint == .responses || endpoint == .messages)
        switch endpoint {
        case .responses: limitAll(in: objects, to: provider.hostedToolCalls)
        case .messages: limitEach(of: tools, in: request, to: provider.hostedToolCalls)
        default:
            if isBudgeted, let tool = tools.first(where: { $0.type != "web_search_options" }) {
                throw AttemptFailure(
                    .unsupported,
                    "\(endpoint.path) cannot limit the calls of the hosted tool \(tool.type.shown), so a budget cannot "
                        + "cover them; remove the tool, or use /v1/responses or /v1/messages")
            }
            (calls, readings) = (1, 1)
        }
        if !isBudgeted { (changes, addedLimit) = ([:], nil) }
    }

    /// Responses has one limit for all tools.
    private mutating func limitAll(in objects: [JSONValue], to standard: Int) {
        var objects = objects
        if Self.lacks("max_tool_calls", objects[0]) {
            (changes["max_tool_calls"], addedLimit) = (.number(standard), standard)
            objects[0] = .members(["max_tool_calls": .number(standard)])
        }
        calls = objects.flatMap { Self.limits("max_tool_calls", in: $0) }.max() ?? Self.mostCalls
        readings = calls
    }

    /// Messages has a limit for each of some tools.
    private mutating func limitEach(of tools: [Tool], in request: JSONValue, to standard: Int) {
        func isCounted(_ type: String?) -> Bool { Self.countedTools.contains { type?.hasPrefix($0) == true } }
        let listed = request["tools"]?.elements ?? []
        let unlimited = listed.filter { isCounted($0["type"]?.string) && Self.lacks("max_uses", $0) }
        if !unlimited.isEmpty {
            let limited = listed.map {
                unlimited.contains($0) ? $0.setting(["max_uses": nil, "max_uses": .number(standard)]) : $0
            }
            (changes["tools"], addedLimit) = (.array(limited), standard)
        }
        for (type, definition) in tools {
            let stated = isCounted(type) ? Self.limits("max_uses", in: definition).max() : nil
            calls += unlimited.contains(definition) ? standard : stated ?? Self.mostCalls
        }
        readings = min(calls, Self.readingsOfMessages)
    }

    /// The input that the tools may have added once a response has shown this many calls.
    func usedTokens(shownCalls: Int) -> Int { tokens(of: showsCalls ? min(shownCalls, calls) : calls) }

    /// The tokens of all readings after the first. If there are fewer readings than calls, the first calls are parallel.
    private func tokens(of calls: Int) -> Int {
        let sizes = (0..<min(calls, readings)).map { min(contextTokens, ownTokens + (calls - $0) * tokensPerCall) }
        // Leaves room for the prompt in the range of valid counts.
        return min(sizes.reduce(0, +), TokenUsage.range.upperBound / 2)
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

    private static func tools(in object: JSONValue) -> [Tool] {
        var found: [Tool] = ["mcp_servers", "web_search_options"].compactMap { key in
            values(key, in: object).contains { $0 != .null && $0 != .array([]) } ? (key, .null) : nil
        }
        for tool in object["tools"]?.elements ?? [] {
            let types = values("type", in: tool).compactMap(\.string)
            found += types.filter { isHosted(tool, type: $0) }.map { ($0, tool) } + tools(in: tool)
        }
        return found
    }

    private static func lacks(_ key: String, _ object: JSONValue) -> Bool {
        values(key, in: object) == (object[key] == nil ? [] : [.null])
    }

    /// The limits that an object states. Servers may read any value but a positive number as "no limit".
    private static func limits(_ key: String, in object: JSONValue) -> [Int] {
        values(key, in: object).map { $0.wholeNumber.flatMap { (1...mostCalls).contains($0) ? $0 : nil } ?? mostCalls }
    }

    /// Servers disagree about which of two fields with one name counts, and about the case of names.
    private static func values(_ key: String, in object: JSONValue) -> [JSONValue] {
        guard case .object(let fields) = object else { return [] }
        return fields.filter { VendorJSON.folded($0.key) == key }.map(\.value)
    }
}
