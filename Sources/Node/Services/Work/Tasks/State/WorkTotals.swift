import JSON
import Spending

/// The model calls and the warnings of a task or an execution, together with those of its descendants.
struct WorkTotals: JSONView {
    static let maximumWarnings = 20

    /// Nil without model calls.
    private(set) var usage: Usage?
    private(set) var warnings: [WorkWarning] = []

    init(usage: Usage? = nil, warnings: [WorkWarning] = []) {
        (self.usage, self.warnings) = (usage, Array(warnings.prefix(Self.maximumWarnings)))
    }

    mutating func add(_ other: WorkTotals) {
        if let more = other.usage { usage = usage.map { $0 + more } ?? more }
        warnings += other.warnings.prefix(Self.maximumWarnings - warnings.count)
    }

    static let fields: [JSONField<Self>] = [
        .computed("token_usage", { $0.usage.map { TokenCounts([$0]) } }, .optional(.record)).omittingNull,
        .computed("cost", \.usage?.cost, .optional(.number), "In dollars, for the models that have a price.")
            .omittingNull,
        .computed("warnings", \.warnings, .list(of: .record), "Up to 20 signs of repeated effects or unread messages.")
            .omitting(json: "[]"),
    ]
}
