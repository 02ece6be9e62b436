import Engine
import Gossip
import JSON

/// Finished documents of one kind that are old enough to be deleted, but are kept until every member of the roster has
/// seen them finish.
///
/// A member that has not seen some work finish may start it again under the same id, for example from a schedule. While
/// the document exists, that start merges into it and changes nothing. So a document is held until `Cluster.settledMs`
/// passes its time. As with tombstones, a long-absent member holds documents back only up to a memory limit, past which
/// the oldest are released.
struct HeldDocuments: Sendable {
    /// The typical memory use of a document beyond its names and values, in bytes.
    private static let overheadBytes = 512

    private let maximumCount: Int
    /// The documents, ordered by the time at which they may be deleted. `LeaseTimers` serves only as a priority queue
    /// here: its instants are times of the hybrid logical clock, not of the monotonic clock.
    private var queue = LeaseTimers()
    private var sizes: [Name: Int] = [:]
    private var bytes = 0
    /// The latest `untilMs` of a document that was released early because the memory limit was reached. Documents with
    /// an earlier or equal time are not kept again.
    private var evictedMs: UInt64 = 0

    init(maximumCount: Int) { self.maximumCount = maximumCount }

    var isEmpty: Bool { sizes.isEmpty }

    /// Keeps a finished document from being deleted until every member has applied all writes up to `untilMs`. Returns
    /// false if the document may be deleted now.
    mutating func hold(_ key: Name, untilMs: UInt64, bytes size: Int, _ cluster: ClusterState.Stability) -> Bool {
        remove(key)
        if !cluster.awaitsAbsent { evictedMs = 0 }
        guard untilMs > max(cluster.settledMs, evictedMs) else { return false }
        queue.set(key, dueMs: untilMs, nowMs: 0, now: Instant(microseconds: 0))
        sizes[key] = size + Self.overheadBytes
        bytes += size + Self.overheadBytes
        return true
    }

    mutating func remove(_ key: Name) {
        guard !isEmpty, let size = sizes.removeValue(forKey: key) else { return }
        bytes -= size
        queue.set(key, dueMs: nil, nowMs: 0, now: Instant(microseconds: 0))
    }

    /// Releases the oldest document, if it may be deleted now.
    mutating func release(_ cluster: ClusterState.Stability) -> Name? {
        let isFull = cluster.awaitsAbsent && (bytes > cluster.bytesForAbsent || sizes.count > maximumCount)
        let through = Instant(microseconds: isFull ? .max : cluster.settledMs * 1_000)
        guard let (key, untilMs) = queue.pop(through) else { return nil }
        if isFull { evictedMs = max(evictedMs, untilMs) }
        remove(key)
        return key
    }
}
