import JSON

/// The tokens of one model call, or the sum of several.
///
/// Clients report these numbers, and every node adds them up. Each count is clamped to `0...maximum`, and sums saturate
/// there, so no report can overflow. Add values with `+`, never their counts.
package struct Usage: Equatable, JSONView {
    /// The counts that a client may report for one call.
    package static let reportable = 0...1 << 40
    /// The largest count. The sum of two is still exact as a JSON number.
    static let maximum = 1 << 52
    private static let maximumCalls = 1_000
    private static let maximumModelBytes = 256
    /// The field names that providers use.
    private static let promptFields = ["prompt_tokens", "input_tokens", "promptTokens"]
    private static let completionFields = ["completion_tokens", "output_tokens", "completionTokens"]

    package static let zero = Usage(model: "", promptTokens: 0, completionTokens: 0)

    package let model: Name
    package let promptTokens: Int
    package let completionTokens: Int

    var tokens: Int { promptTokens + completionTokens }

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

    /// Validates a client's report of one call, or of a list of calls, before it is stored.
    ///
    /// - Throws: 400 if a count is outside `reportable`, or if the list is too long.
    package static func check(_ report: JSONValue) throws(NodeError) {
        let calls = report.elements ?? [report]
        guard calls.count <= maximumCalls else {
            throw .invalid(field: "usage", "may list at most \(maximumCalls) calls; add up the calls of each model")
        }
        for call in calls {
            for field in promptFields + completionFields {
                guard let value = call[field], value != .null else { continue }
                guard let count = value.double, count >= 0, count <= Double(reportable.upperBound) else {
                    throw .invalid("\(field): expected a number from 0 to \(reportable.upperBound)")
                }
            }
        }
    }

    /// Reads a stored report of one call; nil if it has no counts.
    package init?(_ value: JSONValue) {
        func count(_ fields: [String]) -> Int? {
            guard let number = fields.compactMap({ value[$0]?.double }).first else { return nil }
            return Int(min(max(0, number), Double(Self.reportable.upperBound)).rounded())
        }
        let (prompt, completion) = (count(Self.promptFields), count(Self.completionFields))
        guard prompt != nil || completion != nil else { return nil }
        let model = value["model"]?.string ?? "unknown"
        self.init(
            model: Name(bytes: model.utf8.prefix(Self.maximumModelBytes)),
            promptTokens: prompt ?? 0, completionTokens: completion ?? 0)
    }

    /// Reads a stored report of one call, or of a list of calls.
    package static func all(in value: JSONValue) -> [Usage] {
        (value.elements ?? [value]).prefix(maximumCalls).compactMap { Usage($0) }
    }

    package static let fields: [JSONField<Self>] = [
        .computed("promptTokens", \.promptTokens, .count), .computed("completionTokens", \.completionTokens, .count),
        .computed("totalTokens", \.tokens, .count),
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
