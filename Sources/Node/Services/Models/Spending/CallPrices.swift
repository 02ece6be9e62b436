import JSON
import ModelAPI

/// The prices of the models that one call may run.
package struct CallPrices: JSONRecord {
    /// The price of the route's model.
    package private(set) var own: Price?
    /// Those of the other models that have one.
    package private(set) var others: [Name: Price] = [:]

    package static let fields: [JSONField<Self>] = [
        .ifSet("price", \.own, .record), .field("other_prices", \.others, .map(of: .record)).omitting(json: "{}"),
    ]

    package init() {}

    package init(own: Price?, others: [Name: Price] = [:]) { (self.own, self.others) = (own, others) }

    /// The price for tokens that any of the models may have used.
    package var highest: Price? { others.values.reduce(own) { $0?.raised(to: $1) ?? $1 } }

    /// Divides a call's usage among its models. The route's `model` has used all that the others have not.
    package func parts(of usage: TokenUsage, by model: Name, _ otherUsage: [Name: TokenUsage]) -> [CallPart] {
        let parts = otherUsage.sorted { $0.key < $1.key }.map { CallPart(model: $0, tokens: $1, price: others[$0]) }
        let rest = parts.reduce(usage) { $0.combined(with: $1.tokens, by: -) }
        return rest.total == 0 && !parts.isEmpty ? parts : [CallPart(model: model, tokens: rest, price: own)] + parts
    }
}

/// The tokens that one model has used in a call.
package struct CallPart: Sendable {
    fileprivate let model: Name, tokens: TokenUsage, price: Price?

    package init(model: Name, tokens: TokenUsage, price: Price?) {
        (self.model, self.tokens, self.price) = (model, tokens, price)
    }

    package var usage: Usage { Usage(model: model, tokens, price: price) }
}

extension [CallPart] {
    var tokens: Int { reduce(0) { $0 + $1.tokens.total } }

    /// In millionths of a dollar.
    var microdollars: Double { Swift.min(reduce(0) { $0 + ($1.price?.microdollars(for: $1.tokens) ?? 0) }, 1e18) }
}
