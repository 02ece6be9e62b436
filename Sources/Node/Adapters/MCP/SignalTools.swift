import CRDT
import JSON
import ServiceKit

/// The tools for signals and rankings.
extension MCP.Client {
    static let signalTools = [
        Tool(
            "signal_choose",
            "Choose which of several approaches to try now, from the outcomes that all agents have reported. "
                + "Call signal_report afterwards.",
            returning: ChosenPattern.self, isReadOnly: true
        ) { $0.choose($1) },
        Tool(
            "signal_report",
            "Report whether an approach has worked, once after each try. signal_choose learns from it.",
            returning: PublishedEvent.self
        ) { $0.report($1) },
        Tool(
            "signal_rank", "List the approaches of a scope by their success rate, the best first.",
            returning: ToolPage<RankRow>.self, isReadOnly: true
        ) { $0.rank($1) },
        Tool(
            "signal_list", "List signals: the recent activity of approaches, as a strength that fades with time.",
            returning: ToolPage<SignalRow>.self, isReadOnly: true
        ) { $0.listSignals($1) },
        Tool("signal_propose", "Suggest an untried approach to other agents.", returning: PublishedEvent.self) {
            $0.propose($1)
        },
        Tool(
            "signal_reward", "Strengthen a signal by a chosen amount. It counts as one success.",
            returning: PublishedEvent.self
        ) { $0.reinforce(.reward, $1) },
        Tool(
            "signal_penalize", "Weaken a signal by a chosen amount. It counts as one failure.",
            returning: PublishedEvent.self
        ) { $0.reinforce(.penalty, $1) },
        Tool(
            "emit_signal",
            "Rate an approach from -1 to 1, and get its signal's strength. After a try, use signal_report.",
            returning: SignalStrength.self
        ) { $0.emit($1) },
    ]

    private enum EventType: String { case proposal, reward, penalty }

    /// The value of a reported outcome. It is small, so that a signal's strength reflects several of them.
    private static let outcomeValue = 0.1

    // MARK: - Reading

    private func choose(_ arguments: ChoosePattern) -> ExchangeStep {
        ask(.post("/api/rankings/\(arguments.scope)/choose", ["patterns": .texts(arguments.patterns)])) { response in
            let pattern = response.body["pattern"]?.plain ?? ""
            return succeed(pattern, ChosenPattern(pattern: pattern))
        }
    }

    private func rank(_ arguments: RankPatterns) -> ExchangeStep {
        list(
            RankRow.self, at: "/api/rankings/\(arguments.scope)", cursor: arguments.cursor,
            ifEmpty: "No outcomes have been reported in \(arguments.scope).")
    }

    private func listSignals(_ arguments: ListSignals) -> ExchangeStep {
        let url = ("/api/signals" as URLText).adding("scope", arguments.scope)
        return list(SignalRow.self, at: url, cursor: arguments.cursor, ifEmpty: "There are no signals.")
    }

    // MARK: - Publishing

    private func propose(_ arguments: Propose) -> ExchangeStep {
        publish(.proposal, arguments.scope, arguments.pattern, value: nil, arguments.details, then: confirm)
    }

    private func reinforce(_ type: EventType, _ arguments: Reinforce) -> ExchangeStep {
        publish(type, arguments.scope, arguments.pattern, value: arguments.value, arguments.details, then: confirm)
    }

    private func report(_ arguments: Report) -> ExchangeStep {
        // The draw from [0, 1) depends only on the event's id, so a retry at another node sends the same event.
        let draw = Double(XXH64.hash(Array(eventID.utf8).span.bytes) >> 11) * 0x1p-53
        return publish(
            draw < arguments.outcome ? .reward : .penalty, arguments.scope, arguments.pattern, value: Self.outcomeValue,
            arguments.details, then: confirm)
    }

    private func emit(_ arguments: EmitSignal) -> ExchangeStep {
        let (scope, pattern) = (arguments.scope, arguments.pattern)
        let type: EventType = arguments.value.map { $0 < 0 ? .penalty : .reward } ?? .proposal
        let details = EventDetails(payload: .members(["why": arguments.reason.map { .string($0) }]))
        return publish(type, scope, pattern, value: arguments.value, details) { _ in
            .ask(.get("/api/signals/\(scope)/\(pattern)")) { signal in
                let strength = signal.body["strength"] ?? .number(0)
                return succeed(
                    "Noted. \(pattern) in \(scope) has a strength of \(strength.plain) now.",
                    SignalStrength(strength: strength.double ?? 0))
            }
        }
    }

    private var eventID: String { key ?? uniqueID }

    private func publish(
        _ type: EventType, _ scope: String, _ pattern: String?, value: Double?, _ details: EventDetails,
        then: @escaping @Sendable (PublishedEvent) -> ExchangeStep
    ) -> ExchangeStep {
        let subject = JSONValue.members([
            "pattern": pattern.map { .string($0) }, "value": value.map { .number("\($0)") },
        ])
        let event = JSONValue.members([
            "id": .string(eventID), "type": .string(type.rawValue), "scope": .string(scope),
            "trace_id": .string(details.trace ?? traceID ?? "mcp:\(agent)"), "agent_id": .string(agent),
            "parent_ids": details.parents.map { .texts($0) },
            "payload": (details.payload ?? [:]).overwritten(by: subject),
        ])
        return ask(.post("/api/events", event)) { _ in then(PublishedEvent(id: eventID, type: type.rawValue)) }
    }

    @Sendable private func confirm(_ event: PublishedEvent) -> ExchangeStep {
        succeed("Recorded as the \(event.type) \(event.id).", event)
    }
}

// MARK: - Arguments

extension JSONField {
    fileprivate static func scope(_ path: Path<String>) -> Self {
        required("scope", path, .text, "The kind of work, such as `dates`.")
    }

    fileprivate static func pattern(_ path: Path<String>) -> Self {
        required("pattern", path, .text, "The name of the approach.")
    }
}

private struct EventDetails: JSONRecord {
    var trace: String?, parents: [String]?, payload: JSONValue?
    static let fields: [JSONField<Self>] = [
        .text("trace", \.trace, "An id that groups related events."),
        .texts("parents", \.parents, "The ids of the events that led to this one."),
        .field("payload", \.payload, .optional(.object), "Further data."),
    ]
}

private struct ChoosePattern: ToolArguments {
    var scope = "", patterns: [String] = []
    static let fields: [JSONField<Self>] = [
        .scope(\.scope), .required("patterns", \.patterns, .list(of: .text), "The names of the approaches."),
    ]
}

private struct Report: ToolArguments {
    var scope = "", pattern = "", outcome = 0.0, details = EventDetails()
    static let fields: [JSONField<Self>] = [
        .scope(\.scope), .pattern(\.pattern),
        .required("outcome", \.outcome, .number(0...1), "1 for a success, 0 for a failure, or a score in between."),
        .inline(\.details),
    ]
}

private struct RankPatterns: ToolArguments {
    var scope = "", cursor: String?
    static let fields: [JSONField<Self>] = [.scope(\.scope), .cursor(\.cursor)]
}

private struct ListSignals: ToolArguments {
    var scope: String?, cursor: String?
    static let fields: [JSONField<Self>] = [.text("scope", \.scope, "List only this scope."), .cursor(\.cursor)]
}

private struct Propose: ToolArguments {
    var scope = "", pattern = "", details = EventDetails()
    static let fields: [JSONField<Self>] = [.scope(\.scope), .pattern(\.pattern), .inline(\.details)]
}

private struct Reinforce: ToolArguments {
    var scope = "", pattern: String?, value = 1.0, details = EventDetails()
    static let fields: [JSONField<Self>] = [
        .scope(\.scope),
        .text("pattern", \.pattern, "The approach. By default those of the parents, or else the scope's strongest."),
        .field("value", \.value, .number(0...1), "The amount."), .inline(\.details),
    ]
}

private struct EmitSignal: ToolArguments {
    var scope = "", pattern = "", value: Double?, reason: String?
    static let fields: [JSONField<Self>] = [
        .scope(\.scope), .pattern(\.pattern),
        .field(
            "value", \.value, .optional(.number(-1...1)),
            "From -1 for harmful to 1 for good. Without it, the approach is only proposed."),
        .text("why", \.reason, "A short reason."),
    ]
}

// MARK: - Results

private struct ChosenPattern: ToolOutput {
    let pattern: String
    static let fields: [JSONField<Self>] = [.computed("pattern", \.pattern, .text)]
}

private struct PublishedEvent: ToolOutput {
    let id: String, type: String
    static let fields: [JSONField<Self>] = [
        .computed("id", \.id, .text), .computed("type", \.type, .oneOf(["proposal", "reward", "penalty"])),
    ]
}

private struct SignalStrength: ToolOutput {
    let strength: Double
    static let fields: [JSONField<Self>] = [.computed("strength", \.strength, .number)]
}

private struct RankRow: ToolRow {
    let pattern: String, successes: Double, failures: Double, rate: Double, low: Double, high: Double

    static let fields: [JSONField<Self>] = [
        .computed("pattern", \.pattern, .text), .computed("successes", \.successes, .number),
        .computed("failures", \.failures, .number), .computed("success_rate", \.rate, .number),
        .computed("success_rate_low", \.low, .number), .computed("success_rate_high", \.high, .number),
    ]

    init(listed: JSONValue) {
        func number(_ name: String) -> Double { listed[name]?.double ?? 0 }
        (pattern, successes, failures) = (listed["pattern"]?.plain ?? "", number("successes"), number("failures"))
        (rate, low, high) = (number("success_rate"), number("success_rate_low"), number("success_rate_high"))
    }

    var line: String {
        func percent(_ share: Double) -> Int { Int((share * 100).rounded()) }
        let outcomes = Int((successes + failures).rounded())
        return
            "\(pattern): \(percent(rate))% success (\(percent(low))% to \(percent(high))%), \(outcomes) recent outcomes"
    }
}

private struct SignalRow: ToolRow {
    let scope: String, pattern: String, strength: Double

    static let fields: [JSONField<Self>] = [
        .computed("scope", \.scope, .text), .computed("pattern", \.pattern, .text),
        .computed("strength", \.strength, .number),
    ]

    init(listed: JSONValue) {
        (scope, pattern) = (listed["scope"]?.plain ?? "", listed["pattern"]?.plain ?? "")
        strength = listed["strength"]?.double ?? 0
    }

    var line: String { "\(scope): \(pattern) (\((strength * 100).rounded() / 100))" }
}
