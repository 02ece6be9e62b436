import ModelAPI

/// The routes whose models have written more than their assumed maximum. Later calls reserve that much.
struct LongestOutputs: Sendable {
    private var tokens: [ModelRoute: Int] = [:]

    /// The output to reserve for a request without a length limit.
    func maximum(of route: ModelRoute, stated: ModelLimits, setting: Int) -> Int {
        max(tokens[route] ?? 0, stated.outputTokens ?? stated.contextTokens ?? setting)
    }

    mutating func note(_ length: Int, of route: ModelRoute) {
        guard tokens[route] != nil || tokens.count < Announcement.maximumModels else { return }
        tokens[route] = max(tokens[route] ?? 0, length)
    }
}
