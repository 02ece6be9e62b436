import CRDT
import Engine
import Gossip
import JSON

/// The documents of one kind for which coordinators decide, and which of them a service has to look at now.
///
/// A document is looked at when it has changed, when the members of the cluster have changed while something is going
/// on in it, and when a lease, a pause or a deadline in it ends. A service uses it so:
///
///     private var documents = DocumentsToCheck(.task)
///
///     mutating func apply(_ change: Change, _ engine: borrowing Engine) { documents.note(change) }
///
///     mutating func notice(_ occurrence: Occurrence, …) { documents.note(occurrence) }
///
///     mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
///         while let (key, dueMs) = documents.next(engine, reaction) { look(at: key, dueMs, &engine, &reaction) }
///     }
///
///     var wake: Instant? { documents.wake }
///
/// `next` also protects the node from the documents. It stops handing them out when the turn's `Meter` is exhausted and
/// continues in the next turn, it marks each one for the `DecisionMarker`, and it skips those in quarantine. So the
/// service must call it until it returns nil.
///
/// Whenever the service has read a document, it calls `follow`, or `forget` if the document is gone. What it writes
/// comes back through `apply`, so it need not call them after writing.
package struct DocumentsToCheck: Sendable {
    private let kind: DocumentKind
    private var stale = StaleDocuments()
    /// When something ends in the documents for which this node decides.
    private var timers = LeaseTimers()
    /// Documents in which something is going on. Whoever becomes their coordinator has to look at them.
    package private(set) var live: Set<[UInt8]> = []
    /// The live documents have to be looked at again: there may be another coordinator.
    private var isLiveStale = false
    /// What is to be looked at now, the next one last.
    private var queue: [[UInt8]] = []
    /// When to try again, as this node could not decide anything.
    private var retryAt: Instant?
    private static let retryMs: UInt64 = 1_000
    /// The last document whose time has come.
    private var due: (key: [UInt8], dueMs: UInt64)?
    /// If such a document does not change, as its coordinator is another node, it is looked at again after so long.
    private static let overdueMs: UInt64 = 60_000
    /// Quarantined documents that were skipped.
    private var skipped: Set<[UInt8]> = []
    /// When to continue, after the meter has interrupted the work.
    private var resumeAt: Instant?
    /// The last turn in which a document was handed out. Each turn gets at least one, so every kind makes progress.
    private var lastTurn: Instant?
    /// How often `queue` was filled.
    private var round = 0
    private var held: HeldDocuments
    /// When to ask again whether a held document can be released.
    private var releaseAt: Instant?
    /// The time that `keptUntilMs` returns for a held document.
    private static let heldMs = UInt64.max

    /// `maximumHeld` limits the number of finished documents that are kept for absent members.
    package init(_ kind: DocumentKind, maximumHeld: Int = .max) {
        (self.kind, held) = (kind, HeldDocuments(maximumCount: maximumHeld))
    }

    /// When `next` has something to hand out without any change.
    package var wake: Instant? { resumeAt ?? retryAt ?? .earliest(timers.wake, releaseAt) }
    /// Nil if the service has seen every change. Otherwise the number of the round in progress; all changes up to now
    /// have been seen once that has risen by two.
    package var backlog: Int? { resumeAt == nil ? nil : round }
    /// How many documents have a timer here.
    package var timedCount: Int { timers.count }

    // MARK: - What happens

    package mutating func note(_ change: Change) {
        switch change {
        case .document(kind, let key): stale.note(key)
        case .document(.quarantine, _): for key in exchange(&skipped, with: []) { stale.note(key) }
        case .everything: stale.noteEverything()
        case .document, .event: break
        }
    }

    package mutating func note(_ occurrence: Occurrence) {
        if case .membersChanged = occurrence { (isLiveStale, retryAt) = (true, nil) }
        if case .stored(kind, let key) = occurrence { stale.note(key) }
    }

    /// Something else has changed that matters to a document.
    package mutating func note(_ key: [UInt8]) { stale.note(key) }

    /// Something has changed that matters to all live documents.
    package mutating func noteLive() { isLiveStale = true }

    // MARK: - Looking at documents

    /// The next document to look at; nil if there is none for now. `dueMs` is the time in the document that has come.
    ///
    /// A node that cannot decide anything is given documents that have changed, for its lists, and gets them again once
    /// it can decide: `Engine.canDecide`.
    package mutating func next(
        _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) -> (key: [UInt8], dueMs: UInt64?)? {
        let wasInterrupted = resumeAt.take() != nil
        if releaseAt != nil { release(engine, reaction.now) }
        if lastTurn == reaction.now {
            engine.settings.marker?.end()
            guard !engine.meter.isExhausted else {
                let isDue = timers.wake.map { $0 <= reaction.now } ?? false
                let hasMore = wasInterrupted || !queue.isEmpty || !stale.isEmpty || isLiveStale || isDue
                if hasMore { resumeAt = reaction.now.advanced(milliseconds: 1) }
                return nil
            }
        }
        while let (key, dueMs) = take(engine, reaction) {
            guard engine.quarantined.isEmpty || !engine.quarantined.contains(Array(kind.prefix.utf8) + key) else {
                skipped.insert(key)
                continue
            }
            lastTurn = reaction.now
            engine.meter.beginUnit()
            engine.meter.charge(steps: Self.stepsPerDocument)
            engine.settings.marker?.begin(kind, key: key)
            return (key, dueMs)
        }
        return nil
    }

    /// The least work of a decision. Services charge more for large documents.
    private static let stepsPerDocument = 200

    private mutating func take(
        _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) -> (key: [UInt8], dueMs: UInt64?)? {
        if let key = queue.popLast() { return (key, nil) }
        let now = reaction.now
        let isRetryDue = retryAt.map { $0 <= now } ?? true
        guard !stale.isEmpty || isRetryDue && (isLiveStale || timers.wake.map { $0 <= now } ?? false) else {
            if isRetryDue { retryAt = nil }
            return nil
        }
        let canDecide = engine.canDecide
        if canDecide { retryAt = nil } else if isRetryDue { retryAt = now.advanced(milliseconds: Self.retryMs) }
        guard !engine.isCatchingUp else { return nil }
        let (changed, isEverything) = stale.take()
        var keys = Set(changed)
        // Those that were known and are gone are looked at, too.
        if isEverything { keys.formUnion(engine.keys(of: kind) + timers.keys) }
        if isEverything || isLiveStale && canDecide { keys.formUnion(live) }
        isLiveStale = !canDecide
        round += 1
        queue = keys.sorted { $1.lexicographicallyPrecedes($0) }
        if let key = queue.popLast() { return (key, nil) }
        due = canDecide ? timers.pop(now) : nil
        return due
    }

    /// Notes a document as it was read. `dueMs` says when something ends in it, if this node has to see to that.
    package mutating func follow(
        _ key: [UInt8], isLive: Bool, dueMs: UInt64?, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) {
        if isLive { live.insert(key) } else { live.remove(key) }
        if dueMs != Self.heldMs { held.remove(key) }
        let nowMs = engine.nowMs(reaction)
        var pauseMs: UInt64 = 0
        if let due, due.key == key, due.dueMs == dueMs {
            // After a correction the cluster's clock stands still for a while, so a timer may end before its time has come.
            pauseMs = due.dueMs <= nowMs ? Self.overdueMs : Self.retryMs
        }
        // The pause applies once. This node may become the coordinator later, and must then act at once.
        if due?.key == key { due = nil }
        timers.set(key, dueMs: dueMs, nowMs: nowMs, now: reaction.now.advanced(milliseconds: pauseMs))
    }

    /// Notes that a document is gone, or that nothing in it can be decided.
    package mutating func forget(_ key: [UInt8], _ reaction: borrowing Reaction) {
        live.remove(key)
        held.remove(key)
        timers.set(key, dueMs: nil, nowMs: 0, now: reaction.now)
    }

    // MARK: - Finished work

    /// Until when a finished document has to stay, as a time for `follow`; nil if `Engine.forgetFinished` may delete it now.
    ///
    /// `dueMs` is `keptMs` after its end, by the clock of the node that ended it. That clock may have been behind, so
    /// the document's last write has to be as old. After that it waits for the roster (`HeldDocuments`), and `next` hands
    /// it out when the wait is over. Call this at every node, so that all apply the memory limit to the same documents.
    package mutating func keptUntilMs(
        _ key: [UInt8], dueMs: UInt64, keptMs: UInt64, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) -> UInt64? {
        let (nowMs, stampMs) = (engine.nowMs(reaction), engine.cluster.stampMs(reaction.now))
        guard dueMs <= nowMs else { return dueMs }
        let fields = engine.documents.fields(of: kind.name(String(decoding: key, as: UTF8.self)))
        let lastMs = fields.lastStampMs
        // Stamps jump ahead when a node's clock does, so the wall clock has to agree on the age.
        let lastWallMs = fields.max { $0.stamp < $1.stamp }?.wallMs ?? 0
        let ageMs = min(stampMs - min(lastMs, stampMs), nowMs - min(lastWallMs, nowMs))
        guard ageMs >= keptMs else { return nowMs + keptMs - ageMs }
        if let doubtMs = engine.clockDoubtMs(reaction) { return doubtMs }
        // The whole period has to be settled. Otherwise a node that is cut off would delete the document by itself, later
        // than its peers, and with it new work under the same id. An idle large cluster settles only its last write.
        let untilMs = lastMs + (engine.cluster.replication.isRelaying ? 0 : keptMs)
        guard held.hold(key, untilMs: untilMs, bytes: fields.byteCount, engine) else { return nil }
        releaseAt = releaseAt ?? reaction.now.advanced(milliseconds: Self.retryMs)
        return Self.heldMs
    }

    /// Makes the next held document due, if it may be deleted.
    private mutating func release(_ engine: borrowing Engine, _ now: Instant) {
        if let key = held.release(engine) { timers.set(key, dueMs: 0, nowMs: 0, now: now) }
        releaseAt = held.isEmpty ? nil : now.advanced(milliseconds: Self.retryMs)
    }
}
