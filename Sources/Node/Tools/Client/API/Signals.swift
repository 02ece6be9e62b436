import JSON

/// The strength of a pattern within a scope. Rewards raise it, and penalties and the passage of time lower it.
public struct Signal: Equatable, Sendable {
    /// The problem that the signal is about, such as `ui.login`.
    public let scope: String
    /// The approach that the signal rates, such as `passkeys`.
    public let pattern: String
    /// The current strength, from 0 to 1.
    public let strength: Double
}

/// How often a pattern has succeeded in its scope. Old outcomes weigh less than new ones, so the counts are fractional.
public struct Rank: Equatable, Sendable {
    /// The approach, such as `passkeys`.
    public let pattern: String
    /// The weighted number of its rewards.
    public let successes: Double
    /// The weighted number of its penalties.
    public let failures: Double
    /// The estimated probability of success, from 0 to 1.
    public let successRate: Double
    /// The lower end of a 95 % interval for ``successRate``.
    public let successRateLow: Double
    /// The upper end of that interval.
    public let successRateHigh: Double

    package init(_ json: JSONValue) {
        func number(_ field: String) -> Double { json[field]?.double ?? 0 }
        pattern = json["pattern"]?.string ?? ""
        (successes, failures, successRate) = (number("successes"), number("failures"), number("success_rate"))
        (successRateLow, successRateHigh) = (number("success_rate_low"), number("success_rate_high"))
    }
}

/// An event that changes signals, before it is sent (docs/reference/signals.md).
package struct SignalDraft: Sendable {
    package var type = "proposal"
    package var scope = ""
    /// Nil selects the patterns of the parents, or else the strongest signals of the scope.
    package var pattern: String?
    package var value: Double?
    /// Nil selects the client's trace, or else starts a new one.
    package var trace: String?
    package var parents: [String] = []
    /// An object with further fields for the payload.
    package var payload: JSONValue = [:]
    /// Nil selects a random id.
    package var id: String?

    package init() {}

    /// Makes this the report of one attempt. Its small value keeps a single outcome from saturating the signal.
    package mutating func setOutcome(succeeded: Bool) { (type, value) = (succeeded ? "reward" : "penalty", 0.1) }
}

extension Client {
    /// Returns the pattern to try next. Each one is chosen with the probability that it is the best in the scope.
    ///
    /// - Parameter patterns: 1 to 1,000 distinct names, which need no outcomes yet.
    public func choose(from patterns: [String], in scope: String) async throws -> String {
        let body: JSONValue = ["patterns": .texts(patterns)]
        let choice = try await request(.post, "/api/rankings/\(scope)/choose", body: body, retry: .idempotent)
        return choice["pattern"]?.string ?? ""
    }

    /// Reports whether a pattern has worked. The outcome counts once, even if the request is retried.
    @discardableResult
    public func report(_ pattern: String, in scope: String, succeeded: Bool) async throws -> Event {
        var draft = SignalDraft()
        (draft.scope, draft.pattern) = (scope, pattern)
        draft.setOutcome(succeeded: succeeded)
        return Event(json: try await send(posting(draft)).json())
    }

    /// Returns the patterns of a scope that have outcomes, with the highest success rate first.
    public func rank(_ scope: String) async throws -> [Rank] {
        try await list("/api/rankings/\(scope)").reduce(into: []) { $0.append(Rank($1)) }
    }

    /// Rewards a pattern if `value` is positive, and penalizes it if `value` is negative.
    @discardableResult
    public func reinforce(_ pattern: String, in scope: String, by value: Double) async throws -> Event {
        var draft = SignalDraft()
        (draft.scope, draft.pattern) = (scope, pattern)
        (draft.type, draft.value) = (value < 0 ? "penalty" : "reward", abs(value))
        return Event(json: try await send(posting(draft)).json())
    }

    /// Returns the current signals, of one scope or of all.
    public func signals(in scope: String? = nil) async throws -> [Signal] {
        var found: [Signal] = []
        for try await signal in list(Path("/api/signals").query(["scope": scope])) {
            found.append(
                Signal(
                    scope: signal["scope"]?.string ?? "", pattern: signal["pattern"]?.string ?? "",
                    strength: signal["strength"]?.double ?? 0))
        }
        return found
    }

    /// The request that publishes a draft as ``agent``.
    package func posting(_ draft: SignalDraft) -> Request {
        // A new trace is named after the event, so that drafts with the same id are the same event.
        let id = draft.id ?? Self.randomID()
        let named = JSONValue.members([
            "value": draft.value.map { JSONValue($0) }, "pattern": draft.pattern.map { .string($0) },
        ])
        let event: JSONValue = [
            "id": .string(id), "type": .string(draft.type), "scope": .string(draft.scope), "agent_id": .optional(agent),
            "trace_id": .string(draft.trace ?? traceID ?? id), "parent_ids": .texts(draft.parents),
            "payload": draft.payload.overwritten(by: named),
        ]
        return Request(.post, "/api/events", body: event, retry: .idempotent)
    }

    /// The trace id in ``traceparent``, which has the form `VERSION-TRACE-PARENT-FLAGS`.
    private var traceID: String? {
        guard let fields = traceparent?.split(separator: "-"), fields.count >= 4, fields[1].count == 32 else {
            return nil
        }
        return String(fields[1])
    }
}
