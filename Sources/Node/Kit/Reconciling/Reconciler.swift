import Engine
import Gossip
import JSON

/// Background work on the documents of one kind: ending leases, counting votes, updating an index.
///
/// The core calls `reconcile` for a document after it has changed, after the members of the cluster have changed while
/// it is live, and at the time that the last call has returned. It runs at every node, and checks itself whether this
/// one is the coordinator and `canDecide`. Its own writes cause another call. The core limits the work per turn, skips
/// quarantined documents, and logs an error, after which the document rests until it changes.
package struct Reconciler<Owner: Sendable>: Sendable {
    package typealias Queue = any WritableKeyPath<Owner, ReconcileQueue> & Sendable
    /// `dueMs` is the document's deadline, if that is the reason for the call.
    package typealias Reconcile =
        @Sendable (inout Owner, _ key: Name, _ dueMs: UInt64?, inout Transaction) throws -> NextCheck

    private let queue: Queue
    private let reconcile: Reconcile
    private let feedsLists: Bool

    /// - Parameter feedsLists: `reconcile` maintains the index behind the service's lists, which therefore wait until
    ///   it has seen all earlier writes.
    package init(_ queue: Queue, feedsLists: Bool = false, reconcile: @escaping Reconcile) {
        (self.queue, self.reconcile, self.feedsLists) = (queue, reconcile, feedsLists)
    }

    // MARK: - For the core

    package func follow(_ change: Change, _ owner: inout Owner) { owner[keyPath: queue].note(change) }

    package func follow(_ occurrence: Occurrence, _ owner: inout Owner) { owner[keyPath: queue].note(occurrence) }

    package func wake(_ owner: Owner) -> Instant? { owner[keyPath: queue].wake }

    /// Nil if lists need not wait. Otherwise the number of the round in progress; all changes up to now have been seen
    /// once that has risen by two.
    package func backlog(_ owner: Owner) -> Int? { feedsLists ? owner[keyPath: queue].backlog : nil }

    package func run(_ owner: inout Owner, _ tx: inout Transaction) {
        while let (key, dueMs) = owner[keyPath: queue].next(tx) {
            var next = NextCheck.onChange
            do { next = try reconcile(&owner, key, dueMs, &tx) } catch {
                tx.report(NodeError(error), while: "\(owner[keyPath: queue].kind.rawValue) \(key.shown)")
            }
            if !next.isUnchanged { owner[keyPath: queue].schedule(key, next, tx) }
        }
    }
}

/// When a document has to be reconciled again, besides after its next change.
package struct NextCheck: Sendable {
    /// The document's next deadline, in milliseconds since the Unix epoch.
    let dueMs: UInt64?
    /// Whether it has work in progress that a new coordinator must take over.
    let isLive: Bool
    fileprivate var isUnchanged = false

    package init(atMs dueMs: UInt64?, isLive: Bool) { (self.dueMs, self.isLive) = (dueMs, isLive) }

    /// The document is gone, or nothing in it has to be decided.
    package static let onChange = NextCheck(atMs: nil, isLive: false)

    /// The call has written to the document, so another one follows. Until then its timer keeps running.
    package static let unchanged = {
        var next = onChange
        next.isUnchanged = true
        return next
    }()
}
