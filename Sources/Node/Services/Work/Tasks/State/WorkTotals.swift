import JSON
import Spending

/// The model calls and the warnings of a task or an execution, together with those of its descendants.
package struct WorkTotals: JSONView {
    package static let maximumWarnings = 20

    /// Nil without model calls.
    package private(set) var usage: Usage?
    package private(set) var warnings: [WorkWarning] = []

    package init(usage: Usage? = nil, warnings: [WorkWarning] = []) {
        (self.usage, self.warnings) = (usage, Array(warnings.prefix(Self.maximumWarnings)))
    }

    package mutating func add(_ other: WorkTotals) {
        if let more = other.usage { usage = usage.map { $0 + more } ?? more }
        warnings += other.warnings.prefix(Self.maximumWarnings - warnings.count)
    }

    package static let fields: [JSONField<Self>] = [
        .computed("token_usage", { $0.usage.map { TokenCounts([$0]) } }, .optional(.record)).omittingNull,
        .computed("cost", \.usage?.cost, .optional(.number), "In dollars, for the models that have a price.")
            .omittingNull,
        .computed("warnings", \.warnings, .list(of: .record), "Up to 20 signs of repeated effects or unread messages.")
            .omitting(json: "[]"),
    ]
}
