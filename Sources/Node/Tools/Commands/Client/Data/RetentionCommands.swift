import HyphaClient
import CLISupport
import JSON

private var policyColumns: Columns {
    [
        "TOPIC": "topic", "MAX AGE (MS)": "max_age_ms", "MAX BYTES": "max_bytes",
        "UNTIL ACKNOWLEDGED": "until_acknowledged", "WHEN FULL": "when_full", "LIVE": "live", "BUILT IN": "built_in",
    ]
}
private let topicSummary = "A topic, or a pattern with * and >"

struct RetentionListCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "retention list", summary: "List the retention policies, including the built-in ones.",
        examples: [("retention list", "as a table"), ("retention list --json", "as JSON, for scripts")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws { try await settings.list("/api/retention", policyColumns) }
}

struct RetentionSetCommand: AsyncCommand {
    var settings = OperatorOptions()
    var topic = ""
    /// Zero for no limit.
    var maxAgeMs: UInt64 = 0, maxBytes: Int = 0
    var untilAcknowledged = false
    var whenFull = "refuse"
    var isLive = false

    static let page = HelpPage(
        name: "retention set", summary: "Limit the age or total size of a topic's events.",
        detail: "Replaces the whole policy. An event follows the most specific pattern that matches its topic.",
        examples: [
            ("retention set 'jobs.>' --max-age 7d", "delete jobs after a week"),
            ("retention set 'metrics.>' --max-bytes 1GiB --when-full drop", "keep only the newest metrics"),
            ("retention set 'tokens.>' --live", "deliver tokens, but store none"),
        ])
    static var operands: [Operand<Self>] { [Operand("TOPIC", \.topic, topicSummary)] }
    static var flags: [Flag<Self>] {
        let own: [Flag<Self>] = [
            .value(
                "max-age", "DURATION", \.maxAgeMs, "Delete older events", default: "no limit", variable: false,
                Read.duration(1_000...1 << 46)),
            .value(
                "max-bytes", "SIZE", \.maxBytes, "Delete the oldest events above this total size", default: "no limit",
                variable: false, Read.size(1_024...1 << 52)),
            .toggle(
                "until-acknowledged", \.untilAcknowledged, "Delete an event once its queue groups have finished it",
                variable: false),
            .value(
                "when-full", "refuse|drop", \.whenFull, "The action when pending events reach a limit",
                default: "refuse", variable: false, Read.choice([("refuse", "refuse"), ("drop", "drop")])),
            .toggle("live", \.isLive, "Store no events, and deliver each at most once", variable: false),
        ]
        return own + OperatorOptions.flags(\.settings)
    }

    func execute() async throws {
        let body = JSONValue.members([
            "max_age_ms": maxAgeMs == 0 ? nil : JSONValue(Int(maxAgeMs)),
            "max_bytes": maxBytes == 0 ? nil : JSONValue(maxBytes),
            "until_acknowledged": .bool(untilAcknowledged), "when_full": .string(whenFull),
            "live": isLive ? true : nil,
        ])
        let policy = try await settings.client().request(.put, "/api/retention/\(topic)", body: body)
        printOutput(settings.options.json ? line(policy) : tableText([policy], policyColumns))
    }
}

struct RetentionRemoveCommand: AsyncCommand {
    var settings = OperatorOptions()
    var topic = ""

    static let page = HelpPage(
        name: "retention remove", summary: "Remove a retention policy.",
        detail: "A built-in policy returns to its default.",
        examples: [("retention remove 'jobs.>'", "jobs then follow the next most specific policy")])
    static var operands: [Operand<Self>] { [Operand("TOPIC", \.topic, "The policy's exact pattern")] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/retention/\(topic)")
        settings.options.confirm("removed the policy for \(topic)")
    }
}

struct RetentionPurgeCommand: AsyncCommand {
    var settings = OperatorOptions()
    var topic = ""
    var before: String?

    static let page = HelpPage(
        name: "retention purge", summary: "Delete all events of the matching topics, at every node.",
        detail: "This includes pending events, and cannot be undone. Later events are not affected.",
        examples: [("retention purge 'staging.>'", "delete the events of all staging topics")])
    static var operands: [Operand<Self>] { [Operand("TOPIC", \.topic, topicSummary)] }
    static var flags: [Flag<Self>] {
        [.value("before", "TIME", \.before, "Delete only events before this ISO 8601 time", variable: false, Read.text)]
            + OperatorOptions.flags(\.settings)
    }

    func execute() async throws {
        let body = JSONValue.members(["topic": .string(topic), "cutoff_at": before.map { .string($0) }])
        let purge = try await settings.client().request(.post, "/api/purges", body: body)
        printOutput(settings.options.json ? line(purge) : "purged \(printable(topic))\n")
    }
}

struct RetentionEraseCommand: AsyncCommand {
    var settings = OperatorOptions()
    var id = ""

    static let page = HelpPage(
        name: "retention erase", summary: "Delete one event, chat message or direct message, at every node.",
        detail: "This cannot be undone. It succeeds even if the node does not have the event.",
        examples: [("retention erase 9b2f6c1e-5f0a-4d59-9a3e-0c6f1d2b7a48", "delete this event")])
    static var operands: [Operand<Self>] { [Operand("ID", \.id, "The event's id")] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        try await settings.client().request(.delete, "/api/events/\(id)")
        settings.options.confirm("erased \(id)")
    }
}
