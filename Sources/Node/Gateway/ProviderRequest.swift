import HyphaClient
import JSON
import ModelAPI
import Transport

/// A client's request, checked and ready to be sent to one provider.
///
/// If the provider speaks the request's dialect, only three things change: the model's name, the length cap of a
/// request under a budget, and `stream_options.include_usage`, without which a Chat stream has no token counts.
/// Otherwise the request is translated, with Chat Completions as the intermediate form.
struct ProviderRequest: Sendable {
    /// The limit on JSON values, each of which takes far more memory than its text.
    private static let maximumValues = 1_000_000
    /// All fields by which some server limits the length, and those by which it multiplies it.
    private static let lengthFields = ["max_tokens", "max_completion_tokens", "max_output_tokens", "n_predict"]
    private static let choiceFields = ["n", "best_of", "n_cmpl"]

    let offer: GatewayFrame.Offer
    let provider: Provider
    /// The endpoint at the provider. It differs from the client's if the request is translated.
    let target: ModelEndpoint
    private(set) var estimate = GatewayFrame.Estimate()
    /// The prompt tokens to count if the provider reports none.
    private(set) var typicalPromptTokens = 0
    private(set) var isStream = false, includesUsage = false
    /// The client's JSON or multipart body, until `take` has used it.
    private var json = JSONValue.null, form: [UInt8] = []
    /// The client's own length limit.
    private var length: Int?

    var isTranslated: Bool { target != offer.endpoint }

    init(_ offer: GatewayFrame.Offer, body: [UInt8], for provider: Provider) throws {
        (self.offer, self.provider, target) = (offer, provider, try Self.target(of: offer.endpoint, at: provider))
        let size: PromptSize
        if offer.endpoint.isMultipart {
            let model = try RequestedModel(in: body.span.bytes, offer.endpoint, contentType: offer.contentType)
            form =
                body[..<model.range.lowerBound] + Array(offer.route.model.text.utf8) + body[model.range.upperBound...]
            size = PromptSize(audioBytes: body.count)
            estimate.outputTokens = size.upper
        } else {
            guard body.count < Self.maximumValues || Self.countValues(in: body) <= Self.maximumValues else {
                throw AttemptFailure(.invalid, "the request has more than \(Self.maximumValues) JSON values")
            }
            json = try JSONValue(request: body.span.bytes)
            size = PromptSize(json)
            try readLength()
        }
        (estimate.inputTokens, typicalPromptTokens) = (size.upper, size.typical)
        // Speech is priced by the character.
        if target == .speech {
            (estimate.inputTokens, typicalPromptTokens) = (body.count, json["input"]?.string?.unicodeScalars.count ?? 0)
        }
        (isStream, includesUsage) = (json["stream"] == true, json["stream_options"]?["include_usage"] == true)
        guard json["background"] ?? false == false || json["background"] == .null else {
            throw AttemptFailure(
                .invalid, "background: the cost of such a response cannot be counted; use stream instead")
        }
        // A request without a translation is refused before anything is reserved for it.
        if isTranslated { _ = try translated(length: estimate.outputTokens) }
    }

    private static func target(of endpoint: ModelEndpoint, at provider: Provider) throws(AttemptFailure)
        -> ModelEndpoint
    {
        let options: [(Provider.Dialect, ModelEndpoint)] =
            switch endpoint {
            case .chat: [(.chat, .chat), (.messages, .messages)]
            case .responses: [(.responses, .responses), (.chat, .chat), (.messages, .messages)]
            case .messages: [(.messages, .messages), (.chat, .chat)]
            case .countTokens: [(.messages, endpoint)]
            case .completions, .embeddings, .speech, .transcriptions, .translations:
                [(.chat, endpoint), (.responses, endpoint)]
            }
        guard let found = options.first(where: { provider.speaks($0.0) }) else {
            throw AttemptFailure(.unsupported, "it has no \(endpoint.path); use another model")
        }
        return found.1
    }

    private static func countValues(in body: [UInt8]) -> Int {
        var (count, isInString, isEscaped) = (0, false, false)
        for byte in body {
            if byte == 34, !isEscaped { isInString.toggle() }
            isEscaped = byte == 92 && !isEscaped
            if !isInString, byte == 44 || byte == 91 || byte == 123 { count += 1 }
        }
        return count
    }

    /// Finds the most output that the request allows. A value that a provider might read in its own way is refused.
    private mutating func readLength() throws(AttemptFailure) {
        func number(_ key: String, in range: ClosedRange<Int>) throws(AttemptFailure) -> Int? {
            guard let value = json[key], value != .null else { return nil }
            guard let number = value.wholeNumber, range.contains(number) else {
                throw AttemptFailure(
                    .invalid, "\(key): expected an integer from \(range.lowerBound) to \(range.upperBound)")
            }
            return number
        }
        let own: [String] =
            switch offer.endpoint {
            case .chat: ["max_tokens", "max_completion_tokens"]
            case .messages, .completions: ["max_tokens"]
            case .responses: ["max_output_tokens"]
            case .countTokens, .embeddings, .speech, .transcriptions, .translations: []
            }
        guard !own.isEmpty else { return }
        var longest = 0
        for key in Self.lengthFields {
            guard let number = try number(key, in: 1...100_000_000) else { continue }
            longest = max(longest, number)
            if own.contains(key) { length = max(length ?? 0, number) }
        }
        // A list of prompts is completed one by one.
        var choices = offer.endpoint == .completions ? json["prompt"]?.elements?.count { $0.double == nil } ?? 1 : 1
        var most = 1
        for key in Self.choiceFields { most = max(most, try number(key, in: 1...128) ?? 1) }
        choices = max(1, choices) * most
        guard choices <= GatewayFrame.Estimate.maximumChoices else {
            throw AttemptFailure(
                .invalid, "the request asks for more than \(GatewayFrame.Estimate.maximumChoices) completions")
        }
        guard length != nil || longest == 0 else {
            throw AttemptFailure(
                .invalid,
                "\(own[0]): required, because \(offer.endpoint.path) does not define the length limit in this request")
        }
        (estimate.choices, estimate.needsCap) = (choices, length == nil)
        estimate.outputTokens = length == nil ? provider.maxOutputTokens : longest
    }

    private func translated(length: Int?) throws -> JSONValue {
        let chat =
            switch offer.endpoint {
            case .responses: try ResponsesToChat.request(json, isForMessages: target == .messages)
            case .messages: try MessagesToChat.request(json)
            default: json
            }
        guard target == .messages else { return chat.setting([provider.lengthField: length.map { .number($0) }]) }
        return try ChatToMessages.request(
            chat, model: offer.route.model.text, maxTokens: length ?? provider.maxOutputTokens)
    }

    /// Returns the HTTP request, and a translator for its response if one is needed. It releases the body, because a
    /// response can take minutes.
    mutating func take(cap: Int?) throws -> (request: [UInt8], translator: ResponseTranslator?) {
        defer { (json, form) = (.null, []) }
        guard !target.isMultipart else {
            return (provider.request("POST", target.rawValue, contentType: offer.contentType, body: form), nil)
        }
        var body = isTranslated ? try translated(length: length ?? cap) : json
        if !isTranslated, let cap {
            let field =
                target == .chat ? provider.lengthField : target == .responses ? "max_output_tokens" : "max_tokens"
            body = body.setting([field: .number(cap)])
        }
        if target == .chat, provider.needsMaxTokens, let length, body["max_tokens"]?.wholeNumber == nil {
            body = body.setting(["max_tokens": .number(length)])
        }
        body = body.setting(["model": .name(offer.route.model)])
        if isStream, target == .chat || target == .completions {
            let options = body["stream_options"].flatMap { $0 == .null ? nil : $0 } ?? [:]
            body = body.setting(["stream_options": options.setting(["include_usage": true])])
        }
        let features = offer.headers.filter {
            !isTranslated && $0.key.text.hasPrefix("anthropic") == target.isAnthropic
        }
        let request = provider.request(
            "POST", target.rawValue, features: features, contentType: "application/json", body: body.encoded())
        guard isTranslated else { return (request, nil) }
        let encoder: any CompletionEncoder =
            switch offer.endpoint {
            case .responses: ResponsesEncoder(request: json)
            case .messages: MessagesEncoder()
            default: ChatEncoder(includesUsage: includesUsage)
            }
        let decoder: any CompletionDecoder = target == .messages ? MessagesDecoder() : ChatDecoder()
        return (
            request,
            ResponseTranslator(from: decoder, to: encoder, createdSeconds: Int(WallClock.milliseconds() / 1_000))
        )
    }
}
