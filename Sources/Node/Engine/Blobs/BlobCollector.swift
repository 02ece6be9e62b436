import CRDT
import Gossip

/// Decides when the files without references are deleted.
///
/// A partitioned node may still have a reference that this node has seen removed, and may copy it without having the
/// bytes, as a fork of an execution does. So a file stays until all members have applied the removal, and this node has
/// applied their concurrent writes. That is causal stability, which also governs tombstones (Baquero et al., "Pure
/// Operation-Based Replicated Data Types", 2017, section 5.2).
struct BlobCollector: Sendable {
    /// How long an erasure waits for the blob's other references to go.
    private static let erasureMs: UInt64 = 60_000

    /// The moment at which a file has lost its last reference.
    struct Release: Equatable, Sendable {
        let at: Instant
        /// The time on the hybrid logical clock that has to become stable.
        let stampMs: UInt64
    }

    struct Conditions: Sendable {
        var now: Instant
        var lingerMs: UInt64
        /// See `ClusterState.Stability`.
        var settledMs: UInt64
        var awaitsAbsent = false
        var isShortOfSpace = false
        /// When the latest link has opened.
        var linkedAt: Instant?

        func allowDeleting(_ release: Release) -> Bool {
            // Like tombstones, garbage waits for a long-absent member only while there is space for it.
            guard release.stampMs < settledMs else { return awaitsAbsent && isShortOfSpace }
            // Each node evicts events by itself, so a peer that returns may have an event that is gone here, without its
            // blob. It gets time to fetch that, unless links have kept opening for an hour.
            let isOverdue = now.milliseconds(since: release.at) >= lingerMs + 3_600_000
            let since = isOverdue ? release.at : max(release.at, linkedAt ?? release.at)
            return isShortOfSpace || now.milliseconds(since: since) >= lingerMs
        }
    }

    private var releases: [BlobDigest: Release] = [:]
    /// Oldest first. An element is obsolete if `releases` differs from it.
    private var queue: ArraySlice<(digest: BlobDigest, release: Release)> = []
    /// Blobs that a request is about to refer to.
    private var pins: [BlobDigest: Instant] = [:]
    /// For erased blobs: the hybrid time of the last reference before the erasure, and its expiry once that is known.
    private var erasures: [BlobDigest: (lastReference: UInt64, until: Instant?)] = [:]
    /// The garbage among `erasures`, and obsolete elements.
    private var erased: [BlobDigest] = []

    var isIdle: Bool { releases.isEmpty && pins.isEmpty && erasures.isEmpty }

    func isErased(_ digest: BlobDigest) -> Bool { erasures[digest] != nil && pins[digest] == nil }

    mutating func noteGarbage(_ digest: BlobDigest, _ release: Release) {
        if erasures[digest] != nil { erased.append(digest) }
        guard releases[digest] == nil else { return }
        releases[digest] = release
        queue.append((digest, release))
        if queue.count > 2 * releases.count + 64 { queue = queue.filter { releases[$0.digest] == $0.release }[...] }
    }

    mutating func noteReference(_ digest: BlobDigest, at stamp: HybridTimestamp, isLatest: Bool) {
        releases[digest] = nil
        if isLatest { pins[digest] = nil }
        if let erasure = erasures[digest], erasure.lastReference < stamp.time { erasures[digest] = nil }
    }

    /// Keeps a file until a new reference to it is applied, or at most until a time.
    mutating func pin(_ digest: BlobDigest, until: Instant) { pins[digest] = until }

    /// Deletes a file as soon as it has no reference, unless it gets a new one.
    mutating func erase(_ entry: BlobTable.Entry) { erasures[entry.digest] = (entry.lastReference.time, nil) }

    mutating func expire(now: Instant) {
        pins = pins.filter { now < $0.value }
        erasures = erasures.mapValues { ($0.lastReference, $0.until ?? now.advanced(milliseconds: Self.erasureMs)) }
            .filter { releases[$0.key] != nil || now < $0.value.until ?? now }
        erased = erasures.keys.filter { releases[$0] != nil }.sorted()
    }

    /// Returns the next file to delete, and forgets it.
    mutating func next(_ conditions: Conditions) -> BlobDigest? {
        while let digest = erased.popLast() {
            if isErased(digest), releases.removeValue(forKey: digest) != nil { return digest }
        }
        for _ in 0..<queue.count {
            guard let (digest, release) = queue.first else { break }
            let isCurrent = releases[digest] == release
            guard !isCurrent || conditions.allowDeleting(release) else { return nil }
            queue.removeFirst()
            guard isCurrent else { continue }
            guard pins[digest] == nil else {
                queue.append((digest, release))
                continue
            }
            releases[digest] = nil
            return digest
        }
        return nil
    }
}
