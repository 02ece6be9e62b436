import ModelAPI

/// The routes whose models have written more than their assumed maximum. Later calls reserve that much.
struct LongestOutputs: Sendable {
    /// No model writes this much. A higher limit means "no limit", and a higher usage is a provider's mistake.
    static let ceiling = 2_000_000

    private var tokens: [ModelRoute: Int] = [:]

    /// The output to reserve for a request without a length limit.
    func maximum(of route: ModelRoute, stated: ModelLimits, setting: Int) -> Int {
        max(tokens[route] ?? 0, stated.outputTokens ?? stated.contextTokens ?? setting)
    }

    mutating func note(_ length: Int, of route: ModelRoute) {
        guard length <= Self.ceiling, tokens[route] != nil || tokens.count < Announcement.maximumModels else { return }
        tokens[route] = max(tokens[route] ?? 0, length)
    }
}
