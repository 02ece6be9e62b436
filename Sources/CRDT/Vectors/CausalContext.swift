/// A summary of the writes that a replica has applied: the hybrid clock time of the last write from each replica.
///
/// This requires that each replica's writes are applied in stamp order without gaps, so that one time stands for all
/// earlier writes. A ``DocumentMap/Join`` uses the contexts of both sides to distinguish a write that was never
/// received from one that was deleted. See Bieniusa et al., "An optimized conflict-free replicated set" (INRIA RR-8083,
/// 2012).
public struct CausalContext: Equatable, Sendable {
    private let times: [ReplicaID: UInt64]

    /// Creates a context from the hybrid clock time of the last applied write of each replica. The default covers no
    /// writes.
    public init(_ times: [ReplicaID: UInt64] = [:]) { self.times = times }

    /// Returns whether the write with this stamp has been applied.
    public func covers(_ stamp: HybridTimestamp) -> Bool { times[stamp.replica].map { stamp.time <= $0 } ?? false }
}
