import CRDT
import Gossip

/// Detects a node that is in contact with its cluster but does not replicate with it.
///
/// There are three symptoms. Each is measured against all peers, and continues while links close and open again.
///
/// - The node lacks an entry that most of its peers have (`HealthProblem.farBehind`). If most of them lack it too, the
///   fault is more likely at its writer.
/// - No peer applies an entry of the node (`HealthProblem.notReplicating`).
/// - Peers respond to the node's probes, but it has no link (also `notReplicating`).
///
/// It also reports the verdict of `Pace`, which notices a slow node much earlier (`HealthProblem.lagging`).
///
/// A node that is alone in a partition has none of them, because it has no reports and its probes fail.
///
/// A problem sends clients to other nodes, so it is reported only while another voter is healthy. If all nodes report
/// one at the same moment, they withdraw it one after the other until the first of them is seen to be healthy.
struct ReplicationLag: Sendable {
    /// The last report of a peer.
    struct Report: Sendable {
        let peer: ReplicaID
        let vector: VersionVector
        var isImpaired = false
        /// Such a peer applies no entries until it has merged the snapshot.
        var needsSnapshot = false
    }

    ///     healthy ── a symptom lasts ──► reporting ── no voter is healthy ──► withdrawing ── its turn ──► lastResort
    ///
    /// Once another voter is healthy, the symptoms alone decide again.
    enum State: Equatable, Sendable {
        case healthy
        case reporting(HealthProblem)
        /// The problem is still reported, while the nodes of a lower rank have their turns.
        case withdrawing(HealthProblem, since: Instant)
        /// The node has withdrawn its problem, and must coordinate although it may be behind.
        case lastResort
    }

    /// How long a symptom may last, in multiples of `Profile.repairDelayMs`. For unapplied writes it is twice that, so
    /// that a lagging peer reports its own problem first.
    private static let patience: UInt64 = 30
    /// How long a report or a successful probe counts, in the same unit. A link opens again within two or three.
    private static let memory: UInt64 = 10
    /// The probe intervals between the turns to withdraw, in which gossip spreads the previous node's recovery.
    private static let turnIntervals: UInt64 = 5
    /// All nodes from this rank on take the same turn, which limits the time without a healthy node.
    private static let lastRank = 6

    /// An entry that has yet to be applied, and when that was first seen.
    private struct Wait: Sendable {
        let sequence: UInt64
        let since: Instant
    }

    private(set) var state = State.healthy
    private var reports: [ReplicaID: (report: Report, at: Instant)] = [:]
    /// By log: an entry that most peers have and this node lacks.
    private var inbound: [ReplicaID: Wait] = [:]
    /// An entry of this node that no peer has.
    private var outbound: (log: ReplicaID, wait: Wait)?
    /// Since when probes succeed without a link, and when the last one did.
    private var unlinked: (since: Instant, lastProbe: Instant)?
    private var successfulProbes = 0
    private var nextCheck = Instant(microseconds: 0)

    var problem: HealthProblem? {
        switch state {
        case .reporting(let problem), .withdrawing(let problem, _): problem
        case .healthy, .lastResort: nil
        }
    }

    /// Takes a measurement, at most once in each probe interval.
    mutating func check(_ node: some ReplicatingNode, _ profile: Profile, isLagging: Bool = false, now: Instant) {
        guard now >= nextCheck || isLagging && state == .healthy else { return }
        nextCheck = now.advanced(milliseconds: profile.probeIntervalMs)
        func hasLasted(_ since: Instant?, _ delays: UInt64) -> Bool {
            since.map { now.milliseconds(since: $0) >= profile.repairDelayMs * delays } ?? false
        }
        let linked = node.reports
        for report in linked { reports[report.peer] = (report, now) }
        if reports.count > linked.count { reports = reports.filter { !hasLasted($0.value.at, Self.memory) } }
        if node.successfulProbes != successfulProbes { unlinked = (unlinked?.since ?? now, now) }
        successfulProbes = node.successfulProbes
        if !linked.isEmpty || hasLasted(unlinked?.lastProbe, Self.memory) { unlinked = nil }
        let recent = reports.values.map(\.report)
        followInbound(node, recent, now: now)
        followOutbound(node, recent.filter { !$0.needsSnapshot }, now: now)

        if let rank = node.rankAmongImpaired {
            let turnMs = UInt64(min(rank, Self.lastRank)) * Self.turnIntervals * profile.probeIntervalMs
            withdraw(afterMs: turnMs, now: now)
        } else if hasLasted(inbound.values.map(\.since).min(), Self.patience) {
            state = .reporting(.farBehind)
        } else if hasLasted(unlinked?.since, Self.patience) || hasLasted(outbound?.wait.since, 2 * Self.patience) {
            state = .reporting(.notReplicating)
        } else if isLagging {
            state = .reporting(.lagging)
        } else {
            state = .healthy
        }
    }

    /// Called while no other voter is healthy. Symptoms do not age meanwhile, so that a voter which recovers or returns
    /// has time to catch up.
    private mutating func withdraw(afterMs: UInt64, now: Instant) {
        if case .reporting(let problem) = state { state = .withdrawing(problem, since: now) }
        if case .withdrawing(_, let since) = state {
            guard now.milliseconds(since: since) >= afterMs else { return }
            state = .lastResort
        }
        (inbound, outbound, unlinked) = ([:], nil, nil)
    }

    private mutating func followInbound(_ node: some ReplicatingNode, _ reports: [Report], now: Instant) {
        var logs: Set<ReplicaID> = []
        for report in reports {
            for entry in report.vector.entries where entry.sequence > node.head(of: entry.replica) {
                logs.insert(entry.replica)
            }
        }
        let earlier = exchange(&inbound, with: [:])
        for log in logs.union(earlier.keys) {
            let (own, common) = (node.head(of: log), Self.commonHead(of: log, node, reports))
            guard own < common else { continue }
            let isAwaited = earlier[log].map { own < $0.sequence && $0.sequence <= common } ?? false
            inbound[log] = isAwaited ? earlier[log] : Wait(sequence: common, since: now)
        }
    }

    /// The last entry of a log that at least as many peers have as nodes lack it, assuming that this node lacks it.
    /// Impaired peers are expected to lack entries, so they count only if they have it.
    private static func commonHead(of log: ReplicaID, _ node: some ReplicatingNode, _ reports: [Report]) -> UInt64 {
        let heads = reports.map { (sequence: node.head(of: log, in: $0.vector), isImpaired: $0.isImpaired) }
        var (having, lacking) = (0, 1 + heads.count { !$0.isImpaired })
        for head in heads.sorted(by: { $0.sequence > $1.sequence }) {
            having += 1
            if !head.isImpaired { lacking -= 1 }
            if having >= lacking { return head.sequence }
        }
        return 0
    }

    private mutating func followOutbound(_ node: some ReplicatingNode, _ reports: [Report], now: Instant) {
        func isUnapplied(_ log: ReplicaID, _ sequence: UInt64) -> Bool {
            !reports.isEmpty && reports.allSatisfy { node.head(of: log, in: $0.vector) < sequence }
        }
        if let outbound, isUnapplied(outbound.log, outbound.wait.sequence) { return }
        let (log, last) = (node.ownLog, node.head(of: node.ownLog))
        outbound = isUnapplied(log, last) ? (log, Wait(sequence: last, since: now)) : nil
    }
}

/// The facts about a node that `ReplicationLag` measures.
protocol ReplicatingNode {
    var ownLog: ReplicaID { get }
    /// The reports of the peers that have a link now.
    var reports: [ReplicationLag.Report] { get }
    /// The number of successful probes since the start.
    var successfulProbes: Int { get }
    /// Nil if another voter is present and not impaired. Otherwise the number of present members that go before this
    /// node: voters first, then by id.
    var rankAmongImpaired: Int? { get }
    /// The sequence number of the last entry of a log that this node has applied.
    func head(of log: ReplicaID) -> UInt64
    /// The same for a peer with this version vector, which omits the logs that have ended.
    func head(of log: ReplicaID, in vector: VersionVector) -> UInt64
}

extension Cluster: ReplicatingNode {
    var ownLog: ReplicaID { log.me }
    var successfulProbes: Int { membership.counters.probesSucceeded }

    var reports: [ReplicationLag.Report] {
        mesh.linkedPeers.compactMap { peer in
            replication.vector(of: peer).map {
                ReplicationLag.Report(
                    peer: peer, vector: $0, isImpaired: membership.member(peer)?.isImpaired ?? true,
                    needsSnapshot: replication.needsSnapshot(peer))
            }
        }
    }

    var rankAmongImpaired: Int? {
        let me = membership.me
        func isHealthyVoter(_ member: Member) -> Bool {
            member.replica != me.replica && member.isPresent && !member.isPending && !member.isImpaired
        }
        let members = membership.members
        guard !members.contains(where: isHealthyVoter) else { return nil }
        return members.count { $0.isPresent && ($0.isPending ? 1 : 0, $0.replica) < (me.isPending ? 1 : 0, me.replica) }
    }

    func head(of replica: ReplicaID) -> UInt64 { log.head(of: replica) }
    func head(of replica: ReplicaID, in vector: VersionVector) -> UInt64 { log.head(of: replica, in: vector) }
}
