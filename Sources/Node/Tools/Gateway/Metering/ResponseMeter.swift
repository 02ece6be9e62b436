import CLISupport
import HyphaClient
import JSON
import ModelAPI

/// Reads a provider's response for its usage, its first token and its end, without changing it.
struct ResponseMeter {
    /// The role of one event in a stream.
    enum Event {
        case keepAlive
        /// It has no output, so the stream can still be abandoned for another provider.
        case preamble
        case output
        /// The extra chunk of `stream_options.include_usage`.
        case usageOnly
        case last
    }

    private let endpoint: ModelEndpoint
    private let estimate: GatewayFrame.Estimate
    private let tools: HostedToolUse
    private let otherModels: OtherModels
    private var reported = TokenUsage()
    /// The model that the response names, and the parts of `reported` for which the provider names one.
    private var model: String?, iterations: [(model: String?, tokens: TokenUsage)] = []
    /// Whether `reported` is final. Anthropic's streams report the prompt first.
    private(set) var hasUsage = false
    /// Whether a choice has had a finish reason.
    private var hasStopped = false
    private var output: OutputTally
    /// The calls of hosted tools that a stream has shown.
    private var toolCalls = 0
    /// The provider's id for the response.
    private(set) var id: String?

    var upperOutputTokens: Int { max(usage.completionTokens, output.total.upper) }
    var hasOutput: Bool { output.total.upper > 0 }
    /// The input that hosted tools may have added so far.
    var toolTokens: Int { tools.usedTokens(shownCalls: toolCalls) }

    init(_ request: ProviderRequest, began: ContinuousClock.Instant) {
        (endpoint, estimate, output) = (request.target, request.estimate, OutputTally(began: began))
        tools = request.isTranslated ? HostedToolUse() : request.hostedTools
        otherModels = request.isTranslated ? OtherModels() : request.otherModels
    }

    /// The parts of `usage` that belong to the request's other models.
    var otherUsage: [Name: TokenUsage] { otherModels.usage(in: iterations.isEmpty ? [(model, usage)] : iterations) }

    /// The most that the provider may bill for a response without a final usage. `limit` covers all choices.
    func bound(limit: Int, isComplete: Bool) -> TokenUsage {
        var usage = reported
        if usage.promptTokens == 0 { usage.promptTokens = estimate.inputTokens }
        usage.promptTokens = min(usage.promptTokens + toolTokens, TokenUsage.range.upperBound)
        var written = max(reported.completionTokens, output.visible(choices: estimate.choices))
        if !isComplete || !hasOutput { written += estimate.choices * output.unseen(at: .now) }
        usage.completionTokens = max(reported.completionTokens, min(written, limit, TokenUsage.range.upperBound))
        return usage
    }

    /// The reported usage, or else an estimate from the text.
    var usage: TokenUsage {
        guard !hasUsage else { return reported }
        var usage = reported
        if usage.promptTokens == 0 { usage.promptTokens = estimate.typicalInputTokens }
        usage.completionTokens = max(usage.completionTokens, output.typical)
        return usage
    }

    /// Reads a whole response. Throws if it reports an error despite its status.
    mutating func read(response: JSONValue) throws(AttemptFailure) {
        (id, model) = (response["id"]?.string, response["model"]?.string)
        note(response["usage"])
        try Self.checkForError(in: response)
        if !hasUsage {
            let rest = response["content"] ?? response["output"] ?? response["text"] ?? .null
            for (index, choice) in (response["choices"]?.elements ?? [rest]).enumerated() {
                output.add(Self.size(of: choice), choice: index, now: .now)
            }
        }
    }

    /// Reads the data of one event. Throws if it reports an error.
    mutating func read(event: JSONValue) throws(AttemptFailure) -> Event {
        let type = event["type"]?.string ?? ""
        let choices = event["choices"]?.elements
        id = id ?? event["response"]?["id"]?.string
        model = (event["message"] ?? event["response"] ?? event)["model"]?.string ?? model
        let stops = choices?.contains { $0["finish_reason"]?.string != nil } ?? false
        // Some servers report the usage so far in every chunk.
        note(event["usage"] ?? event["response"]?["usage"], isFinal: choices?.isEmpty ?? true || stops || hasStopped)
        if type == "message_start" { note(event["message"]?["usage"], isFinal: false) }
        try Self.checkForError(in: event["response"] ?? event)
        if let choices {
            guard !choices.isEmpty else { return hasUsage ? .usageOnly : .preamble }
            let before = output.total.upper
            for choice in choices {
                let isSummary = choice["delta"]?["reasoning"]?.string?.isEmpty == false
                output.add(
                    Self.size(of: choice), choice: choice["index"]?.wholeNumber ?? 0, isSummary: isSummary, now: .now)
            }
            let hasText = output.total.upper > before
            if hasText, !stops { hasUsage = false }
            hasStopped = hasStopped || stops
            return hasText || stops || choices.contains { $0["delta"]?["audio"] != nil } ? .output : .preamble
        }
        if HostedToolUse.beginsCall(event, type: type) { toolCalls += 1 }
        if let delta = event["delta"] {
            let isSummary = type.hasPrefix("response.reasoning_summary") || delta["thinking"] != nil
            output.add(Self.size(of: delta), isSummary: isSummary, now: .now)
        }
        switch type {
        case "ping", "keepalive": return .keepAlive
        case "message_stop", "response.completed", "response.incomplete": return .last
        case "message_start", "content_block_start", "response.created", "response.queued", "response.in_progress",
            "response.output_item.added", "response.content_part.added":
            return .preamble
        default: return .output
        }
    }

    /// Anthropic bills each of a response's `iterations`, and leaves some, such as a compaction, out of the totals.
    private static func includingIterations(_ usage: JSONValue) -> JSONValue {
        guard let iterations = usage["iterations"]?.elements else { return usage }
        var usage = usage
        for key in ["input_tokens", "output_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"] {
            let sum = iterations.compactMap { $0[key]?.double?.whole(in: 0...1 << 32) }.reduce(0, +)
            if Double(sum) > usage[key]?.double ?? 0 { usage = usage.setting([key: .number(sum)]) }
        }
        return usage
    }

    private static func tokens(ofIteration part: JSONValue) -> TokenUsage {
        func count(_ key: String) -> Int { part[key]?.double?.whole(in: 0...1 << 32) ?? 0 }
        var tokens = TokenUsage(promptTokens: count("input_tokens"), completionTokens: count("output_tokens"))
        tokens.cachedTokens = count("cache_read_input_tokens")
        tokens.cacheWriteTokens = count("cache_creation_input_tokens")
        tokens.promptTokens += tokens.cachedTokens + tokens.cacheWriteTokens
        return tokens
    }

    private mutating func note(_ usage: JSONValue?, isFinal: Bool = true) {
        if let parts = usage?["iterations"]?.elements {
            iterations = parts.map { ($0["model"]?.string, Self.tokens(ofIteration: $0)) }
        }
        guard let usage = usage.map(Self.includingIterations) else { return }
        func count(_ value: JSONValue?) -> Int? { value?.double.map { $0.whole(in: TokenUsage.range) } }
        let details = usage["prompt_tokens_details"] ?? usage["input_tokens_details"]
        let (prompt, completion) = (
            count(usage["prompt_tokens"] ?? usage["input_tokens"]),
            count(usage["completion_tokens"] ?? usage["output_tokens"])
        )
        // Servers that cannot count send zeros.
        guard prompt ?? 0 > 0 || completion ?? 0 > 0 else { return }
        let uncached = reported.promptTokens - reported.cachedTokens - reported.cacheWriteTokens
        reported.cachedTokens =
            count(usage["cache_read_input_tokens"] ?? details?["cached_tokens"]) ?? reported.cachedTokens
        reported.cacheWriteTokens =
            count(usage["cache_creation_input_tokens"] ?? details?["cache_write_tokens"]) ?? reported.cacheWriteTokens
        // Anthropic counts cached tokens beside the input tokens, and OpenAI among them.
        let total =
            endpoint.isAnthropic
            ? (prompt ?? uncached) + reported.cachedTokens + reported.cacheWriteTokens : prompt ?? reported.promptTokens
        reported.promptTokens = min(total, TokenUsage.range.upperBound)
        reported.completionTokens = completion ?? reported.completionTokens
        // Some providers count reasoning tokens only in the total.
        if prompt != nil, let completion, let sum = count(usage["total_tokens"]) {
            reported.completionTokens = max(completion, sum - reported.promptTokens)
        }
        hasUsage = hasUsage || isFinal
    }

    private static func checkForError(in value: JSONValue) throws(AttemptFailure) {
        for choice in value["choices"]?.elements ?? [] where choice["finish_reason"] == "error" {
            try checkForError(in: choice)
        }
        guard let error = value["error"].flatMap({ $0 == .null ? nil : $0 }) ?? (value["type"] == "error" ? value : nil)
        else { return }
        let kind = [error["type"], error["code"]].compactMap { $0?.plain }.joined(separator: " ")
        let message = ProviderError.reason(in: value) ?? error.plain
        if kind.contains("invalid") || kind.contains("context_length") || kind.contains("400") {
            throw AttemptFailure(.refused, message, status: 400)
        }
        throw AttemptFailure(
            .transient, message, status: kind.contains("overloaded") ? 529 : kind.contains("rate_limit") ? 429 : 500)
    }

    private static let textKeys: Set = [
        "content", "text", "refusal", "reasoning", "reasoning_content", "thinking", "arguments", "partial_json", "name",
        "transcript", "",
    ]

    private static func size(of value: JSONValue, key: String = "") -> TextSize {
        switch value {
        case .string(let text) where textKeys.contains(key): text == " " ? TextSize(upper: 1) : TextSize(text)
        case .object where key == "input": TextSize(value.plain)
        case .array(let elements): elements.reduce(into: TextSize()) { $0 += size(of: $1, key: "element") }
        case .object(let fields): fields.reduce(into: TextSize()) { $0 += size(of: $1.value, key: $1.key) }
        case .null, .bool, .number, .string: TextSize()
        }
    }
}
