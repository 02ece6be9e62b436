import CRDT
import Gossip

/// Keeps one node healthy while all of them are copying blobs, as after a partition, so that a load balancer has a node
/// to use.
///
/// A node that is behind keeps telling its peers so. If all do, the one that has run longest is exempt. That is never the
/// node whose health a rolling restart waits for, and a peer that is merely slow or silent exempts no node.
struct BacklogComparison: Sendable {
    private static let repeatMs: UInt64 = 1_000, expiryMs: UInt64 = 3_000

    /// The wall-clock time at which this node has started.
    var startedMs: UInt64 = 0
    private(set) var isExempt = false
    private var reports: [ReplicaID: (startedMs: UInt64, at: Instant)] = [:]
    private var nextReport: Instant?

    mutating func noteReport(of peer: ReplicaID, startedMs: UInt64, now: Instant) { reports[peer] = (startedMs, now) }

    /// Returns whether to report this node's backlog to the peers now.
    mutating func advance(isBehind: Bool, me: ReplicaID, peers: [ReplicaID], now: Instant) -> Bool {
        reports = reports.filter { now.milliseconds(since: $0.value.at) < Self.expiryMs }
        guard isBehind, !peers.isEmpty else {
            (isExempt, nextReport) = (false, nil)
            return false
        }
        isExempt = peers.allSatisfy { peer in reports[peer].map { (startedMs, me) < ($0.startedMs, peer) } ?? false }
        if let nextReport, now < nextReport { return false }
        // Most backlogs end before their first report.
        return exchange(&nextReport, with: now.advanced(milliseconds: Self.repeatMs)) != nil
    }
}
