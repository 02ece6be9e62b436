import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Runs workflows at set times, with the rights of the caller who has set the schedule.
struct Schedules: ~Copyable, Sendable {
    var plans = ReconcileQueue(.schedule)

    var histories = ReconcileQueue(.scheduleHistory)

    /// For each schedule, a hash of the changes in its history when that was last read.
    var scheduleChanges: [Name: Basis] = [:]

    var successors = TokenSuccessors()

    static let plan = Stored(.schedule, "plan", Schedule.jsonType)

    static let stopped = Stored(.schedule, "stopped", .text)

    static let refused = Stored(.schedule, "refused", .text)

    /// Each owner has a copy of these fields (`Ownership`).
    static let ownedFields = [plan.name, stopped.name, refused.name, Self.paused.name]

    static let ran = Table<UInt64>(.schedule, "ran", .count)

    /// The schedules that `hypha data resume` continues.
    static let pausedByRestore = Table(.restore, "schedule", .bool)

    private static let refusedRunPauseMs: UInt64 = 5_000

    struct NamedSchedule: JSONRecord {
        var name: Name = ""
        var schedule = Schedule()
        var fixed = FixedFields()

        static let schemaName: String? = "Schedule"
        static let fields: [JSONField<Self>] = [
            .required("name", \.name, .anyName, "The schedule's name."), .inline(\.schedule),
            .computed(
                "last_at", \.schedule.lastMs, .time,
                "The latest scheduled time that has passed; initially, the time when the schedule was set."
            ),
            .computed("next_at", \.nextMs, .optional(.time)),
            .computed("author", \.schedule.author.name, .anyName, "The caller with whose grants its executions run."),
            .computed(
                "stopped", \.schedule.stopped, .optional(.text),
                "The reason why the schedule has stopped, and how to resume it."),
            .computed(
                "refused", \.schedule.refused, .optional(.text),
                "The reason why the last run that was due has not started, such as its author's rate limit."),
            .computed("paused", \.schedule.isPaused, .bool),
            .computed("last_execution", \.lastExecution, .optional(.anyName), "The latest run; null before the first."),
            .fixed(["paused"], \.fixed),
            .readOnly(["last_at", "next_at", "author", "stopped", "refused", "last_execution"]),
        ]

        var nextMs: UInt64? {
            schedule.stopped == nil && !schedule.isPaused ? schedule.next(after: schedule.lastMs) : nil
        }
        var lastExecution: Name? {
            let current = schedule.version.id
            let last = schedule.lastRuns.max {
                ($0.atMs, $0.version == current ? 1 : 0) < ($1.atMs, $1.version == current ? 1 : 0)
            }
            return last?.execution(of: name)
        }
    }

    struct TimesQuery: JSONRecord {
        /// The year 10000, which RFC 3339 cannot express.
        static let endMs: UInt64 = 253_402_300_800_000

        var name: Name = ""
        var startMs: UInt64?
        var count = 10

        static let fields: [JSONField<Self>] = [
            .required("name", \.name, .anyName, "The schedule's name."),
            .ifSet("start_at", \.startMs, .time, "The earliest time to list; now by default."),
            .field("count", \.count, .integer(1...100), "The number of run times to list."),
        ]
    }

    struct Times: JSONView {
        let times: [UInt64]

        static let schemaName: String? = "ScheduleTimes"
        static let fields: [JSONField<Self>] = [.computed("times", \.times, .list(of: .time))]
    }

    /// A schedule has the input of its runs, so it is as private as they are.
    static func checkMayRead(_ schedule: Schedule, _ tx: borrowing Transaction) throws(NodeError) {
        try tx.check(.use, .task, schedule.workflow)
        let owner = schedule.author.name
        guard !tx.caller.mayRead(work: schedule.workflow, ofAgents: EventReaders([owner]).agents) else { return }
        throw .foreign("the schedule", of: owner, named: schedule.workflow)
    }

    static func set(_ pause: Pause, of name: Name, _ old: Schedule, for workflow: Name, _ tx: inout Transaction)
        throws(NodeError) -> HybridTimestamp
    {
        let hold = ScheduleHold.changes(from: old.pause, to: pause, for: workflow)
        return try change(
            name, from: old, pause == .off ? .resumed : .paused, [old.owner[Self.paused].set(pause)] + hold, &tx)
    }

    /// Pauses or resumes a schedule if the `RestorePause` calls for it. Returns whether it has done so.
    static func followRestore(schedule name: Name, _ tx: inout Transaction) throws(NodeError) -> Bool {
        let (pause, mark) = (RestorePause(tx), pausedByRestore[name])
        guard pause.isActive || pause.hasEnded, let old = try findSchedule(name, tx) else { return false }
        if pause.hasEnded {
            guard try mark.value(of: RestorePause.key, tx) != nil else { return false }
            try tx.put(RestorePause.document, [mark.unset])
            if old.pause == .byManager { _ = try set(.off, of: name, old, for: old.workflow, &tx) }
            return true
        }
        let fields = tx.documents.fields(of: DocumentKind.schedule.name(name))
        guard old.pause == .off, fields.allSatisfy({ pause.holds($0.stamp.time) }) else { return false }
        _ = try set(.byManager, of: name, old, for: old.workflow, &tx)
        try tx.put(RestorePause.document, [mark.set(true)])
        return true
    }

    mutating func view(
        of schedule: Schedule, named name: Name, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError)
        -> NamedSchedule
    {
        var view = NamedSchedule(name: name, schedule: schedule)
        view.schedule.stopped = try reasonForStop(of: schedule, &executions, tx)
        return view
    }

    mutating func list(schedules page: Page<Name>, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> Response<
            [NamedSchedule]
        >
    {
        try page.response(sorting: tx.keys(of: .schedule), tx.meter) { name in
            guard let schedule = try Self.findSchedule(name, tx), (try? Self.checkMayRead(schedule, tx)) != nil else {
                return nil
            }
            return try view(of: schedule, named: name, &executions, tx)
        }
    }

    /// Deletes a schedule. A manager's pause stays with the name, unless a manager deletes it.
    static func delete(schedule name: Name, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        let held = try ScheduleHold.workflow(of: name, tx)
        if let held, tx.may(.manage, .task, held), try findSchedule(name, tx) == nil {
            return try change(name, from: nil, .deleted, [.remove], &tx)
        }
        let old = try schedule(name, tx)
        try old.owner.checkMayChange("schedule \(name.shown)", for: old.workflow, tx)
        if tx.may(.manage, .task, old.workflow), tx.may(.manage, .task, held ?? old.workflow) {
            return try change(name, from: old, .deleted, [.remove], &tx)
        }
        // Removing the document would also delete another caller's schedule that this node has not received yet.
        var fields = try Ownership.transfer(.schedule, name, to: nil, fields: ownedFields, tx)
        if old.pause == .byManager, held == nil { fields.append(ScheduleHold.adopting(pauseOf: old)) }
        return try change(name, from: old, .deleted, fields, &tx)
    }

    /// Writes a new version of a schedule, and adds the change to its history and to the audit log.
    static func change(
        _ name: Name, from old: Schedule?, _ kind: ScheduleChange.Kind, _ fields: [DocumentMap.Change],
        _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let stamp = try tx.putOrCreate(DocumentKind.schedule.name(name), fields)
        // A run that this node knows was due before the change, even if this node's clock is behind.
        let afterMs = max(tx.wallMs(of: stamp), old?.lastRuns.map(\.atMs).max() ?? 0)
        try ScheduleHistory.record(ScheduleChange(kind: kind, stamp: stamp, afterMs: afterMs), of: name, &tx)
        let workflow = (try findSchedule(name, tx) ?? old)?.workflow ?? ""
        tx.audit("schedule.\(kind)", ["name": .name(name), "workflow": .name(workflow)] as JSONValue)
        return stamp
    }

    /// Nil if this node's tz database has no such zone.
    private static func zone(_ name: String?, _ tx: borrowing Transaction) -> TimeZone? {
        guard let name, name != "UTC" else { return .utc }
        return tx.settings.timeZoneFile(name).flatMap { TimeZone(tzif: $0) }
    }

    static func unknownZone(_ name: String?) -> NodeError {
        .invalid(
            field: "timezone",
            "this node's tz database has no zone \((name ?? "").shown); use a name such as Europe/Berlin, and install tzdata on every node"
        )
    }

    mutating func set(
        _ request: NamedSchedule, _ executions: inout Executions, _ tx: inout Transaction
    ) throws(NodeError) -> Response<NamedSchedule> {
        let (schedule, name) = (request.schedule, request.name)
        try Definitions.check(name: name)
        guard Self.zone(schedule.zoneName, tx) != nil else { throw Self.unknownZone(schedule.zoneName) }
        try tx.check(.define, .task, schedule.workflow)
        let old = try Self.findSchedule(name, tx)
        if let old { try old.owner.checkMayChange("schedule \(name.shown)", for: old.workflow, tx) }
        let owner = Ownership(replacing: old?.owner, for: schedule.workflow, tx)
        let (terms, workflow) = try terms(of: schedule, name, by: owner.author, &executions, tx)
        try executions.mandate(of: terms, tx).check(workflow, tx)
        let isHeld = try ScheduleHold.workflow(of: name, tx) != nil
        try request.fixed.check(
            against: ["paused": .bool(old?.isPaused ?? isHeld)],
            advice: "use POST /api/schedules/{name}/pause or /resume")
        let document = DocumentKind.schedule.name(name)
        let isNew = old == nil
        try tx.checkCapacity(toCreate: name, of: .schedule)
        // Writing restarts the schedule's clock, which would skip a run that is due.
        if let old, old.stopped == nil, old.author == owner.author, old.owner.credentialEndMs == owner.credentialEndMs,
            old.json == schedule.json
        {
            return .with(Reply(status: 200, stamp: old.version.plan), try view(of: old, named: name, &executions, tx))
        }
        var fields = try Ownership.transfer(.schedule, name, to: owner, fields: Self.ownedFields, tx)
        fields += [owner[Self.plan].set(schedule), owner[Self.stopped].unset]
        if old?.refused != nil { fields.append(owner[Self.refused].unset) }
        if isNew, tx.documents.exists(document) { fields.append(.create) }
        // This write supersedes the owners' pauses of earlier schedules of this name. A new owner takes over a pause.
        let paused = owner[Self.paused]
        if old?.owner[Self.paused].name != paused.name { fields.append(paused.set(old?.pause ?? .off)) }
        let stamp = try Self.change(name, from: old, isNew ? .created : .changed, fields, &tx)
        return .with(
            Reply(status: isNew ? 201 : 200, stamp: stamp),
            try view(of: Self.schedule(name, tx), named: name, &executions, tx))
    }

    static func schedule(_ name: Name, _ tx: borrowing Transaction) throws(NodeError) -> Schedule {
        guard let schedule = try findSchedule(name, tx) else {
            throw .notFound("there is no schedule \(name.shown); create it with PUT /api/schedules/\(name)")
        }
        return schedule
    }

    static func findSchedule(_ name: Name, _ tx: borrowing Transaction) throws(NodeError) -> Schedule? {
        let fields = tx.documents.fields(of: DocumentKind.schedule.name(name))
        tx.meter.charge(steps: fields.parseSteps)
        guard let owner = try Ownership(of: .schedule, name, tx) else { return nil }
        let (plan, paused, stopped) = (owner[Self.plan], owner[Self.paused], owner[Self.stopped])
        guard var schedule = try plan.value(in: fields), let version = OutdatedRuns.version(ofSchedule: name, tx),
            let setMs = fields.filter({ $0.name == plan.name || $0.name == paused.name })
                .map({ tx.pastWallMs(of: $0.stamp) }).max()
        else { return nil }
        (schedule.version, schedule.setMs) = (version, setMs)
        schedule.owner = owner
        schedule.stopped = try stopped.value(in: fields)
        schedule.refused = try owner[refused].value(in: fields)
        (schedule.pause, schedule.zone) = (try paused.value(in: fields) ?? .off, zone(schedule.zoneName, tx))
        if try ScheduleHold.workflow(of: name, tx) != nil { schedule.pause = .byManager }
        // A run in the future comes from a clock that was ahead, and must not stop the schedule until then.
        let latestMs = tx.nowMs + 60_000
        schedule.lastMs = try ran.entries(in: fields).map(\.value).filter { $0 <= latestMs }.reduce(setMs, max)
        schedule.lastRuns = try ScheduleHistory.runs.entries(of: name, tx)
            .filter { $0.field.stamp > version.created && $0.value.atMs <= latestMs }.map(\.value)
        return schedule
    }

    /// The terms of a schedule's next execution, and its workflow.
    private func terms(
        of schedule: Schedule, _ name: Name, by author: Author, _ executions: inout Executions,
        _ tx: borrowing Transaction
    ) throws(NodeError) -> (ExecutionTerms, Workflow) {
        let (version, workflow) = try executions.definitions.workflow(schedule.workflow, tx)
        let terms = ExecutionTerms(
            workflow: schedule.workflow, version: version, input: schedule.input,
            by: "\(ExecutionTerms.schedulePrefix)\(name)",
            author: author,
            definers: [try Definitions.definer(of: schedule.workflow, tx)])
        return (terms, workflow)
    }

    /// Starts the due runs. Stops the schedule if its author has lost access or its time zone is unknown. While the author's
    /// token is expired, the schedule waits for a change of the tokens.
    mutating func checkSchedule(_ name: Name, _ dueMs: UInt64?, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError) -> NextCheck
    {
        let document = DocumentKind.schedule.name(name)
        guard let schedule = try Self.findSchedule(name, tx) else { return collectSchedule(name, &tx) }
        if tx.coordinates(document), try Self.followRestore(schedule: name, &tx) { return .onChange }
        guard schedule.stopped == nil, !schedule.isPaused else {
            // Another coordinator may have to end the pause of a restore.
            return NextCheck(atMs: nil, isLive: try Self.pausedByRestore[name].value(of: RestorePause.key, tx) != nil)
        }
        guard tx.coordinates(document) else { return NextCheck(atMs: nil, isLive: true) }
        do throws(NodeError) {
            try executions.check(schedule.author, mayRun: schedule.workflow, tx)
            if schedule.zone == nil { throw Self.unknownZone(schedule.zoneName) }
            try Ownership(of: .workflow, schedule.workflow, tx)?
                .checkIsExpected(schedule.workflow, by: schedule.author, at: schedule.owner.definedAt)
            if dueMs != nil { _ = try executions.definitions.workflow(schedule.workflow, tx) }
        } catch {
            guard error.category != .notReady else { return NextCheck(atMs: nil, isLive: true) }
            tx.log(.warning, "schedule \(name.shown) is stopped: \(error.message)")
            _ = try? tx.put(document, [schedule.owner[Self.stopped].set(error.message)])
            return .onChange
        }
        guard try standing(of: schedule, &executions, tx).reason == nil else {
            return NextCheck(atMs: nil, isLive: true)
        }
        var lastMs = schedule.lastMs
        let uptimeMs = tx.now.milliseconds(since: tx.cluster.awakeSince)
        if let due = schedule.due(at: max(dueMs ?? 0, tx.nowMs), uptimeMs: uptimeMs) {
            guard let handledMs = try tx.atomically({ run(schedule, name, due, &executions, &$0) }) else {
                return NextCheck(atMs: tx.nowMs + Self.refusedRunPauseMs, isLive: true)
            }
            lastMs = handledMs
        }
        return NextCheck(atMs: schedule.next(after: lastMs), isLive: true)
    }

    /// Removes the empty document of a schedule that its owner has deleted, once no member is away.
    private mutating func collectSchedule(_ name: Name, _ tx: inout Transaction) -> NextCheck {
        let (document, pauseMs) = (DocumentKind.schedule.name(name), UInt64(3_600_000))
        guard let created = tx.documents.created(document) else { return .onChange }
        let deletedMs = tx.documents.fields(of: DocumentKind.scheduleHistory.name(name)).map(\.wallMs).max()
        let isHeld = (try? ScheduleHold.workflow(of: name, tx)) != nil
        let dueMs = (deletedMs ?? tx.wallMs(of: created)) + (isHeld ? ScheduleHold.keptMs : pauseMs)
        let untilMs = plans.keptUntilMs(name, dueMs: dueMs, keptMs: pauseMs, tx)
        if untilMs == nil, tx.coordinates(document) { _ = try? tx.cluster.forgetFinished(document) }
        return NextCheck(atMs: untilMs ?? tx.nowMs + pauseMs, isLive: false)
    }

    /// Begins the executions that are due, and returns the last time that was handled. Returns nil if a limit has
    /// refused the first one, which then stays due.
    private mutating func run(
        _ schedule: Schedule, _ name: Name, _ due: (start: [UInt64], lastMs: UInt64), _ executions: inout Executions,
        _ tx: inout Transaction
    ) -> UInt64? {
        let isSkipped =
            schedule.overlap == .skip && schedule.lastRuns.contains { isUnderWay($0, of: name, &executions, tx) }
        let version = schedule.version.id
        var (begunMs, lastMs, refusal) = (UInt64?.none, due.lastMs, NodeError?.none)
        do throws(NodeError) {
            try tx.cluster.checkDiskSpace()
            var (terms, _) = try terms(of: schedule, name, by: schedule.author, &executions, tx)
            terms.scheduleVersion = schedule.version
            if let successor = try standing(of: schedule, &executions, tx).successor {
                terms.definers.insert(successor, at: 0)
            }
            // A time without a run is recorded too.
            if isSkipped || due.start.isEmpty { try chargeRun(of: schedule, bytes: 0, &executions, &tx) }
            let slice = tx.meter.slice()
            for ms in isSkipped ? [] : due.start {
                let id = ScheduledRun(version: version, atMs: ms).execution(of: name)
                if !tx.documents.exists(DocumentKind.execution.name(id)) {
                    (terms.schedule, terms.scheduledMs, terms.input) = (name, ms, schedule.input(at: ms))
                    let bytes = try executions.admit(terms, tx).count
                    try chargeRun(of: schedule, bytes: bytes, &executions, &tx)
                    try executions.begin(id, terms, &tx)
                }
                begunMs = ms
                // The next decision begins the other missed ones.
                guard tx.meter.isOver(slice) else { continue }
                lastMs = ms
                break
            }
        } catch {
            refusal = error
        }
        if refusal != nil || begunMs != nil { Self.record(refusal, of: schedule, name, &tx) }
        if [.limitReached, .rateLimited, .diskFull].contains(refusal?.code) {
            guard let begunMs else { return nil }
            lastMs = begunMs
        }
        _ = try? tx.put(DocumentKind.schedule.name(name), [Self.ran["\(tx.cluster.me)"].set(lastMs)])
        if let begunMs {
            try? ScheduleHistory.record(
                ScheduledRun(version: version, atMs: begunMs), of: name, for: schedule.author.owner, &tx)
        }
        return lastMs
    }

    /// Stores why a run has not started, or with nil that it has. A repeated refusal writes nothing.
    private static func record(_ refusal: NodeError?, of schedule: Schedule, _ name: Name, _ tx: inout Transaction) {
        guard refusal?.message != schedule.refused else { return }
        if let refusal { tx.log(.warning, "schedule \(name.shown): \(refusal.message)") }
        let field = schedule.owner[refused]
        _ = try? tx.put(DocumentKind.schedule.name(name), [refusal.map { field.set($0.message) } ?? field.unset])
    }

    /// Whether a run counts for `overlap`. An outdated one does not, unless agents have begun it.
    private func isUnderWay(
        _ run: ScheduledRun, of name: Name, _ executions: inout Executions, _ tx: borrowing Transaction
    ) -> Bool {
        let found: Execution?
        let id = run.execution(of: name)
        do throws(NodeError) { found = try executions.findUnlessMoved(id, tx) } catch {
            return !executions.hasEnded(id)
        }
        guard let found, found.end == nil else { return false }
        if found.isCancelled { return !found.openParts.isEmpty }
        if case .cancel = OutdatedRuns.verdict(on: found, &executions, tx) { return false }
        return true
    }

    /// Starts the current version's run in place of an outdated one, if its time is the last one that has passed. The
    /// schedule's coordinator regards that time as handled, so a change just before it would otherwise skip it.
    mutating func replace(_ outdated: Execution, of name: Name, _ executions: inout Executions, _ tx: inout Transaction)
    {
        let atMs = outdated.terms.scheduledMs
        guard var schedule = try? Self.findSchedule(name, tx), schedule.stopped == nil, !schedule.isPaused,
            schedule.setMs < atMs, schedule.next(after: atMs - 1) == atMs,
            schedule.next(after: atMs) ?? .max > tx.nowMs,
            !schedule.lastRuns.contains(where: { $0.version == schedule.version.id && $0.atMs >= atMs })
        else { return }
        guard let standing = try? standing(of: schedule, &executions, tx), standing.reason == nil else { return }
        schedule.lastMs = atMs - 1
        if let due = schedule.due(at: max(atMs, tx.nowMs)) { _ = run(schedule, name, due, &executions, &tx) }
    }

    static let paused = Stored<Pause>(.schedule, "paused", .choice)

    mutating func note(_ change: Change) { successors.note(change) }
}
