import CLISupport
import HyphaClient
import JSON

/// A command that publishes one event in a scope, and prints its id.
protocol SignalEventCommand: AsyncCommand {
    var options: ClientOptions { get set }
    var clock: ClockOption { get set }
    var draft: SignalDraft { get set }
}

extension SignalEventCommand {
    static var eventFlags: [Flag<Self>] {
        [
            .value(
                "trace", "ID", \.draft.trace, "The event's trace_id", default: "that of TRACEPARENT, or a new one",
                Read.text),
            .list(
                "parent", "ID", \.draft.parents, "The id of a parent event", variable: false, splits: false, Read.text),
            .value("payload", "JSON", \.draft.payload, "An object with further fields", variable: false, readObject),
            idFlag(\.draft.id), ClockOption.flag(\.clock),
        ] + ClientOptions.flagsWithAgent(\.options)
    }

    static func patternOperand(isOptional: Bool = false) -> Operand<Self> {
        Operand("PATTERN", \.draft.pattern, "The approach, such as passkeys", isOptional: isOptional, Read.text)
    }

    func publish(_ draft: SignalDraft) async throws {
        let options = try await options.identified(for: Self.self)
        let stored = try await clock.send(options.client.posting(draft), options).json()
        printOutput(options.json ? line(stored) : "\(printable(stored["id"]?.plain ?? ""))\n")
    }

    /// Publishes a reward or a penalty. Its value is that of `--value`, or of `--payload`, or else 1.
    func reinforce(as type: String) async throws {
        var draft = draft
        draft.type = type
        if draft.payload["value"] == nil { draft.value = draft.value ?? 1 }
        try await publish(draft)
    }

    static var valueFlag: Flag<Self> {
        .value(
            "value", "NUMBER", \.draft.value, "How much the strength changes", default: "1", variable: false,
            Read.decimal("a number of at least 0, such as 0.5") { $0 >= 0 && $0.isFinite })
    }
}

private func readObject(_ text: String) throws(BadValue) -> JSONValue {
    let value = try Read.json()(text)
    guard case .object = value else { throw BadValue(expected: "a JSON object, for example '{\"status\":\"done\"}'") }
    return value
}

private let withoutPattern = """
    Without PATTERN, the event applies to the patterns of its parents, or else to the strongest signals of the scope.

    \(ClockOption.explanation)
    """

struct SignalProposeCommand: SignalEventCommand {
    var options = ClientOptions()
    var clock = ClockOption()
    var draft = SignalDraft()

    static let page = HelpPage(
        name: "signal propose", summary: "Propose a pattern, which creates its signal.",
        detail: ClockOption.explanation,
        examples: [("signal propose ui.login passkeys --agent ada", "create the signal with a strength of 0.3")])
    static var operands: [Operand<Self>] { [scopeOperand(\.draft.scope), patternOperand()] }
    static var flags: [Flag<Self>] {
        let types = Read.choice(["proposal", "ready", "test"].map { ($0, $0) })
        let type = Flag<Self>.value(
            "type", "TYPE", \.draft.type, "The event's type: proposal, ready or test", default: "proposal",
            variable: false, types)
        return [type] + eventFlags
    }

    func execute() async throws { try await publish(draft) }
}

struct SignalRewardCommand: SignalEventCommand {
    var options = ClientOptions()
    var clock = ClockOption()
    var draft = SignalDraft()

    static let page = HelpPage(
        name: "signal reward", summary: "Strengthen a signal, and count a success.", detail: withoutPattern,
        examples: [("signal reward ui.login passkeys --value 0.25 --agent bob", "add 0.25 × 1.2 to its strength")])
    static var operands: [Operand<Self>] { [scopeOperand(\.draft.scope), patternOperand(isOptional: true)] }
    static var flags: [Flag<Self>] { [valueFlag] + eventFlags }

    func execute() async throws { try await reinforce(as: "reward") }
}

struct SignalPenalizeCommand: SignalEventCommand {
    var options = ClientOptions()
    var clock = ClockOption()
    var draft = SignalDraft()

    static let page = HelpPage(
        name: "signal penalize", summary: "Weaken a signal, and count a failure.", detail: withoutPattern,
        examples: [("signal penalize ui.login passwords --value 0.1 --agent bob", "subtract 0.1 from its strength")])
    static var operands: [Operand<Self>] { [scopeOperand(\.draft.scope), patternOperand(isOptional: true)] }
    static var flags: [Flag<Self>] { [valueFlag] + eventFlags }

    func execute() async throws { try await reinforce(as: "penalty") }
}

struct SignalReportCommand: SignalEventCommand {
    var options = ClientOptions()
    var clock = ClockOption()
    var draft = SignalDraft()
    /// The probability that the outcome counts as a success.
    var score = 0.0

    static let page = HelpPage(
        name: "signal report", summary: "Report whether a pattern has worked.",
        detail: """
            A success is a reward and a failure is a penalty, both with the value 0.1. A score counts as a success with that
            probability.

            \(ClockOption.explanation)
            """,
        examples: [
            ("signal report dates iso success --agent ada", "the approach iso has worked"),
            ("signal report summaries short 0.8 --agent ada", "a result that was mostly good"),
        ])
    static var operands: [Operand<Self>] {
        [
            scopeOperand(\.draft.scope), patternOperand(),
            Operand("OUTCOME", \.score, "success or true, failure or false, or a score from 0 to 1", readScore),
        ]
    }
    static var flags: [Flag<Self>] { eventFlags }

    private static func readScore(_ text: String) throws(BadValue) -> Double {
        if let score = ["success": 1.0, "true": 1.0, "failure": 0.0, "false": 0.0][text] { return score }
        return try Read.decimal("success, failure, or a score from 0 to 1") { (0...1).contains($0) }(text)
    }

    func execute() async throws {
        var draft = draft
        draft.setOutcome(succeeded: Double.random(in: 0..<1) < score)
        try await publish(draft)
    }
}
