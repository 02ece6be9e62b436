import CRDT
import Engine
import JSON
import ServiceKit

/// A client's request to continue a failed task.
///
/// Each retry begins a new *round*. Every decision carries the latest retry that its node knew, and ranks below all
/// decisions of later rounds. Nodes that accept a retry concurrently begin the same round, so the usual rules for
/// claims apply between them.
struct TaskRetry: Comparable, JSONRecord {
    var round = 0
    /// The attempts of earlier rounds. The numbers continue, because responses to request events are matched by them.
    var spentAttempts = 0
    /// The node that has accepted it, and holds the new reward. Nil if there is none besides the first one.
    var node: ReplicaID?
    /// A cancelled posted task cannot be retried. So its cancellation in an earlier round was concurrent, and counts.
    var yieldsToCancellation = false
    /// The latest one, up to this round.
    var forced: ForcedRetry?

    static let fields: [JSONField<Self>] = [
        .required("round", \.round, .revision), .field("spent", \.spentAttempts, .revision),
        .ifSet("node", \.node, .replica), .flag("yields", \.yieldsToCancellation),
        .ifSet("forced", \.forced, .record),
    ]

    static func < (a: Self, b: Self) -> Bool {
        (a.round, a.forced?.round ?? 0, a.spentAttempts, a.node ?? ReplicaID(0))
            < (b.round, b.forced?.round ?? 0, b.spentAttempts, b.node ?? ReplicaID(0))
    }
}

/// A retry for which a manager has accepted that cleanup may have undone recorded operations.
///
/// The cleanup of earlier rounds then stops counting. Later rounds carry it on, and a descendant that had ended before
/// the request inherits it when the retry reaches it. Cleanup that runs afterwards prevents a retry as usual.
struct ForcedRetry: Equatable, JSONRecord {
    /// The round of the task or execution that it has begun.
    var round = 0
    /// The stamp of the request, and its time in milliseconds since the Unix epoch.
    var stamp = HybridTimestamp(time: 0, replica: ReplicaID(0))
    var atMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("round", \.round, .revision), .required("stamp", \.stamp, .stamp), .field("at", \.atMs, .moment),
    ]
}

extension TaskClaim {
    var round: Int { retry?.round ?? 0 }

    /// Gives a decision of an earlier round the lowest rank. It is kept for its token and its attempt.
    mutating func outdate() { (isOutdated, ending) = (true, Ending(after: TaskClaim?.none, lacksMajority: true)) }
}

extension TaskRecord {
    var retry: TaskRetry? { claims.indices.compactMap { claims[$0].retry }.max() }
    /// 0 before the first retry.
    var round: Int { retry?.round ?? 0 }
    /// Nil again after a retry, unless that yields to it.
    var cancellation: StoredCancellation? {
        if latestCancellation?.by != nil, retry?.yieldsToCancellation == true { return latestCancellation }
        return latestCancellation.flatMap { $0.round >= round ? $0 : nil } ?? finalInterruption
    }

    var forcedRetry: ForcedRetry? { retry?.forced }

    /// The failures with `cleaned_up` since the latest forced retry.
    var failuresWithCleanup: [TaskClaim] {
        claims.filter { $0.report?.cleanedUp == true && $0.round >= forcedRetry?.round ?? 0 }
    }

    /// Whether its function has begun an operation because of its failure or cancellation. That may have undone earlier
    /// operations, whose recorded outcomes would then be false. The losing side of a partition counts too.
    var hasCleanedUp: Bool {
        if !failuresWithCleanup.isEmpty || hasSupersededCleanup { return true }
        guard let interruptedMs = cancellation?.atMs else { return false }
        // A step of an interrupted cleanup may have run without being recorded.
        guard failure?.cleanup?.status == .completed else { return true }
        return line.operations.values.contains { $0.entry.isCleanup && $0.begunMs >= interruptedMs }
    }

    /// Whether another line has cleanup that the line which counts lacks. Its worker may never have reported a failure.
    private var hasSupersededCleanup: Bool {
        guard journal.hasBranches else { return false }
        let line = line
        let commits =
            journal.lines.filter { $0.restarts >= line.restarts }.flatMap(\.commits) + journal.orphans.values.joined()
        let forcedMs = forcedRetry?.atMs ?? 0
        let superseded = commits.lazy.filter { $0.atMs >= forcedMs && line.index(of: $0.id) == nil }
        return superseded.flatMap(\.entries).contains { entry in
            guard entry.isCleanup else { return false }
            guard let kept = line.operations[entry.name]?.entry, kept.isCleanup else { return true }
            return entry.arguments != nil && entry.arguments != kept.arguments
        }
    }

    /// The children of the calls that a retry would continue.
    var childrenToRetry: [Name] { operationsToRetry.compactMap(\.entry.child) }

    /// The operations that run again after a retry, in the order in which they began.
    var operationsToRetry: [JournalLine.Operation] {
        // On another line, the names in the report refer to other operations.
        let report = failure?.journal ?? line.head == line.head ? failure?.report : nil
        let (reported, sinceMs) = (Set(report?.operations ?? []), cancellation?.atMs ?? .max)
        func runsAgain(_ operation: JournalLine.Operation) -> Bool {
            let entry = operation.entry
            guard !reported.contains(entry.name) else { return true }
            // Only a forced retry follows such a cleanup, which may have ended without a report.
            if entry.isCleanup, operation.begunMs >= sinceMs, failure?.cleanup != nil { return true }
            switch entry.status {
            // A step gets new tries, a call its child, and a wait its whole time. A sleep keeps its end.
            case .open: return entry.kind != .sleep
            case .cancelled: return true
            case .abandoned: return operation.recordedMs >= sinceMs
            case .failed:
                return operation.recordedMs >= sinceMs
                    && (entry.error?.code == .cancelled || entry.error?.code == .deadline)
            case .completed, .reset: return false
            }
        }
        return line.operations.values.filter(runsAgain).sorted { $0.position < $1.position }
    }
}

extension TaskState {
    /// Whether its execution was retried, and the coordinator has yet to begin the task's new round.
    var awaitsRetry: Bool {
        guard let round = inheritedRound, round > 0, round > record.round else { return false }
        return record.decisionState != nil && !record.isCompleted && !isCancelledByExecution && !isDraining
    }

    /// The number of an attempt within its round, which counts toward `max_attempts`.
    func attemptInRound(_ claim: TaskClaim) -> Int { claim.attempt - (claim.retry?.spentAttempts ?? 0) }
}
