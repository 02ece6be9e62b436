import CRDT
import Gossip

/// The blobs that events refer to, by the event's place: a position in memory, or a segment of the archive.
///
/// A reference is counted when it enters this table, and released when it leaves. A release names only a place, and does
/// nothing the second time, so the counts cannot become unbalanced. An event that moves to the archive leaves no gap,
/// because the log evicts it only after the core has learned of its segment.
struct EventBlobs: Sendable {
    private var byPosition: [Int: [BlobDigest]] = [:]
    /// The positions with references that the log has not evicted, in ascending order.
    private var inLog: ArraySlice<Int> = []
    private var bySegment: [UInt64: [BlobDigest]] = [:]

    subscript(position: Int) -> [BlobDigest] { byPosition[position] ?? [] }

    /// For each blob, the number of events in memory that refer to it.
    var countsInMemory: [BlobDigest: Int] { byPosition.values.joined().reduce(into: [:]) { $0[$1, default: 0] += 1 } }

    /// Counts the references of the newest event.
    mutating func add(_ digests: [BlobDigest], at position: Int, _ stamp: HybridTimestamp, to store: inout BlobStore) {
        guard !digests.isEmpty, byPosition[position] == nil else { return }
        byPosition[position] = digests
        inLog.append(position)
        for digest in digests { store.addReference(to: digest, at: stamp) }
    }

    mutating func release(_ position: Int, from store: inout BlobStore) {
        for digest in byPosition.removeValue(forKey: position) ?? [] { store.removeReference(to: digest) }
    }

    /// Releases the events that the log has evicted and not kept.
    mutating func follow(_ log: borrowing ReplicatedLog, in store: inout BlobStore) {
        while let position = inLog.first, position < log.start {
            inLog.removeFirst()
            if !log.isKept(position) { release(position, from: &store) }
        }
        // A slice does not free the elements that were removed from its front.
        if inLog.startIndex > inLog.count { inLog = Array(inLog)[...] }
    }

    /// Adopts the archive's current segments. New ones count first, so a blob keeps a reference during a rewrite.
    mutating func follow(segments: [UInt64: [BlobDigest]], in store: inout BlobStore) {
        let old = exchange(&bySegment, with: segments)
        for (_, digests) in segments.filter({ old[$0.key] == nil }).sorted(by: { $0.key < $1.key }) {
            for digest in digests { store.addReference(to: digest, at: .never) }
        }
        for (_, digests) in old.filter({ segments[$0.key] == nil }).sorted(by: { $0.key < $1.key }) {
            for digest in digests { store.removeReference(to: digest) }
        }
    }
}

extension EventView {
    /// A fast test that is false for most events without a reference. None is shorter than 80 bytes.
    @inline(__always) func mayReferToBlobs(_ json: RawSpan) -> Bool {
        content.count > 80 && BlobDigest.mayOccur(in: json.extracting(content))
    }
}

extension Engine {
    /// Whether the references of archived events are counted, including those that peers are about to supply.
    var knowsArchivedReferences: Bool {
        guard let archive = history.archive else { return true }
        return archive.contents != nil && (!archive.copying.isActive || missingHistory.isEmpty)
    }

    /// Counts the references of an event that has just been indexed. It may have been erased before it arrived.
    @inline(never) mutating func countReferences(ofEventAt position: Int) {
        let digests = readEvent(at: position) { BlobDigest.references(in: $0) }
        guard !index.isDeleted(position) else { return eraseBlobs(digests) }
        // The store has to see the reference of an upload before that of the event which follows it.
        countDocumentReferences()
        history.blobs.add(digests, at: position, cluster.log.stamp(at: position), to: &blobs)
    }
}
