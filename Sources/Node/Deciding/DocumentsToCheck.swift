import CRDT
import Engine
import Gossip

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

    package init(_ kind: DocumentKind) { self.kind = kind }

    /// When `next` has something to hand out without any change.
    package var wake: Instant? { retryAt ?? timers.wake }
    /// How many documents have a timer here.
    package var timedCount: Int { timers.count }

    // MARK: - What happens

    package mutating func note(_ change: Change) {
        switch change {
        case .document(kind, let key): stale.note(key)
        case .everything: stale.noteEverything()
        case .document, .event: break
        }
    }

    package mutating func note(_ occurrence: Occurrence) {
        if case .membersChanged = occurrence { isLiveStale = true }
    }

    /// Something else has changed that matters to a document.
    package mutating func note(_ key: [UInt8]) { stale.note(key) }

    // MARK: - Looking at documents

    /// The next document to look at; nil if there is none for now. `dueMs` is the time in the document that has come.
    ///
    /// A node that cannot decide anything is given documents that have changed, for its lists, and gets them again once
    /// it can decide: `Engine.canDecide`.
    package mutating func next(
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
        let nowMs = engine.nowMs(reaction)
        var pauseMs: UInt64 = 0
        if let due, due.key == key, due.dueMs == dueMs {
            // After a correction the cluster's clock stands still for a while, so a timer may end before its time has come.
            pauseMs = due.dueMs <= nowMs ? Self.overdueMs : Self.retryMs
        }
        timers.set(key, dueMs: dueMs, nowMs: nowMs, now: reaction.now.advanced(milliseconds: pauseMs))
    }

    /// Notes that a document is gone, or that nothing in it can be decided.
    package mutating func forget(_ key: [UInt8], _ reaction: borrowing Reaction) {
        live.remove(key)
        timers.set(key, dueMs: nil, nowMs: 0, now: reaction.now)
    }
}
