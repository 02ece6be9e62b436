import Engine
import JSON
import ModelAPI
import ServiceKit

extension DocumentKind {
    /// A `Price`, by `MODEL` or `PROVIDER/MODEL`.
    static let price = DocumentKind(rawValue: "price")
    static let lockedPrice = DocumentKind(rawValue: "locked_price")
}

extension SettingKind {
    static let prices = SettingKind(
        "prices", .price, locked: .lockedPrice, remedy: "delete some with DELETE /api/prices/{model}")
}

/// The prices outside tenants. The server passes them from the node's own core to those of the tenants, so that a cap
/// follows each change. They are never written to a tenant's log.
package struct ClusterPrices: Sendable {
    private var byModel: [Name: Price] = [:]
    package private(set) var version = 0

    /// A price stays live, so that its deletion by a snapshot is noticed.
    mutating func load(_ model: Name, _ tx: borrowing Transaction) throws(NodeError) -> NextCheck {
        guard tx.settings.tenant == nil else { return .onChange }
        version += 1
        byModel[model] = try Price.stored.value(of: model, tx)
        return NextCheck(atMs: nil, isLive: byModel[model] != nil)
    }

    /// Empty unless this is a tenant with a cap in dollars.
    func inForce(_ tx: borrowing Transaction) throws(NodeError) -> [Name: Price] {
        guard tx.settings.tenant != nil else { return [:] }
        let cap = try SettingDocument(.budgets, BudgetScope.cluster.key, isLocked: true).read(Budget.stored, tx)
        return cap?.microdollars == nil ? [:] : byModel
    }
}

/// The price of a model, in dollars per million tokens.
package struct Price: JSONRecord {
    static let stored = Stored(.price, "terms", jsonType)

    private var input = 0.0
    private var output: Double?, cachedInput: Double?, cacheWriteInput: Double?
    /// See `SettingDocument`.
    private(set) var isLocked = false

    private static let rate = JSONType<Double>.number(0...1_000_000)
    package static let fields: [JSONField<Self>] = [
        .required("input", \.input, rate, "Dollars per million prompt tokens."),
        .ifSet("output", \.output, rate, "For completion tokens. This and the following default to `input`."),
        .ifSet("cached_input", \.cachedInput, rate, "For prompt tokens that are read from the provider's cache."),
        .ifSet("cache_write_input", \.cacheWriteInput, rate, "For prompt tokens that are written to that cache."),
    ]

    package init() {}

    /// The price of a model at all providers; nil if it has none.
    package static func of(_ model: Name, _ tx: borrowing Transaction) throws(NodeError) -> Price? {
        try of(model, at: nil, inheriting: tx.reading(Spending.self) { $0.clusterPrices }.inForce(tx), tx)
    }

    /// In a tenant, locked prices come first, then those of the cluster, and then its own.
    static func of(_ model: Name, at provider: Name?, inheriting cluster: [Name: Price], _ tx: borrowing Transaction)
        throws(NodeError) -> Price?
    {
        let names = model.modelSpellings
        let specific: [Name] = provider.map { provider in names.map { "\(provider)/\($0)" } } ?? []
        let documents = (specific + names).flatMap { SettingKind.prices.documents(for: $0, tx) }
        let locked = try documents.first(where: \.isLocked)?.read(stored, tx)
        guard var price = locked ?? (specific + names).compactMap({ cluster[$0] }).first else {
            return try documents.first?.read(stored, tx)
        }
        price.isLocked = true
        return price
    }

    /// The price if all prompt tokens are of the most expensive kind.
    package var ceiling: Price {
        var ceiling = Price()
        (ceiling.input, ceiling.output) = (max(input, cachedInput ?? 0, cacheWriteInput ?? 0), output ?? input)
        return ceiling
    }

    /// The price that has the higher of each two rates.
    func raised(to other: Price) -> Price {
        func higher(_ rate: KeyPath<Price, Double?>) -> Double {
            max(self[keyPath: rate] ?? input, other[keyPath: rate] ?? other.input)
        }
        var raised = Price()
        (raised.input, raised.output) = (max(input, other.input), higher(\.output))
        (raised.cachedInput, raised.cacheWriteInput) = (higher(\.cachedInput), higher(\.cacheWriteInput))
        return raised
    }

    /// The cost of a call, in millionths of a dollar.
    func microdollars(for usage: TokenUsage) -> Double {
        let cached = min(usage.cachedTokens, usage.promptTokens)
        let written = min(usage.cacheWriteTokens, usage.promptTokens - cached)
        let prompt = Double(usage.promptTokens - cached - written) * input
        let cache = Double(cached) * (cachedInput ?? input) + Double(written) * (cacheWriteInput ?? input)
        return prompt + cache + Double(usage.completionTokens) * (output ?? input)
    }
}

extension Name {
    /// The names under which prices, limits and denials apply to this model. Ollama lists `llama3.2` as `llama3.2:latest`.
    package var modelSpellings: [Name] {
        let tag = ":latest"
        return text.hasSuffix(tag) ? [self, Name(String(text.dropLast(tag.count)))] : [self]
    }
}
