import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// The past of a schedule, by its name (`ScheduleHistory`). It outlives the schedule by a week.
    static let scheduleHistory = DocumentKind(rawValue: "schedule-history")
}

/// The writes from which a schedule has its state. Every change of the schedule makes a new version.
///
/// It has a stamp for each part that merges separately: one side of a partition may pause a schedule while the other
/// changes its plan.
struct ScheduleVersion: JSONRecord, Equatable {
    var created = HybridTimestamp.none, plan = HybridTimestamp.none, pause = HybridTimestamp.none

    static let fields: [JSONField<Self>] = [
        .required("created", \.created, .stamp), .required("plan", \.plan, .stamp), .required("pause", \.pause, .stamp),
    ]

    /// Its part of the ids of runs. A creation also writes the plan, so `created` is not needed.
    var id: String { Basis(digesting: Array("\(plan)/\(pause)".utf8)).text }
}

/// A run of a schedule: the `ScheduleVersion.id` and the scheduled time, in milliseconds since the Unix epoch.
struct ScheduledRun: JSONRecord, Equatable {
    var version = "", atMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [.required("version", \.version, .text), .required("at", \.atMs, .count)]

    /// The id of its execution. It is fixed, so a run starts only once even if two nodes trigger it.
    func execution(of schedule: Name) -> Name { Executions.id(of: "schedule/\(schedule)/\(version)/\(atMs)") }
}

/// A request that has changed a schedule.
struct ScheduleChange: JSONRecord, Equatable {
    enum Kind: String, CaseIterable, Sendable { case created, changed, paused, resumed, deleted }

    var kind = Kind.changed
    /// The stamp of its write to the schedule.
    var stamp = HybridTimestamp.none
    /// It applies to the runs after this time. That is the time of the request, or that of the last run which its node
    /// knew, if that is later.
    var afterMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("kind", \.kind, .choice), .required("stamp", \.stamp, .stamp), .required("after", \.afterMs, .count),
    ]

    /// Whether it wins over a write of this version, and applies to a run at this time.
    func supersedes(_ version: ScheduleVersion, atMs: UInt64) -> Bool {
        guard afterMs < atMs else { return false }
        return switch kind {
        case .created: stamp > min(version.plan, version.pause)
        case .changed: stamp > version.plan
        case .paused, .resumed: stamp > version.pause
        case .deleted: stamp > version.created
        }
    }
}

/// The changes of a schedule, and the versions for which nodes have started runs.
///
/// A node that is cut off keeps starting runs of the version that it knows. The merged schedule shows only its last
/// state, so it cannot tell which of those were due before a change. The history can. Further entries never make a
/// superseded run valid again, so a node may act on whichever part of the history it has read.
enum ScheduleHistory {
    /// The numbers of entries that are kept. Runs that only older ones would rule out are not cancelled.
    static let maximumChanges = 256, maximumRuns = 64
    /// How long the history of a deleted schedule is kept.
    static let keptMs: UInt64 = 7 * 86_400_000

    /// By stamp.
    static let changes = Table(.scheduleHistory, "change", ScheduleChange.jsonType)
    /// By node and version: the last run that the node has started.
    static let runs = Table(.scheduleHistory, "run", ScheduledRun.jsonType)

    /// Call it in the request that changes the schedule, so that peers apply both writes or neither.
    static func record(_ change: ScheduleChange, of schedule: Name, _ tx: inout Transaction) throws(NodeError) {
        try write(
            change, to: changes, key: "\(change.stamp)", limit: maximumChanges, of: schedule, for: tx.caller.owner, &tx)
    }

    static func record(_ run: ScheduledRun, of schedule: Name, for owner: Owner, _ tx: inout Transaction)
        throws(NodeError)
    {
        try write(
            run, to: runs, key: "\(tx.cluster.me)/\(run.version)", limit: maximumRuns, of: schedule, for: owner, &tx)
    }

    /// Writes an entry, and deletes the oldest ones beyond `limit`.
    private static func write<Value>(
        _ value: Value, to table: Table<Value>, key: Name, limit: Int, of schedule: Name, for owner: Owner,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let (document, field) = (DocumentKind.scheduleHistory.name(schedule), table[key])
        let others = tx.documents.fields(of: document, prefix: table.prefix).filter { $0.name != field.name }
        let oldest = others.sorted { $0.stamp < $1.stamp }.dropLast(limit - 1)
        // Always create it, because another node may be deleting the history of an earlier schedule of this name.
        try tx.put(document, [.create, field.set(value)] + oldest.map { .unset(field: $0.name) }, for: owner)
    }
}
