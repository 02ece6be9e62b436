import Engine
import Gossip
import JSON

/// Background work on the documents of one kind, such as ending leases, counting votes or updating an index.
///
/// The core reconciles a document when it has changed, when the membership changes while it has work in progress, and
/// at the time that the previous call returned. The call's own writes cause another call. There are two parts. `index`
/// can only read. `decide` can write, and runs only in a `NodeMode` that allows it; until then the core remembers the
/// document. Both run on every node, so they must check whether this node is the document's coordinator.
///
/// The core limits the work per event loop iteration and skips quarantined documents. If a part throws, the error is
/// logged and the document is not retried until it changes. After `NodeError.blobIsSlow`, it is retried when the blob
/// is ready.
///
/// It is a class, because generic code looks up metadata for each copy of a generic struct.
package final class Reconciler<Owner: Sendable & ~Copyable>: Sendable {
    package typealias Queue = ServiceProperty<Owner, ReconcileQueue>

    /// The result of `index`.
    package enum Finding<Work> {
        /// This node has nothing to decide.
        case settled(NextCheck)
        /// `decide` is needed, and gets this value. If it has to wait, `index` runs again first.
        case undecided(Work)
    }

    package let queue: Queue
    /// Returns nil if the document needs a decision that the mode does not allow.
    private let reconcile: @Sendable (inout Owner, Name, _ dueMs: UInt64?, inout Transaction) throws -> NextCheck?
    private let feedsLists: Bool

    /// `dueMs` is the document's deadline, if that is the reason for the call. Pass `feedsLists` if `index` maintains
    /// the index behind the service's lists. List requests then wait until it has processed all earlier writes.
    package init<Work>(
        queue: @escaping Queue, feedsLists: Bool = false,
        index: @escaping @Sendable (inout Owner, _ key: Name, borrowing Transaction) throws -> Finding<Work>,
        decide: @escaping @Sendable (inout Owner, Work, _ dueMs: UInt64?, inout Transaction) throws -> NextCheck
    ) {
        (self.queue, self.feedsLists) = (queue, feedsLists)
        reconcile = { owner, key, dueMs, tx in
            switch try index(&owner, key, tx) {
            case .settled(let next): next
            case .undecided(let work): tx.cluster.allows(.decide) ? try decide(&owner, work, dueMs, &tx) : nil
            }
        }
    }

    /// A reconciler that keeps no index.
    package convenience init(
        queue: @escaping Queue,
        decide: @escaping @Sendable (inout Owner, _ key: Name, _ dueMs: UInt64?, inout Transaction) throws -> NextCheck
    ) { self.init(queue: queue, index: { _, key, _ in .undecided(key) }, decide: decide) }

    /// A reconciler that decides nothing.
    package init(
        queue: @escaping Queue,
        index: @escaping @Sendable (inout Owner, _ key: Name, borrowing Transaction) throws -> Void
    ) {
        (self.queue, feedsLists) = (queue, false)
        reconcile = { owner, key, _, tx in
            try index(&owner, key, tx)
            return .onChange
        }
    }

    // MARK: - For the core

    /// Nil if list requests may read this reconciler's index now. Otherwise the reconciler has a backlog, and this is
    /// the number of times that its work queue has been refilled. A list request waits until the number has risen by
    /// two: the next refill takes in all current changes, and the one after that shows that they were processed.
    package func backlog(_ owner: inout Owner) -> Int? {
        var backlog: Int?
        if feedsLists { queue(&owner) { backlog = $0.backlog } }
        return backlog
    }

    package func run(_ owner: inout Owner, _ tx: inout Transaction) {
        while let (key, dueMs) = next(&owner, tx) {
            do {
                let next = try reconcile(&owner, key, dueMs, &tx)
                queue(&owner) { queue in
                    guard let next else { return queue.postpone(key) }
                    if !next.isUnchanged { queue.schedule(key, next, tx) }
                }
            } catch {
                queue(&owner) { queue in
                    guard NodeError(error) != .blobIsSlow else { return queue.awaitBlob(for: key, tx) }
                    tx.report(NodeError(error), while: "\(queue.kind.rawValue) \(key.shown)")
                    queue.schedule(key, .onChange, tx)
                }
            }
        }
    }

    private func next(_ owner: inout Owner, _ tx: borrowing Transaction) -> (key: Name, dueMs: UInt64?)? {
        var next: (key: Name, dueMs: UInt64?)?
        queue(&owner) { next = $0.next(tx) }
        return next
    }
}

/// The result of reconciling a document: when to reconcile it again if it does not change.
package struct NextCheck: Sendable {
    /// The document's next deadline, in milliseconds since the Unix epoch.
    let dueMs: UInt64?
    /// Whether it has work in progress that a new coordinator must take over.
    let isLive: Bool
    fileprivate var isUnchanged = false

    package init(atMs dueMs: UInt64?, isLive: Bool) { (self.dueMs, self.isLive) = (dueMs, isLive) }

    /// Reconcile again only after the next change: the document is gone or needs no decision.
    package static let onChange = NextCheck(atMs: nil, isLive: false)

    /// Check again whether every member has a write, given its time on the hybrid clock in milliseconds. The pauses grow
    /// with its age, because a member may be away for days.
    package static func untilSettled(_ writtenMs: UInt64, _ tx: borrowing Transaction) -> NextCheck {
        let ageMs = max(tx.cluster.stampMs, writtenMs) - writtenMs
        return NextCheck(atMs: tx.nowMs + min(max(ageMs / 2, 5_000), 3_600_000), isLive: true)
    }

    /// Keep the current timer. Use it after writing to the document, because the write causes another call.
    package static let unchanged = {
        var next = onChange
        next.isUnchanged = true
        return next
    }()
}
