import HyphaClient
import JSON
import ModelAPI

/// A request in another dialect than the client's, with Chat Completions as the intermediate form.
///
/// *Content* is anything that the model reads or may call, or that the client needs in the response. A request whose content would
/// be lost is refused. All other fields are *hints*: without a translation, they are dropped and named to the client.
struct Translation: Sendable {
    /// The hints that have a translation, which not every provider accepts.
    private static let optionalFields = [
        "reasoning_effort", "thinking", "verbosity", "temperature", "top_p", "top_k", "parallel_tool_calls", "user",
        "metadata", "safety_identifier", "service_tier", "prompt_cache_key", "cache_control",
    ]

    /// It has no model, and for Chat Completions no length limit.
    private(set) var body: JSONValue
    private(set) var dropped: DroppedHints
    /// The optional fields in `body`.
    private(set) var hints: [String] = []
    let encoder: any CompletionEncoder

    /// `length` is the length limit for Anthropic's API, which requires one.
    init(
        _ request: JSONValue, of offer: GatewayFrame.Offer, to target: ModelEndpoint, at provider: Provider,
        length: Int,
        omitting omitted: Set<String>
    ) throws {
        let log = Fields.Log(optionalTools: provider.optionalTools)
        switch offer.endpoint {
        case .responses:
            let (chat, tools) = try ResponsesToChat.request(request, isForMessages: target == .messages, log)
            (body, encoder) = (chat, ResponsesEncoder(request: request, tools: tools))
        case .messages: (body, encoder) = (try MessagesToChat.request(request, log), MessagesEncoder())
        default:
            (body, encoder) = (request, ChatEncoder(includesUsage: request["stream_options"]?["include_usage"] == true))
        }
        if target == .messages {
            body = try ChatToMessages.request(body, model: offer.route.model.text, maxTokens: length, log)
        }
        dropped = log.dropped
        var messages = ToolIDs.replacing(in: body["messages"]?.elements ?? []) { ToolIDs.isValid($0, at: target) }
        if target == .chat { messages = Self.simplified(messages, isForTemplate: provider.isLocalKind) }
        body = body.setting(["messages": .array(messages)])
        omit(omitted)
    }

    private mutating func omit(_ omitted: Set<String>) {
        var found: Set<String> = []
        func filtered(_ object: JSONValue, _ key: String) -> JSONValue {
            guard object[key] != nil else { return object }
            found.insert(key)
            return omitted.contains(key) ? object.setting([key: nil]) : object
        }
        let messages = body["messages"]?.elements?.map { filtered($0, "reasoning_content") }
        let tools = body["tools"]?.elements?.map { tool in
            tool["function"].map { tool.setting(["function": filtered($0, "strict")]) } ?? filtered(tool, "strict")
        }
        let output = body["output_config"].map { filtered($0, "effort") }
        body = Self.optionalFields.reduce(body, filtered).setting([
            "messages": messages.map { .array($0) }, "tools": tools.map { .array($0) },
            "output_config": output == [:] ? nil : output,
        ])
        hints = found.subtracting(omitted).sorted()
        for key in found.intersection(omitted).sorted() { dropped.add(key) }
    }

    /// Gives Chat messages the form that all servers accept: text is one string, and not a list of parts.
    ///
    /// Many chat templates of local models also require that a system message is the first, that roles alternate, and
    /// that every message has a content.
    private static func simplified(_ messages: [JSONValue], isForTemplate: Bool) -> [JSONValue] {
        var turns: [(role: JSONValue?, message: JSONValue, parts: [JSONValue])] = []
        for message in messages {
            var role = message["role"]
            if isForTemplate, role == "system", let last = turns.last, last.role != "system" { role = "user" }
            let parts = message["content"]?.elements ?? []
            if role == turns.last?.role, role == "system" || role == "user" && isForTemplate {
                turns[turns.count - 1].parts += parts
            } else {
                turns.append((role, message, parts))
            }
        }
        return turns.map { role, message, parts in
            let texts = parts.compactMap { $0["text"]?.string }
            let content: JSONValue =
                texts.count == parts.count ? .string(texts.joined(separator: "\n\n")) : .array(parts)
            let isNeeded = isForTemplate || !parts.isEmpty || message["tool_calls"] == nil
            return message.setting(["role": role, "content": isNeeded ? content : nil])
        }
    }
}

/// The names for the response header `Hypha-Dropped`. The client chooses them, so their bytes and their size are limited.
struct DroppedHints: Sendable {
    private static let maximumBytes = 1_000, maximumNameBytes = 100, more = "..."

    private var names: [String] = []

    var header: String? { names.isEmpty ? nil : names.joined(separator: ", ") }

    mutating func add(_ name: @autoclosure () -> String) {
        guard names.last != Self.more else { return }
        let bytes = name().utf8.prefix(Self.maximumNameBytes).map {
            $0.isInIdentifier || ".[]".utf8.contains($0) ? $0 : UInt8(ascii: "?")
        }
        let name = String(decoding: bytes, as: UTF8.self)
        guard !name.isEmpty, !names.contains(name) else { return }
        names.append(names.reduce(bytes.count) { $0 + $1.utf8.count + 2 } <= Self.maximumBytes ? name : Self.more)
    }
}
