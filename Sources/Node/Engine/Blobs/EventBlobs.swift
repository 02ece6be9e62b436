import CRDT
import Gossip
import JSON

/// The blobs that events refer to, by the event's place: a position in memory, or a segment of the archive.
///
/// A reference is counted when it enters this table, and released when it leaves. A release names only a place, and does
/// nothing the second time, so the counts cannot become unbalanced. An event that moves to the archive leaves no gap,
/// because the log evicts it only after the core has learned of its segment.
struct EventBlobs: Sendable {
    private var byPosition: [Int: [KeptBlob]] = [:]
    /// The positions with references that the log has not evicted, in ascending order.
    private var inLog: ArraySlice<Int> = []
    private var bySegment: [UInt64: [KeptBlob]] = [:]

    subscript(position: Int) -> [BlobDigest] { byPosition[position]?.map(\.digest) ?? [] }

    /// The events in memory that refer to a blob, in ascending order.
    func positions(referringTo digest: BlobDigest) -> [Int] {
        byPosition.filter { $0.value.contains { $0.digest == digest } }.keys.sorted()
    }

    /// For each blob, the number of events in memory that refer to it.
    var countsInMemory: [BlobDigest: Int] {
        byPosition.values.joined().reduce(into: [:]) { $0[$1.digest, default: 0] += 1 }
    }

    /// Counts the references of the newest event.
    mutating func add(_ blobs: [KeptBlob], at position: Int, _ stamp: HybridTimestamp, to store: inout BlobStore) {
        guard !blobs.isEmpty, byPosition[position] == nil else { return }
        byPosition[position] = blobs
        inLog.append(position)
        for blob in blobs { store.addReference(to: blob.digest, of: blob.keeper, at: stamp) }
    }

    mutating func release(_ position: Int, from store: inout BlobStore) {
        for blob in byPosition.removeValue(forKey: position) ?? [] {
            store.removeReference(to: blob.digest, of: blob.keeper)
        }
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
    mutating func follow(segments: [UInt64: [KeptBlob]], in store: inout BlobStore) {
        let old = exchange(&bySegment, with: segments)
        for (_, blobs) in segments.filter({ old[$0.key] == nil }).sorted(by: { $0.key < $1.key }) {
            for blob in blobs { store.addReference(to: blob.digest, of: blob.keeper, at: .never) }
        }
        for (_, blobs) in old.filter({ segments[$0.key] == nil }).sorted(by: { $0.key < $1.key }) {
            for blob in blobs { store.removeReference(to: blob.digest, of: blob.keeper) }
        }
    }
}

extension EventView {
    /// A fast test that is false for most events without a reference. None is shorter than 80 bytes.
    @inline(__always) func mayReferToBlobs(_ json: RawSpan) -> Bool {
        content.count > 80 && BlobDigest.mayOccur(in: json.extracting(content))
    }
}
