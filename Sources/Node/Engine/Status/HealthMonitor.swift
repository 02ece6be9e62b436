import CRDT
import Gossip
import JSON

/// Decides whether this node is healthy, and whether its peers should avoid it as a coordinator.
package struct HealthMonitor: Sendable {
    private var lag = ReplicationLag()

    private var diskWatch = DiskWatch()

    /// A problem of the disk that keeps events from this node's sessions until an operator acts, so that they should move.
    /// Nil without a healthy peer: consumers have to finish a backlog that has filled all disks.
    package func deliveryProblem(_ kernel: borrowing Kernel) -> HealthProblem? {
        let problem: HealthProblem? =
            kernel.isIn(.filesMissing)
            ? .filesMissing : kernel.isStuckBehindPeer ? .diskFull : diskWatch.isStuck ? .diskStuck : nil
        guard let problem else { return nil }
        let hasHealthyPeer = kernel.cluster.membership.members.contains {
            $0.state == .alive && !$0.isImpaired && $0.replica != kernel.settings.replica
        }
        return hasHealthyPeer ? problem : nil
    }

    private func keyProblem(_ kernel: borrowing Kernel) -> HealthProblem? {
        kernel.cluster.secrets?.trial == nil ? nil : .keyOnTrial
    }

    private func blobProblem(_ blobs: BlobStore) -> HealthProblem? {
        blobs.isBehind && !blobs.comparison.isExempt ? .copyingBlobs : nil
    }

    /// Whether this node may lack archived events of which a peer has the only copy. An operator who sees it healthy
    /// may replace that peer. The node still serves, votes and coordinates.
    private func historyProblem(_ history: History, _ kernel: borrowing Kernel) -> HealthProblem? {
        guard history.archive != nil else { return nil }
        if history.isBehindArchives(isLastResort: lag.state == .lastResort, kernel) { return .copyingMissed }
        let isComparing = kernel.conditions.isStale && kernel.cluster.replication.hasReadHandshakes != true
        return isComparing && lag.state != .lastResort ? .comparing : nil
    }

    private func serviceProblem(
        _ transfers: SnapshotTransfers, _ joining: JoinProgress, _ store: StoreState, _ history: History,
        _ blobs: BlobStore, _ kernel: borrowing Kernel
    ) -> HealthProblem? {
        if kernel.isIn(.leaving) { return .leaving }
        if kernel.isIn(.removed) { return .removed }
        if kernel.isIn(.lockedOut) { return .lockedOut }
        if kernel.isIn(.outdated) { return .outdated }
        if kernel.isIn(.filesMissing) { return .filesMissing }
        if kernel.isIn(.recovering) { return .recovering }
        if kernel.isDiskFull { return .diskFull }
        if diskWatch.isStuck { return .diskStuck }
        if kernel.isIn(.joining) { return kernel.joiningProblem }
        if kernel.isIn(.copying) { return .copying }
        if kernel.isIn(.catchingUp), !transfers.postponesClients(kernel) { return .catchingUp }
        if kernel.admission == .pending, !joining.hasAllData(history, blobs, kernel) { return .copying }
        // An operator may stop the other nodes as soon as this one is healthy, so a restart must not make it join again.
        if !store.syncedAdmission.isComplete { return .syncing }
        // After a long absence, this node may not know yet that a token was revoked. Report that only if the cluster
        // has a key, because clients of other clusters rarely use tokens.
        return lag.problem ?? (kernel.mayLackRevocations && kernel.cluster.hasKeys ? .returning : nil)
    }

    /// Takes the measurements that are due.
    mutating func check(isLagging: Bool, now: Instant, _ kernel: inout Kernel) {
        lag.check(kernel.cluster, kernel.settings.profile, isLagging: isLagging, now: now)
        diskWatch.check(writingSince: kernel.wal?.hasCapacity == true ? kernel.wal?.flight?.since : nil, now: now)
        kernel.conditions.arePeersStalled = kernel.cluster.hasOnlyStalledPeers(
            limitMs: kernel.settings.ackTimeoutMs / 2, now: now)
    }

    /// Whether this node is impaired; nil if its peers know that already.
    func changedImpairment(
        _ transfers: SnapshotTransfers, _ joining: JoinProgress, _ store: StoreState, _ history: History,
        _ blobs: BlobStore, _ kernel: borrowing Kernel, _ reaction: inout Reaction
    ) -> Bool? {
        let (me, problem) = (
            kernel.cluster.membership.me, serviceProblem(transfers, joining, store, history, blobs, kernel)
        )
        // An impaired node is avoided as a coordinator. That includes a node whose clock is far ahead, because it would
        // end leases and deadlines early. It stays impaired until it has applied the decisions that others made in its
        // place.
        let cannotDecide = problem?.impairs == true || kernel.isIn(.safe) || kernel.cluster.clock.isFarAhead == true
        let isCatchingUp = me.isImpaired && kernel.cluster.replication.isBehindPeer && lag.state != .lastResort
        let isImpaired = cannotDecide || isCatchingUp
        guard !kernel.isLeaving, isImpaired != me.isImpaired else { return nil }
        if let problem, problem.impairs, !me.isImpaired {
            reaction.log(.warning, "other nodes are replacing this node as coordinator: \(problem.reason)")
        }
        return isImpaired
    }

    /// Nil if this node is healthy. A node that is merely alone in a partition is healthy.
    func firstProblem(
        _ transfers: SnapshotTransfers, _ joining: JoinProgress, _ store: StoreState, _ history: History,
        _ blobs: BlobStore, _ kernel: borrowing Kernel
    ) -> HealthProblem? {
        serviceProblem(transfers, joining, store, history, blobs, kernel) ?? keyProblem(kernel) ?? historyProblem(
            history, kernel) ?? blobProblem(blobs)
    }
}

/// Detects a disk write that never completes. Failure detection would not notice, because the node still responds to
/// probes, but the commit barrier holds back all of its decisions.
struct DiskWatch: Sendable {
    private static let limitSeconds = 10

    /// When the current write began, and for how many checks it has lasted. Counting checks excludes the time in which
    /// the process did not run.
    private var write: (since: Instant, checks: Int)?
    private var nextCheck = Instant(microseconds: 0)

    var isStuck: Bool { write?.checks ?? 0 >= Self.limitSeconds }

    /// `since` is when the current write began; nil if the disk is idle or full.
    mutating func check(writingSince since: Instant?, now: Instant) {
        if since != write?.since { write = since.map { ($0, 0) } }
        guard now >= nextCheck else { return }
        nextCheck = now.advanced(milliseconds: 1_000)
        write?.checks += 1
    }
}
