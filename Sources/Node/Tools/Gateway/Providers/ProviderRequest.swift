import HyphaClient
import JSON
import ModelAPI
import Transport

/// A client's request, checked and ready to be sent to one provider.
///
/// If the provider speaks the request's dialect, only three things change: the model's name, the length cap of a
/// request under a budget, and `stream_options.include_usage`, without which a Chat stream has no token counts.
/// All other bytes are kept. Otherwise the request is translated. If the provider refuses it for a reason that the
/// gateway can remove, it is adapted and sent again.
struct ProviderRequest: Sendable {
    /// The limit on JSON values, each of which takes far more memory than its text.
    private static let maximumValues = 1_000_000

    let offer: GatewayFrame.Offer
    let provider: Provider
    private(set) var estimate = GatewayFrame.Estimate()
    /// The model's context size if the request refers to input of unknown size, and otherwise 0.
    private var referredTokens = 0
    /// See `PromptSize.worst`.
    private var worstTokens = 0
    private(set) var isStream = false, includesUsage = false
    private(set) var adaptation: Adaptation
    private(set) var dropped = DroppedHints()
    /// The length limit that was sent, if the provider refuses the one that the gateway had chosen.
    private(set) var loweredLength: Int?
    /// Nil unless the client uses the Responses API.
    var tagger: ResponseTagger?
    /// Nil unless the caller's tenant shares the provider's account.
    let objects: StoredObjects?
    /// The client's body, until the provider has accepted the request.
    private var body: [UInt8]
    /// Saves `encode` the work of the initializer. These trees are large, so they are not kept while the provider works.
    private var parsed: (json: JSONValue, translation: Translation?)?
    private var length = RequestedLength()
    private(set) var hostedTools = HostedToolUse()
    private(set) var otherModels = OtherModels()
    /// The length limit that the node has told the gateway to add.
    var cap: Int?
    private var choices = Adaptation.Choices()
    private var encoder: (any CompletionEncoder)?
    /// The endpoint at the provider, unless the provider turns out to lack it.
    private var preferredTarget: ModelEndpoint

    /// The endpoint at the provider. It differs from the client's if the request is translated.
    var target: ModelEndpoint { adaptation.quirks.contains(.lacks(preferredTarget)) ? .chat : preferredTarget }
    var isTranslated: Bool { target != offer.endpoint }

    /// The amount for the node to reserve. A call without a reported usage is charged by `estimate` instead.
    var reservation: GatewayFrame.Estimate {
        var reservation = estimate
        reservation.inputTokens = max(estimate.inputTokens, referredTokens)
        reservation.marginTokens = max(0, worstTokens - reservation.inputTokens) + hostedTools.reservedTokens
        return reservation
    }

    init(
        _ offer: GatewayFrame.Offer, body: [UInt8], for provider: Provider, quirks: Set<Quirk>, longestOutput: Int,
        contextTokens: Int, sizeOfResponse: (_ id: String) -> Int? = { _ in nil }
    )
        throws
    {
        (self.offer, self.provider, self.body, adaptation) = (offer, provider, body, Adaptation(quirks: quirks))
        objects = StoredObjects(offer, at: provider)
        preferredTarget = try Self.target(of: offer.endpoint, at: provider)
        var json = JSONValue.null
        let size: PromptSize
        if offer.endpoint.isMultipart {
            let model = try RequestedModel(in: body.span.bytes, offer.endpoint, contentType: offer.contentType)
            self.body =
                body[..<model.range.lowerBound] + Array(offer.route.model.text.utf8) + body[model.range.upperBound...]
            size = PromptSize(audioBytes: body.count)
            estimate.outputTokens = size.upper
        } else {
            guard body.count < Self.maximumValues || Self.countValues(in: body) <= Self.maximumValues else {
                throw AttemptFailure(.invalid, "the request has more than \(Self.maximumValues) JSON values")
            }
            json = try Self.parse(body)
            try Self.checkSettings(of: json)
            if provider.appliesSchemasOnlyInChat, Self.hasOutputSchema(json, at: offer.endpoint) {
                preferredTarget = .chat
            }
            if let resolved = try objects?.resolve(json), resolved != json {
                (json, self.body) = (resolved, resolved.encoded())
            }
            let previous = json["previous_response_id"]?.string.map { StoredResponseID($0)?.original ?? $0 }
            let dialect = offer.endpoint.isOfResponses ? .responses : offer.endpoint
            size = PromptSize(json, at: dialect, previousTokens: previous.flatMap(sizeOfResponse))
            if size.hasReference { (referredTokens, estimate.basis) = (contextTokens, .reference) }
            length = try RequestedLength(of: json, at: offer.endpoint)
            (estimate.choices, estimate.needsCap) = (
                length.choices, offer.endpoint.generatesText && length.limit == nil
            )
            let requested = min(length.longest, max(longestOutput, LongestOutputs.ceiling))
            estimate.outputTokens = max(requested, estimate.needsCap ? longestOutput : 0)
            // A compaction has no length field, so it cannot be capped.
            if offer.endpoint == .compact { (estimate.outputTokens, estimate.needsCap) = (longestOutput, false) }
            if offer.endpoint == .compact, !size.hasReference { estimate.basis = .compaction }
        }
        (estimate.inputTokens, estimate.typicalInputTokens) = (size.upper, size.typical)
        // Speech is priced by the character.
        if target == .speech {
            (estimate.inputTokens, estimate.typicalInputTokens) = (
                body.count, json["input"]?.string?.unicodeScalars.count ?? 0
            )
        } else {
            worstTokens = size.worst
        }
        (isStream, includesUsage) = (json["stream"] == true, json["stream_options"]?["include_usage"] == true)
        if offer.endpoint.isOfResponses { tagger = try ResponseTagger(offer, at: provider, request: json) }
        // Only the usage at a stream's end tells the size of a guessed prompt. Anthropic's streams begin with it.
        let needsUsage = !isStream || size.isGuess && target != .messages
        estimate.outlivesConnection = offer.endpoint.generatesText && needsUsage && !provider.isLocalKind
        // A request without a translation is refused before anything is reserved for it.
        do { parsed = (json, try translation(of: json, length: nil)) } catch _ where target != preferredTarget {
            // The server may have gained the endpoint.
            adaptation.quirks.remove(.lacks(preferredTarget))
        }
        if !isTranslated {
            hostedTools = try HostedToolUse(
                json, at: target, of: provider, ownTokens: max(worstTokens, referredTokens) + estimate.outputTokens,
                contextTokens: contextTokens, isBudgeted: offer.isBudgeted)
            otherModels = try OtherModels(in: removingFallbacks(from: json), beside: offer.route.model)
            let own = reservation.tokens(length: estimate.outputTokens)
            estimate.otherModels = otherModels.names
            estimate.otherTokens = otherModels.mostTokens(
                beside: own, toolCalls: hostedTools.calls, longestOutput: longestOutput, contextTokens: contextTokens)
        }
        if hostedTools.reservedTokens > max(worstTokens, referredTokens) { estimate.basis = .tools }
        if !estimate.needsCap, offer.endpoint == .chat, !isTranslated, json["max_tokens"] ?? .null == .null,
            provider.lengthField == .maxTokens, !provider.needsMaxTokens
        {
            // The server may not know `max_completion_tokens`.
            estimate.uncappedTokens = longestOutput
        }
    }

    private static func parse(_ body: [UInt8]) throws(NodeError) -> JSONValue {
        try VendorJSON.reading(body.span.bytes) { (bytes) throws(NodeError) in try JSONValue(request: bytes) }
    }

    /// Refuses the settings with which a call would evade its accounting or its tenant.
    private static func checkSettings(of json: JSONValue, prefix: String = "") throws(NodeError) {
        guard [nil, .null, .bool(false)].contains(json["background"]) else {
            throw .invalid(
                field: prefix + "background",
                "such a response runs on after its request, so its cost cannot be counted; leave it out, and set "
                    + "stream for a long call")
        }
        guard prefix.isEmpty || json["previous_response_id"] == nil else {
            throw .invalid(field: prefix + "previous_response_id", "send it as a top-level field")
        }
        for name in VendorJSON.settingFields {
            guard case .object(let fields)? = json[name] else { continue }
            var seen: Set<String> = []
            for (key, _) in fields {
                try VendorJSON.checkCase(of: key, prefix: "\(prefix)\(name).")
                guard seen.insert(key).inserted else {
                    throw .invalid(field: "\(prefix)\(name).\(key.shown)", "appears twice; send it once")
                }
            }
            try checkSettings(of: .object(fields), prefix: "\(prefix)\(name).")
        }
    }

    private static func target(of endpoint: ModelEndpoint, at provider: Provider) throws(AttemptFailure)
        -> ModelEndpoint
    {
        let options: [(Provider.Dialect, ModelEndpoint)] =
            switch endpoint {
            case .chat: [(.chat, .chat), (.messages, .messages)]
            case .responses: [(.responses, .responses), (.chat, .chat), (.messages, .messages)]
            case .messages: [(.messages, .messages), (.chat, .chat)]
            case .compact: [(.responses, .compact)]
            case .countTokens, .inputTokens: Provider.Dialect.allCases.map { ($0, endpoint) }
            case .completions, .embeddings, .speech, .transcriptions, .translations:
                [(.chat, endpoint), (.responses, endpoint)]
            }
        guard let found = options.first(where: { provider.speaks($0.0) }) else {
            throw AttemptFailure(.unsupported, "it has no \(endpoint.path); use another model")
        }
        return found.1
    }

    private static func hasOutputSchema(_ json: JSONValue, at endpoint: ModelEndpoint) -> Bool {
        let format: JSONValue? =
            switch endpoint {
            case .responses: json["text"]?["format"]
            case .messages: json["output_config"]?["format"] ?? json["output_format"]
            default: nil
            }
        return format?["type"]?.string.map { $0 != "text" } == true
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

    private func translation(of json: JSONValue, length: Int?) throws -> Translation? {
        guard isTranslated else { return nil }
        let requested = min(self.length.limit ?? .max, estimate.outputTokens)
        return try Translation(
            json, of: offer, to: target, at: provider, length: length ?? requested,
            omitting: adaptation.omittedHints)
    }

    // MARK: - Sending

    /// The head of the HTTP request.
    func head(bodyBytes: Int) -> [UInt8] {
        let otherVendor = target.isAnthropic ? "openai-" : "anthropic-"
        let features = offer.headers.filter { name, _ in
            !(isTranslated ? ["openai-", "anthropic-"] : [otherVendor]).contains(where: name.text.hasPrefix)
        }
        return provider.request(
            "POST", target.rawValue, parameters: offer.isBeta && !isTranslated ? ["beta=true"] : [], features: features,
            contentType: target.isMultipart ? offer.contentType : "application/json", bodyBytes: bodyBytes)
    }

    /// Returns the body for the provider, with all adaptations so far.
    mutating func encode() throws -> [UInt8] {
        guard !target.isMultipart else { return body }
        let wanted = self.cap ?? translatedLength ?? 0
        loweredLength = adaptation.highestLength.flatMap { $0 < wanted ? $0 : nil }
        let cap = (loweredLength ?? self.cap).map { min($0, length.limit ?? $0) }
        var (json, translated) = try parsed.take() ?? (Self.parse(body), nil)
        // A budget for thinking depends on the length.
        if translated == nil || cap != nil && target == .messages {
            translated = try translation(of: json, length: cap)
        }
        (json, encoder, dropped) = (
            translated?.body ?? json, translated?.encoder, translated?.dropped ?? DroppedHints()
        )
        choices = Adaptation.Choices(hints: translated?.hints ?? [])
        if provider.mayBeChatOnly, target == .responses || target == .messages {
            choices.assumedEndpoint = target
            if !isTranslated {
                encoder =
                    target == .messages ? MessagesEncoder() : ResponsesEncoder(request: json, tools: [:])
            }
        }
        var changes = lengthChanges(to: json, cap: cap)
        if let cap, cap != length.limit { fitThinking(of: json, into: cap, in: &changes) }
        changes["model"] = .name(offer.route.model)
        for (name, field, value) in fallbackRemovals(in: json, extra: changes["extra_body"]) {
            changes[field] = value
            dropped.add(name)
        }
        if !isTranslated { changes.merge(hostedTools.changes) { $1 } }
        changes["previous_response_id"] = tagger?.previous.map { .string($0.original) }
        if isStream, target == .chat || target == .completions, json["stream_options"]?["include_usage"] != true,
            !adaptation.quirks.contains(.refusesStreamOptions)
        {
            let options = json["stream_options"].flatMap { $0 == .null ? nil : $0 } ?? [:]
            changes["stream_options"] = options.setting(["include_usage": nil, "include_usage": true])
            choices.addsStreamOptions = true
        }
        let history = target.isOfResponses ? "input" : "messages"
        if !adaptation.repairs.isEmpty, let messages = json[history]?.elements {
            let repaired = adaptation.repairs.reduce(messages) { $1.apply(to: $0) }
            if repaired != messages { changes[history] = .array(repaired) }
        }
        guard isTranslated else { return try VendorJSON.setting(changes, in: body) }
        return changes.sorted { $0.key < $1.key }.reduce(json) { $0.setting([$1.key: $1.value]) }.encoded()
    }

    private mutating func fitThinking(of json: JSONValue, into cap: Int, in changes: inout [String: JSONValue]) {
        let extra = changes["extra_body"] ?? json["extra_body"]
        let own = RequestedLength.fitting(thinking: json["thinking"], into: cap)
        let nested = RequestedLength.fitting(thinking: extra?["thinking"], into: cap)
        changes["thinking"] = own
        if let nested { changes["extra_body"] = extra?.setting(["thinking": nil, "thinking": nested]) }
        if (own ?? nested)?["type"] == "disabled" { dropped.add("thinking") }
    }

    /// The changes that remove the fallbacks of OpenRouter and LiteLLM, with their names in `Hypha-Dropped`. Those servers
    /// do not report each model's usage, and a gateway has fallbacks of its own. `extra` replaces the `extra_body`.
    private func fallbackRemovals(in json: JSONValue, extra: JSONValue?)
        -> [(name: String, field: String, value: JSONValue)]
    {
        var removals: [(name: String, field: String, value: JSONValue)] = []
        for name in VendorJSON.fallbackFields
        where json[name]?.elements?.isEmpty == false && !provider.isAnthropic {
            removals.append((name, name, .array(name == "models" ? [.name(offer.route.model)] : [])))
        }
        if case .object(let fields)? = json["context_window_fallback_dict"], !fields.isEmpty {
            removals.append(("context_window_fallback_dict", "context_window_fallback_dict", .object([])))
        }
        if let extra = extra ?? json["extra_body"], extra["model"] ?? extra["models"] != nil {
            removals.append(("extra_body.model", "extra_body", extra.setting(["model": nil, "models": nil])))
        }
        return removals
    }

    private func removingFallbacks(from json: JSONValue) -> JSONValue {
        fallbackRemovals(in: json, extra: nil).reduce(json) { $0.setting([$1.field: $1.value]) }
    }

    private var translatedLength: Int? {
        isTranslated ? length.limit ?? (target == .messages ? estimate.outputTokens : nil) : nil
    }

    private mutating func lengthChanges(to json: JSONValue, cap: Int?) -> [String: JSONValue] {
        let chatField = target == .chat ? adaptation.lengthField ?? provider.lengthField : nil
        let needsMaxTokens = provider.needsMaxTokens || adaptation.quirks.contains(.ignoresCompletionLimit)
        let lacksMaxTokens = target == .chat && needsMaxTokens && json["max_tokens"] ?? .null == .null
        choices.length = cap ?? translatedLength
        guard let chosen = choices.length ?? (lacksMaxTokens ? length.limit : nil) else { return [:] }
        if !provider.needsMaxTokens { choices.lengthField = chatField }
        return RequestedLength.capping(json, at: chosen, with: chatField?.rawValue ?? target.lengthField)
    }

    /// Returns another body to try after the provider has refused `refused`; nil if no change can help.
    mutating func adapt(_ refused: [UInt8], to error: ProviderError) throws -> [UInt8]? {
        let refusedTarget = target
        for _ in 0..<Adaptation.maximumRequests {
            guard adaptation.revise(choices, after: error) else { break }
            let adapted = try encode()
            if adapted != refused || target != refusedTarget { return adapted }
        }
        // This cap only repeats `max_completion_tokens`, and the request keeps that limit.
        guard !estimate.needsCap, cap != nil, error.isInvalidRequest, error.mentions("max_tokens") else { return nil }
        cap = nil
        return try encode()
    }

    /// Returns a translator if `first`, the response or its first event, shows that the server treats every path as Chat
    /// Completions.
    mutating func translator(forUnexpected first: JSONValue) -> ResponseTranslator? {
        defer { encoder = nil }
        guard encoder != nil, first["choices"]?.elements != nil, first["type"] == nil, first["output"] == nil else {
            return nil
        }
        adaptation.quirks.insert(.lacks(preferredTarget))
        return finish()
    }

    /// Releases the body, because a response can take minutes. Returns a translator for the response if it needs one.
    mutating func finish() -> ResponseTranslator? {
        body = []
        guard isTranslated else { return nil }
        let decoder: any CompletionDecoder = target == .messages ? MessagesDecoder() : ChatDecoder()
        return encoder.take().map {
            ResponseTranslator(from: decoder, to: $0, createdSeconds: Int(WallClock.milliseconds() / 1_000))
        }
    }
}
