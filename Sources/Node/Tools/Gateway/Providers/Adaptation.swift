import ModelAPI

/// A way in which a route differs from the gateway's assumptions, for all requests.
enum Quirk: Hashable, Sendable {
    case lacks(ModelEndpoint)
    case refusesStreamOptions
    case needsLengthField(Provider.LengthField)
    case writesAtMost(tokens: Int)
    /// It has exceeded `max_completion_tokens`, so it may read only `max_tokens`.
    case ignoresCompletionLimit
}

/// The changes with which a refused request is sent again.
///
/// The gateway sends no probes, because some servers interrupt a running call for any request. It assumes that a
/// provider takes the request, and learns from a refusal, which is not billed. No change removes a length limit or
/// raises it, so the attempt's reservation still covers the request.
struct Adaptation: Equatable, Sendable {
    /// The gateway's own choices in a request, which it may revise.
    struct Choices: Sendable {
        /// The endpoint, if it is only assumed to exist and has a translation.
        var assumedEndpoint: ModelEndpoint?
        var length: Int?, lengthField: Provider.LengthField?
        /// The optional fields of a translation.
        var hints: [String] = []
        var addsStreamOptions = false
    }

    /// Makes a conversation that began at one provider valid for another.
    enum Repair: Sendable { case toolIDs, unsignedThinking }

    /// The limit on requests in one attempt.
    static let maximumRequests = 8
    /// Errors often describe these fields instead of naming them, as in Ollama's "does not support thinking".
    private static let reasoningHints = ["reasoning_effort", "thinking", "effort"]

    var quirks: Set<Quirk> = []
    /// The quirks that a success would prove. An error may repeat a client's text, and so cause a needless change. Only
    /// the latest change is known to have made the difference.
    private(set) var findings: Set<Quirk> = []
    private(set) var omittedHints: Set<String> = []
    private var loweredLength: Int?
    private(set) var repairs: Set<Repair> = []

    init(quirks: Set<Quirk>) { self.quirks = quirks }

    var lengthField: Provider.LengthField? {
        Provider.LengthField.allCases.first { quirks.contains(.needsLengthField($0)) }
    }

    /// The highest length limit that the provider is expected to accept; nil if it has refused none.
    var highestLength: Int? {
        loweredLength ?? quirks.compactMap { if case .writesAtMost(let tokens) = $0 { tokens } else { nil } }.min()
    }

    /// Makes one change that may avoid the error. Returns false if there is none.
    mutating func revise(_ choices: Choices, after error: ProviderError) -> Bool {
        findings = findings.filter { if case .lacks = $0 { true } else { false } }
        if let endpoint = choices.assumedEndpoint, error.isUnknownPath { return assume(.lacks(endpoint)) }
        // Local servers report the exceptions of a chat template with 500.
        if error.isInvalidRequest || error.status == 500, error.isAboutToolIDs, edit(repair: .toolIDs) { return true }
        guard error.isInvalidRequest else { return false }
        if error.mentions("signature"), edit(repair: .unsignedThinking) { return true }
        if edit(omitting: choices.hints.filter { error.mentions($0) }) { return true }
        if choices.addsStreamOptions, error.mentions("stream_options", "include_usage") {
            return assume(.refusesStreamOptions)
        }
        if let (tokens, isMaximum) = choices.length.flatMap(error.length) {
            loweredLength = tokens
            if isMaximum { findings.insert(.writesAtMost(tokens: tokens)) }
            return true
        }
        if let field = choices.lengthField, lengthField == nil, error.isAboutUnknownField,
            error.mentions(field.rawValue), error.mentions("max_completion_tokens")
        {
            return assume(.needsLengthField(field == .maxTokens ? .maxCompletionTokens : .maxTokens))
        }
        if error.mentions("think", "thinking", "reasoning"),
            edit(omitting: choices.hints.filter(Self.reasoningHints.contains))
        {
            return true
        }
        guard error.isAboutUnknownField else { return false }
        return edit(omitting: choices.hints) || choices.addsStreamOptions && assume(.refusesStreamOptions)
    }

    private mutating func assume(_ quirk: Quirk) -> Bool {
        findings.insert(quirk)
        return quirks.insert(quirk).inserted
    }

    /// Changes the client's part of the request. Its text may have caused the earlier errors, so the provider must
    /// refuse the length field again: it might ignore the other one, and exceed the reservation.
    private mutating func edit(omitting hints: [String] = [], repair: Repair? = nil) -> Bool {
        guard repair.map({ repairs.insert($0).inserted }) ?? !omittedHints.isSuperset(of: hints) else { return false }
        omittedHints.formUnion(hints)
        quirks.remove(.needsLengthField(.maxCompletionTokens))
        return true
    }
}

/// The quirks that recent calls have found. They save later calls a refusal, and expire because a server may be
/// upgraded or replaced.
struct RouteQuirks: Sendable {
    static let lifetime = Duration.seconds(10)
    static let maximumRoutes = 1_000

    private var expiries: [ModelRoute: [Quirk: ContinuousClock.Instant]] = [:]

    func quirks(of route: ModelRoute, now: ContinuousClock.Instant) -> Set<Quirk> {
        Set(expiries[route]?.compactMap { now < $0.value ? $0.key : nil } ?? [])
    }

    /// Call this only once the adapted request has succeeded, so that a client's bad request cannot affect others.
    mutating func confirm(_ quirks: Set<Quirk>, of route: ModelRoute, now: ContinuousClock.Instant) {
        for quirk in quirks {
            if expiries[route] == nil, expiries.count >= Self.maximumRoutes { expiries = [:] }
            expiries[route] = expiries[route]?.filter { now < $0.value }
            // Finding this again would cost money, and not just a refusal.
            let lifetime = quirk == .ignoresCompletionLimit ? .seconds(366 * 86_400) : Self.lifetime
            expiries[route, default: [:]][quirk] = now + lifetime
        }
    }
}
