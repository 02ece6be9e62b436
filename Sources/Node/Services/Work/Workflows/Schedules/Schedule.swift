import Access
import CRDT
import Engine
import JSON

extension DocumentKind {
    /// A schedule, by name. Its fields are `plan`, `author`, `paused`, `ran/<node>` (the last time that a node has
    /// handled), `stopped` (the reason for stopping it), `refused` (why its last run has not started) and `hold`
    /// (`ScheduleHold`).
    static let schedule = DocumentKind(rawValue: "schedule")
}

struct Schedule: JSONRecord {
    /// The policy for a run that is due before the previous one has ended.
    enum Overlap: String, CaseIterable, Sendable { case skip, allow }
    /// The policy for runs that were due while no node could start them.
    enum Missed: String, CaseIterable, Sendable { case last, all, none }

    /// A run counts as missed once it is this late.
    private static let graceMs: UInt64 = 60_000
    /// Only this many of the latest missed runs are started.
    private static let maximumMissed = 1_000

    var workflow: Name = ""
    var input = JSONValue.null
    var cron: (text: String, times: CronTimes)?
    /// The name of the zone in which `cron` is read, and its rules once the node has looked them up.
    var zoneName: String?
    var zone: TimeZone? = .utc
    /// It runs at the whole multiples of this since the Unix epoch.
    var everyMs: UInt64?
    var overlap = Overlap.skip
    var missed = Missed.last
    /// The last time for which an execution has begun or was skipped; at least the time when the schedule was last set,
    /// paused or resumed.
    var lastMs: UInt64 = 0
    /// When it was last set, paused or resumed.
    var setMs: UInt64 = 0
    var version = ScheduleVersion()
    /// For each node and version, the last run that the node has started.
    var lastRuns: [ScheduledRun] = []
    var owner = Ownership()
    var author: Author { owner.author }
    /// Why it starts no more executions; nil while it does.
    var stopped: String?
    /// Why the last run that was due has not started; nil if it has.
    var refused: String?
    var pause = Pause.off
    var isPaused: Bool { pause != .off }

    private static let cronType = JSONType<String>.shortText.converting(
        read: { (text: $0, times: try CronTimes($0)) }, write: { $0.text })

    static let fields: [JSONField<Self>] = [
        .required("workflow", \.workflow, .name(bytes: 1...128), "The workflow that runs."),
        .field(
            "input", \.input, .json, "The input of each execution. An object or null gets the field `scheduled_at`."),
        .ifSet(
            "cron", \.cron, cronType,
            "Minute, hour, day, month and weekday, as in `30 8 * * mon-fri`, or a name such as `@daily`."),
        .ifSet(
            "timezone", \.zoneName, .text(bytes: 1...64),
            "The IANA time zone of `cron`, such as `Europe/Berlin`; UTC by default."),
        .ifSet("every_ms", \.everyMs, .integer(1_000...31_536_000_000), "An alternative to `cron`."),
        .field("overlap", \.overlap, .choice, "The action if the previous execution is still running."),
        .field("missed", \.missed, .choice, "Which missed runs to start after all nodes were down."),
    ]

    mutating func validate() throws(NodeError) {
        guard (cron == nil) != (everyMs == nil) else {
            throw .invalid("give either cron, such as \"0 8 * * *\", or every_ms")
        }
        guard zoneName == nil || cron != nil else { throw .invalid(field: "timezone", "applies to cron; set cron") }
        guard missed != .all || overlap == .allow else {
            throw .invalid(field: "missed", "`all` starts several executions at once; set overlap to allow")
        }
        guard input["scheduled_at"] == nil else {
            throw .invalid(field: "input", "the field scheduled_at is set by the node; use another name")
        }
    }

    /// The input of the execution for a time.
    func input(at ms: UInt64) -> JSONValue {
        switch input {
        case .null: ["scheduled_at": .time(ms)]
        case .object(let fields) where !input.isBlobReference: .object(fields + [("scheduled_at", .time(ms))])
        default: input
        }
    }

    func next(after ms: UInt64) -> UInt64? {
        everyMs.map { (ms / $0 + 1) * $0 } ?? zone.flatMap { cron?.times.next(after: ms, in: $0) }
    }

    /// The scheduled times to start now, and the latest time that has passed. Times that pass during a takeover are late
    /// rather than missed, because this node has been up for `uptimeMs`.
    func due(at nowMs: UInt64, uptimeMs: UInt64 = 0) -> (start: [UInt64], lastMs: UInt64)? {
        var past: [UInt64] = []
        var lastMs = lastMs
        // After a long outage, skip to the latest runs.
        if let every = everyMs, nowMs / every > UInt64(Self.maximumMissed) {
            lastMs = max(lastMs, (nowMs / every - UInt64(Self.maximumMissed)) * every)
        }
        while let next = next(after: lastMs), next <= nowMs {
            past.append(next)
            lastMs = next
            if past.count >= 2 * Self.maximumMissed { past.removeFirst(Self.maximumMissed) }
        }
        guard let last = past.last else { return nil }
        let isMerelyLate = overlap == .allow && nowMs - past[0] <= min(uptimeMs, Self.graceMs)
        switch isMerelyLate ? .all : missed {
        case .all: return (past.suffix(Self.maximumMissed), last)
        case .last: return ([last], last)
        case .none: return (last + Self.graceMs >= nowMs ? [last] : [], last)
        }
    }
}
