import Accounts
import JSON

/// A task as it was posted. It never changes.
package struct TaskTerms: Equatable, JSONRecord {
    /// Empty in a request that leaves it to the node, like `createdBy`.
    package internal(set) var id: Name = ""
    package internal(set) var createdBy: Name = ""
    /// Only these agents may claim it; empty for any.
    package internal(set) var reservedFor: [Name] = []
    package private(set) var description = ""
    package private(set) var skills: [Name] = []
    private(set) var deadlineMs: UInt64?
    private(set) var leaseMs: UInt64 = 300_000
    private(set) var retryMs: UInt64 = 1_000
    private(set) var maxAttempts = 3
    package private(set) var strict = false
    package private(set) var reward = 0
    package private(set) var choice = Choice.best
    /// Nil unless the task takes bids.
    private(set) var bidMs: UInt64?
    package private(set) var input: JSONValue?
    private(set) var metadata: JSONValue?

    /// Which of the agents gets it that wait for work.
    package enum Choice: String, CaseIterable, Sendable {
        /// The one with the best reputation; of those that tie, the one with the least to do, then the cheapest.
        case best
        /// One by chance, the likelier the better it did such tasks lately (`Tasks.strength`).
        case signals
        /// The one that asks for the least.
        case bids
    }

    static let leases = 100...86_400_000
    static let rewards = 0...Accounts.amounts.upperBound
    static let longestPauseMs: UInt64 = 3_600_000
    private static let names = JSONType<[Name]>.distinct(.name, count: 0...100)
    private static let namesOrOne = JSONType<Either<[Name], Name>>.either(names, .name).converting { given in
        switch given {
        case .first(let all): all
        case .second(let one): [one]
        }
    } write: {
        .first($0)
    }

    package static let requestSchemaName: String? = "NewTask"
    package static let fields: [JSONField<Self>] = [
        .field("id", \.id, .name(bytes: 1...Name.maximumBytes, pattern: "^[^:]+$"), "A new UUID by default."),
        .field("created_by", \.createdBy, .name, "The agent that posts the task; the caller by default."),
        .field("assigned_to", \.reservedFor, namesOrOne, "Only these agents may claim it, or only this one.").inputOnly,
        .computed(
            "assigned_to", \.reservedFor, names, "Only these agents may claim it; later, the agent that does it."),
        .required("description", \.description, .text(bytes: 1...(64 << 10))),
        .field("skills_required", \.skills, names, "The capabilities or resources that an agent needs to claim it."),
        .field("deadline_at", \.deadlineMs, .optional(.time), "When it must be done; not in the past."),
        .field("lease_ms", \.leaseMs, .integer(leases), "How long a claim lasts unless it is renewed."),
        .field(
            "retry_ms", \.retryMs, .integer(0...3_600_000),
            "The pause after the first failure. Each further one doubles."),
        .field("max_attempts", \.maxAttempts, .integer(1...100)),
        .field("strict", \.strict, .bool, "It can be claimed only where more than half of the cluster is reachable."),
        .field(
            "reward", \.reward, .integer(rewards),
            "Credits for the agent that does it, reserved from the poster's account."),
        .field(
            "choose", \.choice, .choice,
            "Which waiting agent gets it: the `best` one by reputation, load and price, one by `signals`, or the one that "
                + "`bids` the least."),
        .field(
            "bid_ms", \.bidMs, .optional(.integer(100...3_600_000)),
            "With `choose: bids`, how long agents may bid; 5,000 by default."
        ).omittingNull,
        .field("input", \.input, .optional(.json), "The input for the agent; `description` by default.").omittingNull,
        .field("metadata", \.metadata, .optional(.object), "The client's own fields.").omittingNull,
    ]

    package init() {}

    package mutating func validate() throws(NodeError) {
        // Agents report on tasks and on steps through the same routes.
        guard !id.text.utf8.contains(UInt8(ascii: ":")) else {
            throw .invalid(field: "id", "ids with a colon name the steps of executions; choose one without")
        }
        guard id != "claim" else { throw .invalid(field: "id", "/api/tasks/claim is another route; choose another id") }
        guard choice == .bids || bidMs == nil else { throw .invalid(field: "bid_ms", "needs \"choose\": \"bids\"") }
        if choice == .bids { bidMs = bidMs ?? 5_000 }
    }

    /// Refuses agents for which the task is not meant.
    func checkIsFor(_ agent: Name) throws(NodeError) {
        guard reservedFor.isEmpty || reservedFor.contains(agent) else {
            throw .forbidden(
                "task \(id.shown) is for \(reservedFor.map(\.shown).joined(separator: ", ")) alone; claim one that is "
                    + "for anybody")
        }
    }

    /// The pause after a failed attempt, in milliseconds.
    func pauseMs(after attempt: Int) -> UInt64 {
        // 22 doublings take even one millisecond past the limit.
        min(retryMs << min(max(attempt, 1) - 1, 22), Self.longestPauseMs)
    }

    package static func == (a: Self, b: Self) -> Bool { a.json.means(b.json) }
}
