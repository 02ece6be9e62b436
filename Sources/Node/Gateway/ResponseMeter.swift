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
    private let typicalPromptTokens: Int
    private var reported = TokenUsage()
    /// Whether `reported` is final. Anthropic's streams report the prompt first.
    private(set) var hasUsage = false
    /// Whether a choice has had a finish reason.
    private var hasStopped = false
    private var outputBytes = 0

    var hasOutput: Bool { outputBytes > 0 }

    init(_ endpoint: ModelEndpoint, typicalPromptTokens: Int) {
        (self.endpoint, self.typicalPromptTokens) = (endpoint, typicalPromptTokens)
    }

    /// The reported usage, or else an estimate from the text.
    var usage: TokenUsage {
        guard !hasUsage else { return reported }
        var usage = reported
        if usage.promptTokens == 0 { usage.promptTokens = typicalPromptTokens }
        usage.completionTokens = max(usage.completionTokens, (outputBytes + 3) / 4)
        return usage
    }

    /// Reads a whole response. Throws if it reports an error despite its status.
    mutating func read(response: JSONValue) throws(AttemptFailure) {
        note(response["usage"])
        try Self.checkForError(in: response)
        if !hasUsage {
            outputBytes = Self.textBytes(
                in: response["choices"] ?? response["content"] ?? response["output"] ?? response["text"] ?? .null)
        }
    }

    /// Reads the data of one event. Throws if it reports an error.
    mutating func read(event: JSONValue) throws(AttemptFailure) -> Event {
        let type = event["type"]?.string ?? ""
        let choices = event["choices"]?.elements
        let stops = choices?.contains { $0["finish_reason"]?.string != nil } ?? false
        // Some servers report the usage so far in every chunk.
        note(event["usage"] ?? event["response"]?["usage"], isFinal: choices?.isEmpty ?? true || stops || hasStopped)
        if type == "message_start" { note(event["message"]?["usage"], isFinal: false) }
        try Self.checkForError(in: event["response"] ?? event)
        if let choices {
            guard !choices.isEmpty else { return hasUsage ? .usageOnly : .preamble }
            let bytes = Self.textBytes(in: .array(choices))
            if bytes > 0, !stops { hasUsage = false }
            (outputBytes, hasStopped) = (outputBytes + bytes, hasStopped || stops)
            return bytes > 0 || stops || choices.contains { $0["delta"]?["audio"] != nil } ? .output : .preamble
        }
        outputBytes += event["delta"].map { $0.string?.utf8.count ?? Self.textBytes(in: $0) } ?? 0
        switch type {
        case "ping", "keepalive": return .keepAlive
        case "message_stop", "response.completed", "response.incomplete": return .last
        case "message_start", "content_block_start", "response.created", "response.queued", "response.in_progress",
            "response.output_item.added", "response.content_part.added":
            return .preamble
        default: return .output
        }
    }

    private mutating func note(_ usage: JSONValue?, isFinal: Bool = true) {
        guard let usage else { return }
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
        hasUsage = hasUsage || isFinal
    }

    private static func checkForError(in value: JSONValue) throws(AttemptFailure) {
        guard let error = value["error"].flatMap({ $0 == .null ? nil : $0 }) ?? (value["type"] == "error" ? value : nil)
        else { return }
        let kind = [error["type"], error["code"]].compactMap { $0?.plain }.joined(separator: " ")
        let message = error["message"]?.string ?? error.plain
        if kind.contains("invalid") || kind.contains("context_length") || kind.contains("400") {
            throw AttemptFailure(.refused, message, status: 400)
        }
        throw AttemptFailure(
            .transient, message, status: kind.contains("overloaded") ? 529 : kind.contains("rate_limit") ? 429 : 500)
    }

    private static let textKeys: Set = [
        "content", "text", "refusal", "reasoning", "reasoning_content", "thinking", "arguments", "partial_json", "name",
        "",
    ]

    private static func textBytes(in value: JSONValue, key: String = "") -> Int {
        switch value {
        case .string(let text): textKeys.contains(key) ? text.utf8.count : 0
        case .array(let elements): elements.reduce(0) { $0 + textBytes(in: $1, key: "element") }
        case .object(let fields): fields.reduce(0) { $0 + textBytes(in: $1.value, key: $1.key) }
        case .null, .bool, .number: 0
        }
    }
}
