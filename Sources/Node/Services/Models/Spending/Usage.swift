import Engine
import JSON
import ModelAPI

/// A model call as an agent or a script reports it.
package struct ReportedCall: Equatable, JSONRecord {
    /// The most calls that one report or one attempt at a task may list.
    package static let maximumCount = 1_000
    /// In dollars. The limit keeps sums finite.
    private static let costRange = 0.0...1_000_000

    private var model: Name = "unknown", tokens = TokenUsage()
    /// In dollars, according to the worker's library.
    private var ownCost: Double?

    package static let fields: [JSONField<Self>] = [.field("model", \.model, .name), .inline(\.tokens)]

    package init() {}

    /// The call that an object describes among other fields; nil if it has no valid token counts.
    package init?(within object: JSONValue) {
        func count(_ key: String) -> Int? { object[key]?.wholeNumber.flatMap { TokenUsage.range ~= $0 ? $0 : nil } }
        guard let prompt = count("prompt_tokens") else { return nil }
        tokens = TokenUsage(promptTokens: prompt, completionTokens: count("completion_tokens") ?? 0)
        (tokens.cachedTokens, tokens.cacheWriteTokens) = (count("cached_tokens") ?? 0, count("cache_write_tokens") ?? 0)
        if let name = object["model"]?.string, (1...Name.maximumBytes).contains(name.utf8.count) { model = Name(name) }
        if let cost = object["cost"]?.double, Self.costRange ~= cost { ownCost = cost }
    }

    /// The call with its cost at the current price, or with its own cost if the model has no price.
    package func priced(_ tx: borrowing Transaction) throws(NodeError) -> Usage {
        var usage = Usage(model: model, tokens, price: try Price.of(model, tx))
        usage.cost = usage.cost ?? ownCost
        return usage
    }
}

/// The tokens and the cost of one model call, or the sum of several.
///
/// The cost is fixed when the call is made, so a later change of a price does not rewrite history. Sums saturate at
/// `maximum`, so no report can overflow. Add values with `+`, never their counts.
package struct Usage: Equatable, JSONRecord {
    /// The largest count. The sum of two is still exact as a JSON number.
    static let maximum = 1 << 52

    package private(set) var model: Name = "unknown"
    package private(set) var promptTokens = 0, completionTokens = 0, cachedTokens = 0
    /// In dollars; nil if the model had no price.
    package fileprivate(set) var cost: Double?

    private static let count = JSONType<Int>.integer(0...maximum)
    package static let fields: [JSONField<Self>] = [
        .field("model", \.model, .name), .field("prompt_tokens", \.promptTokens, count),
        .field("completion_tokens", \.completionTokens, count),
        .field("cached_tokens", \.cachedTokens, count).omitting(json: "0"),
        .ifSet(
            "cost", \.cost, .number,
            "In dollars, at the price when the call was made. Missing if the model had no price."),
    ]

    var tokens: Int { promptTokens + completionTokens }

    package init() {}

    package init(model: Name, _ tokens: TokenUsage, price: Price?) {
        (self.model, cost) = (model, price.map { $0.microdollars(for: tokens) / 1_000_000 })
        (promptTokens, completionTokens) = (tokens.promptTokens, tokens.completionTokens)
        cachedTokens = min(tokens.cachedTokens, tokens.promptTokens)
    }

    /// The saturating sum. It keeps the model of the left operand.
    package static func + (a: Usage, b: Usage) -> Usage {
        var sum = a
        sum.promptTokens = min(a.promptTokens + b.promptTokens, maximum)
        sum.completionTokens = min(a.completionTokens + b.completionTokens, maximum)
        sum.cachedTokens = min(a.cachedTokens + b.cachedTokens, maximum)
        if let cost = b.cost { sum.cost = (a.cost ?? 0) + cost }
        return sum
    }
}

extension [Usage] {
    /// Nil for no calls.
    package var total: Usage? { first.map { dropFirst().reduce($0, +) } }
}

/// The sum of the tokens of model calls, as responses show it.
package struct TokenCounts: JSONView {
    package let sum: Usage

    package init(_ calls: [Usage]) { sum = calls.reduce(Usage(), +) }

    package static let fields: [JSONField<Self>] = [
        .computed("prompt_tokens", \.sum.promptTokens, .count),
        .computed("completion_tokens", \.sum.completionTokens, .count), .computed("total_tokens", \.sum.tokens, .count),
    ]
}
