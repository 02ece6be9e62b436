import CRDT

/// A state-based CRDT that a ``GossipNode`` can replicate. `DocumentMap` conforms, and so can your own types.
///
/// The state travels as fragments that each fit into one datagram. Fragments may be lost, duplicated or reordered, so
/// each one must be mergeable by itself, and merging must be commutative, associative and idempotent.
public protocol GossipState {
    /// A hash of the state that is the same in every process. Nodes exchange fragments only while their digests differ.
    ///
    /// It is read in every gossip interval, so it should be cheap.
    var digest: UInt64 { get }

    /// Encodes the whole state as fragments of at most `maxBytes` each.
    ///
    /// If a single item is larger, return it as a fragment of its own, which then relies on IP fragmentation. An item
    /// that exceeds UDP's limit of about 65,000 bytes cannot be replicated.
    func fragments(maxBytes: Int) -> [[UInt8]]

    /// Merges one fragment from another node.
    ///
    /// - Throws: `DecodeError` if the fragment is malformed. The node then drops it.
    mutating func merge(fragment: RawSpan) throws(DecodeError)
}

/// Replicates a map as the union of all nodes' writes, including removals.
///
/// Do not collect the tombstones of such a map. A node that has missed a removal would bring the value back.
extension DocumentMap: GossipState {
    /// The map's `hash`, which covers its readable state.
    public var digest: UInt64 { hash }

    /// Encodes the map in the format of `encodeChunk(_:atMost:into:)`.
    public func fragments(maxBytes: Int) -> [[UInt8]] {
        var (fragments, walk, hasMore) = ([[UInt8]](), Walk(), true)
        while hasMore {
            var chunk: [UInt8] = []
            hasMore = encodeChunk(&walk, atMost: maxBytes, into: &chunk)
            if !chunk.isEmpty { fragments.append(chunk) }
        }
        return fragments
    }

    /// Adds the writes in a fragment to this map.
    ///
    /// - Throws: `DecodeError` if the fragment is malformed. The map is then unchanged.
    public mutating func merge(fragment: RawSpan) throws(DecodeError) {
        var union = Join()
        try merge(chunk: fragment, &union)
    }
}
