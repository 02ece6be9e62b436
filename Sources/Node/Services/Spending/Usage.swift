import JSON

/// The tokens of one model call, or the sum of several.
///
/// Clients report these numbers, and every node adds them up. Each count is clamped to `0...maximum`, and sums saturate
/// there, so no report can overflow. Add values with `+`, never their counts.
package struct Usage: Equatable, Sendable {
    /// The counts that a client may report for one call.
    package static let reportable = 0...1 << 40
    /// The largest count. The sum of two is still exact as a JSON number.
    static let maximum = 1 << 52
    /// The most calls in one report.
    private static let maximumCalls = 1_000
    private static let maximumModelBytes = 256
    /// The field names that providers use.
    private static let promptFields = ["prompt_tokens", "input_tokens", "promptTokens"]
    private static let completionFields = ["completion_tokens", "output_tokens", "completionTokens"]

    package static let zero = Usage(model: "", promptTokens: 0, completionTokens: 0)

    package let model: String
    package let promptTokens: Int
    package let completionTokens: Int

    var tokens: Int { promptTokens + completionTokens }

    package init(model: String, promptTokens: Int, completionTokens: Int) {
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
            model: String(decoding: model.utf8.prefix(Self.maximumModelBytes), as: UTF8.self),
            promptTokens: prompt ?? 0, completionTokens: completion ?? 0)
    }

    /// Reads a stored report of one call, or of a list of calls.
    package static func all(in value: JSONValue) -> [Usage] {
        (value.elements ?? [value]).prefix(maximumCalls).compactMap { Usage($0) }
    }

    /// `{promptTokens, completionTokens, totalTokens}`.
    package var json: [(key: String, value: JSONValue)] {
        [
            ("promptTokens", .number(promptTokens)), ("completionTokens", .number(completionTokens)),
            ("totalTokens", .number(tokens)),
        ]
    }
}

/// What models cost, in dollars for a million tokens.
package struct Prices: Sendable {
    var byModel: [String: (input: Double, output: Double)] = [:]

    /// What a question cost, in dollars; nil for a model without a price.
    package func cost(of usage: Usage) -> Double? {
        byModel[usage.model].map {
            (Double(usage.promptTokens) * $0.input + Double(usage.completionTokens) * $0.output) / 1_000_000
        }
    }

    /// The cost in millionths of a dollar, clamped to a value above every budget.
    func microdollars(for usage: Usage) -> UInt64? { cost(of: usage).map { UInt64(min($0 * 1_000_000, 1e18)) } }
}

/// One field of the document `spend/<day>`: what one node has counted for one agent and one model on that day. Only that node writes it, so
/// the sums are exact after any partition.
struct SpendCount: Sendable {
    let agent: String
    private(set) var usage: Usage
    private(set) var calls = 0
    /// Executions whose first call it was.
    var executions = 0

    init(model: String, agent: String) {
        (self.agent, usage) = (agent, Usage(model: model, promptTokens: 0, completionTokens: 0))
    }

    init?(_ value: JSONValue) {
        guard let model = value["model"]?.string, let agent = value["agent"]?.string else { return nil }
        func number(_ name: String) -> Int { Int(min(max(0, value[name]?.double ?? 0), Double(Usage.maximum))) }
        self.agent = agent
        usage = Usage(model: model, promptTokens: number("prompt"), completionTokens: number("completion"))
        (calls, executions) = (number("calls"), number("executions"))
    }

    mutating func add(_ call: Usage) {
        calls += 1
        usage = usage + call
    }

    var json: JSONValue {
        .object([
            ("model", .string(usage.model)), ("agent", .string(agent)), ("calls", .number(calls)),
            ("executions", .number(executions)), ("prompt", .number(usage.promptTokens)),
            ("completion", .number(usage.completionTokens)),
        ])
    }
}
