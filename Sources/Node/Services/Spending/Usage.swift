import JSON

/// The tokens of one model call, or the sum of several.
///
/// Clients report these numbers, and every node adds them up. Each count is clamped to `0...maximum`, and sums saturate
/// there, so no report can overflow. Add values with `+`, never their counts.
package struct Usage: Equatable, JSONRecord {
    /// The largest count. The sum of two is still exact as a JSON number.
    static let maximum = 1 << 52
    /// The most calls that one report or one part of an execution may list.
    package static let maximumCalls = 1_000

    package private(set) var model: Name = "unknown"
    package private(set) var promptTokens = 0
    package private(set) var completionTokens = 0

    package static let fields: [JSONField<Self>] = [
        .field("model", \.model, .name), .field("prompt_tokens", \.promptTokens, .integer(0...1 << 40)),
        .field("completion_tokens", \.completionTokens, .integer(0...1 << 40)),
    ]

    var tokens: Int { promptTokens + completionTokens }

    package init() {}

    package init(model: Name, promptTokens: Int, completionTokens: Int) {
        self.model = model
        self.promptTokens = min(max(0, promptTokens), Self.maximum)
        self.completionTokens = min(max(0, completionTokens), Self.maximum)
    }

    /// The saturating sum. It keeps the model of the left operand.
    package static func + (a: Usage, b: Usage) -> Usage {
        Usage(
            model: a.model, promptTokens: a.promptTokens + b.promptTokens,
            completionTokens: a.completionTokens + b.completionTokens)
    }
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

/// Model prices, in dollars per million tokens.
package struct Prices: Sendable {
    var byModel: [Name: (input: Double, output: Double)] = [:]

    /// The cost of a call, in dollars; nil for a model without a price.
    package func cost(of usage: Usage) -> Double? {
        byModel[usage.model].map {
            (Double(usage.promptTokens) * $0.input + Double(usage.completionTokens) * $0.output) / 1_000_000
        }
    }

    /// The cost in millionths of a dollar, clamped to a value above every budget.
    func microdollars(for usage: Usage) -> UInt64? { cost(of: usage).map { UInt64(min($0 * 1_000_000, 1e18)) } }
}

/// One field of the document `spend/<day>`: one node's counts for one agent and model on that day. Only that node
/// writes the field, so the sums are exact after any partition.
struct SpendCount: JSONRecord {
    var model: Name = "", agent: Name = ""
    var calls = 0, promptTokens = 0, completionTokens = 0
    /// The executions whose first call is among these.
    var executions = 0

    static let fields: [JSONField<Self>] = [
        .required("model", \.model, .anyName), .required("agent", \.agent, .anyName), .field("calls", \.calls, count),
        .field("executions", \.executions, count), .field("prompt", \.promptTokens, count),
        .field("completion", \.completionTokens, count),
    ]
    private static let count = JSONType<Int>.integer(0...Usage.maximum)

    var usage: Usage { Usage(model: model, promptTokens: promptTokens, completionTokens: completionTokens) }

    mutating func add(_ call: Usage) {
        let sum = usage + call
        (calls, promptTokens, completionTokens) = (calls + 1, sum.promptTokens, sum.completionTokens)
    }
}
