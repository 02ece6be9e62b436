import CRDT
import Engine
import Gossip
import JSON

/// The work queue of a `Reconciler`: the documents of one kind that it has to process, and their timers.
///
/// A service stores the queue, and the core drives it. `next` keeps documents from stalling or crashing the node. It
/// stops when the `Meter` is exhausted and continues in the next event loop iteration, records each document in the
/// `DecisionMarker`, and skips those in quarantine.
package struct ReconcileQueue: Sendable {
    /// When a due timer fires while changed documents are waiting.
    package enum TimerOrder: Sendable {
        /// After all changes, one of which may renew its lease.
        case afterChanges
        /// Also between two rounds, once it is `lateMs` late. This is for documents whose decisions keep each other in
        /// the queue. A document may then have changed since its timer was set.
        case betweenRounds
    }

    let kind: DocumentKind
    private let timerOrder: TimerOrder
    private static let lateMs: UInt64 = 1_000
    private var stale = StaleDocuments()
    /// The deadlines of the documents that this node coordinates.
    private var timers = LeaseTimers()
    /// Documents with work in progress. A new coordinator must reconcile them.
    private var live = ShardedDictionary<Void>()
    /// Whether the live documents must be reconciled again, because their coordinator may have changed.
    private var isLiveStale = false
    /// Whether the wall clock has stepped since the timers were last compared with it.
    private var hasClockStepped = false
    /// The documents to reconcile now, with the next one last.
    private var queue: [Name] = []
    /// The documents that wait for a mode in which this node may decide.
    private var undecided: Set<Name> = []
    /// The documents that wait for each blob. They also have a timer, so an eviction only delays them.
    private var awaitingBlobs = Cache<BlobDigest, Set<Name>>(maximumCount: 4_096)
    private static let retryMs: UInt64 = 1_000
    /// The last document whose timer fired.
    private var due: (key: Name, dueMs: UInt64)?
    /// The delay before a document is checked again if its deadline has passed and reconciling it changed nothing, as
    /// happens when another node coordinates it.
    private static let overdueMs: UInt64 = 60_000
    /// Quarantined documents that were skipped.
    private var skipped: Set<Name> = []
    /// When to continue after the work budget of an event loop iteration ran out; nil if no work was interrupted.
    private var resumeAt: Instant?
    /// The last event loop iteration in which `next` returned a document. Every iteration gets at least one, so that no
    /// kind starves.
    private var lastTurn: Instant?
    /// How many times `queue` has been refilled.
    private var round = 0
    private var roundStart = Instant(microseconds: 0)
    private var held: HeldDocuments
    /// When to check again whether a finished document in `held`, which is kept for lagging members, may be deleted.
    private var releaseAt: Instant?
    /// The deadline that `keptUntilMs` returns for a finished document that is kept until all members have seen it
    /// finish. It means "never": `release` makes the document due when the wait is over.
    private static let heldMs = UInt64.max

    /// `maximumHeld` limits the number of finished documents that are kept for absent members.
    package init(_ kind: DocumentKind, maximumHeld: Int = .max, timerOrder: TimerOrder = .afterChanges) {
        (self.kind, self.timerOrder, held) = (kind, timerOrder, HeldDocuments(maximumCount: maximumHeld))
    }

    /// When `next` will return a document even if nothing changes.
    package func wake(at level: BackgroundLevel) -> Instant? {
        resumeAt ?? (level == .decide ? .earliest(timers.wake, releaseAt) : nil)
    }
    var backlog: Int? { resumeAt == nil ? nil : round }

    /// Whether every change has been reconciled.
    package var isIdle: Bool { queue.isEmpty && stale.isEmpty }

    /// Whether a document has work in progress.
    package func isLive(_ key: Name) -> Bool { live[key] != nil }

    /// How many documents have a timer here.
    package var timedCount: Int { timers.count }

    // MARK: - Changes

    /// The changes and occurrences that `note` needs.
    package var interests: Interests { Interests(documents: [kind, .quarantine], occurrences: [.blobs]) }

    /// Whether documents were queued after the reconciler's last run.
    package var hasWork: Bool { !isIdle || isLiveStale }

    package mutating func note(_ change: Change) {
        switch change {
        case .document(kind, let key): stale.note(key)
        case .document(.quarantine, _): for key in exchange(&skipped, with: []) { stale.note(key) }
        case .everything: stale.noteEverything()
        case .document, .event: break
        }
    }

    package mutating func note(_ occurrence: Occurrence) {
        if case .membersChanged = occurrence { isLiveStale = true }
        if case .clockCorrected = occurrence { (hasClockStepped, isLiveStale) = (true, true) }
        if case .stored(kind, let key) = occurrence { stale.note(key) }
        if case .creationStored(kind, let key) = occurrence { stale.note(key) }
        if case .blobs(.ready(let digest)) = occurrence {
            for key in awaitingBlobs.remove(digest) ?? [] { recheck(key) }
        }
    }

    /// Queues a document because state that it depends on has changed.
    package mutating func recheck(_ key: Name) {
        // The pass over all documents would miss a key that has no document of its own.
        if stale.isEverything { live[key] = () } else { stale.note(key) }
    }

    /// Queues a document after a pause, because a decision that was made outside its reconciler has failed.
    package mutating func retry(_ key: Name, _ tx: borrowing Transaction) {
        schedule(key, NextCheck(atMs: tx.nowMs + Self.retryMs, isLive: true), tx)
    }

    /// Queues a document for the time when the blob that it has just asked for is ready.
    mutating func awaitBlob(for key: Name, _ tx: borrowing Transaction) {
        if let digest = tx.blobs.awaited { awaitingBlobs[digest] = (awaitingBlobs[digest] ?? []).union([key]) }
        retry(key, tx)
    }

    /// Queues a document for the time when this node may decide.
    mutating func postpone(_ key: Name) { undecided.insert(key) }

    /// Queues all live documents because state that they depend on has changed.
    package mutating func recheckLive() { isLiveStale = true }

    /// Queues all documents that have a timer, so that it is set again by the current wall clock.
    package mutating func resetTimers() {
        for key in exchange(&timers, with: LeaseTimers()).keys { recheck(key) }
    }

    // MARK: - Reconciling

    /// The next document to reconcile; nil if there is none for now. `dueMs` is its deadline, if that has fired.
    ///
    /// While this node may not decide, no timer fires. Changed documents are still returned, so that the service can
    /// update its indexes.
    mutating func next(
        _ tx: borrowing Transaction
    ) -> (key: Name, dueMs: UInt64?)? {
        let wasInterrupted = resumeAt.take() != nil
        if exchange(&hasClockStepped, with: false) { timers.catchUp(nowMs: tx.nowMs, now: tx.now) }
        if let releaseAt, releaseAt <= tx.now { release(tx) }
        if lastTurn == tx.now {
            tx.settings.marker?.end()
            guard !tx.meter.isExhausted else {
                let isDue = timers.wake.map { $0 <= tx.now } ?? false
                let hasMore = wasInterrupted || !isIdle || isLiveStale || !undecided.isEmpty || isDue
                if hasMore { resumeAt = tx.now.advanced(milliseconds: 1) }
                return nil
            }
        }
        while let (key, dueMs) = take(tx) {
            guard !tx.cluster.isQuarantined(kind, key) else {
                skipped.insert(key)
                continue
            }
            lastTurn = tx.now
            tx.meter.beginUnit()
            tx.meter.charge(steps: Self.stepsPerDocument)
            tx.beginDeciding(kind.name(key))
            return (key, dueMs)
        }
        return nil
    }

    /// The minimum cost of a decision. Services charge more for large documents.
    private static let stepsPerDocument = 200

    private mutating func take(
        _ tx: borrowing Transaction
    ) -> (key: Name, dueMs: UInt64?)? {
        let now = tx.now
        guard !isIdle || isLiveStale || !undecided.isEmpty || timers.wake.map({ $0 <= now }) ?? false else {
            return nil
        }
        let level = tx.cluster.backgroundLevel
        guard level >= .read else { return nil }
        if let key = queue.popLast() { return (key, nil) }
        guard level == .decide || !stale.isEmpty else { return nil }
        if level == .decide, hasLateTimer {
            due = timers.pop(now)
            return due
        }
        let (changed, isEverything) = stale.take()
        var keys = Set(changed)
        // Include deleted documents that still have a timer.
        if isEverything { keys.formUnion(tx.keys(of: kind) + timers.keys + Array(live.keys)) }
        if level == .decide {
            if exchange(&isLiveStale, with: false) { keys.formUnion(live.keys) }
            if !undecided.isEmpty { keys.formUnion(exchange(&undecided, with: [])) }
        }
        round += 1
        roundStart = now
        queue = keys.sorted(by: >)
        if let key = queue.popLast() { return (key, nil) }
        due = level == .decide ? timers.pop(now) : nil
        return due
    }

    /// Whether a timer was late when the last round began, so that all changes from before its deadline have been
    /// reconciled. No timer that was set since then qualifies, so timers cannot hold up the next round forever.
    private var hasLateTimer: Bool {
        guard timerOrder == .betweenRounds, !stale.isEverything, let first = timers.wake else { return false }
        return first.advanced(milliseconds: Self.lateMs) <= roundStart
    }

    /// Schedules a document's next check after it was reconciled.
    mutating func schedule(_ key: Name, _ next: NextCheck, _ tx: borrowing Transaction) {
        let (dueMs, nowMs) = (next.dueMs, tx.nowMs)
        // An overdue document waits for its coordinator, which may change.
        if next.isLive || dueMs ?? .max <= nowMs { live[key] = () } else { live[key] = nil }
        if dueMs != Self.heldMs { held.remove(key) }
        var pauseMs: UInt64 = 0
        if let due, due.key == key, due.dueMs == dueMs {
            // The timer fired, but the deadline is unchanged, so pause instead of firing again at once. Use the short
            // pause if the timer was early, which happens when the cluster's clock stands still after a correction.
            pauseMs = due.dueMs <= nowMs ? Self.overdueMs : Self.retryMs
        }
        // Forget the fired timer, so that the pause applies only once. If this node becomes the coordinator later, it
        // must handle the overdue deadline without delay.
        if due?.key == key { due = nil }
        timers.set(key, dueMs: dueMs, nowMs: nowMs, now: tx.now.advanced(milliseconds: pauseMs))
    }

    // MARK: - Finished work

    /// When a finished document's retention ends, as a time for `NextCheck`; nil if `ClusterState.forgetFinished` may
    /// delete it now.
    ///
    /// `dueMs` is `keptMs` after the work ended, by the clock of the node that ended it. That clock may have been
    /// behind, so the document's last write must also be `keptMs` old. The document then waits for all members of the
    /// roster (`HeldDocuments`), and `next` returns it when that wait is over. Call this on every node, so that all
    /// apply the memory limit to the same documents.
    package mutating func keptUntilMs(
        _ key: Name, dueMs: UInt64, keptMs: UInt64, _ tx: borrowing Transaction
    ) -> UInt64? {
        let (nowMs, stampMs) = (tx.nowMs, tx.cluster.stampMs)
        guard dueMs <= nowMs else { return dueMs }
        let (lastWrite, bytes) = tx.extent(of: kind.name(key))
        let lastMs = lastWrite?.milliseconds ?? 0
        // Take the smaller of two ages: by the hybrid logical clock, and by the wall clock. The former jumps ahead when
        // any node's clock does, and would make the document look older than it is.
        let lastWallMs = lastWrite.map { tx.wallMs(of: $0) } ?? 0
        let ageMs = min(stampMs - min(lastMs, stampMs), nowMs - min(lastWallMs, nowMs))
        guard ageMs >= keptMs else { return nowMs + keptMs - ageMs }
        if let doubtMs = tx.cluster.clockDoubtMs { return doubtMs }
        // Keep the document until all members have passed the end of its retention period. Otherwise a partitioned node
        // could still write to it during that period, and the write would be lost.
        let retainedMs = lastMs + keptMs
        // A move to a blob does not extend the retention, but `forgetFinished` needs its writes to be settled too.
        let moves = tx.documents.fields(of: kind.name(key), prefix: MovedDetails.prefix)
        let untilMs = max(retainedMs, moves.map(\.stamp.milliseconds).max() ?? 0)
        guard held.hold(key, untilMs: untilMs, bytes: bytes, tx.cluster.stability) else { return nil }
        releaseAt = releaseAt ?? tx.now.advanced(milliseconds: Self.retryMs)
        return Self.heldMs
    }

    /// Schedules the oldest document in `held` for immediate reconciling, if it no longer has to be kept for other
    /// members. The check then stays due for the next document.
    private mutating func release(_ tx: borrowing Transaction) {
        let now = tx.now
        if let key = held.release(tx.cluster.stability) { return timers.set(key, dueMs: 0, nowMs: 0, now: now) }
        releaseAt = held.isEmpty ? nil : now.advanced(milliseconds: Self.retryMs)
    }
}
