/// The writes that a replica has applied: for each log, the packed time of the last one.
///
/// The stamps of a log rise, and replicas apply a log in order, so one time identifies a whole prefix. A join uses two
/// contexts to tell a write that the other replica never received from one that it has deleted (Bieniusa et al., "An
/// optimized conflict-free replicated set", INRIA RR-8083, 2012).
public struct CausalContext: Equatable, Sendable {
    private let times: [ReplicaID: UInt64]

    /// A context from the packed time of each log's last applied write. Without an argument it covers nothing.
    public init(_ times: [ReplicaID: UInt64] = [:]) { self.times = times }

    /// Whether the replica has applied the write with this stamp.
    public func covers(_ stamp: HybridTimestamp) -> Bool { times[stamp.replica].map { stamp.time <= $0 } ?? false }
}
