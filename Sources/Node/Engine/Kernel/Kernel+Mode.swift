import CRDT
import Gossip
import JSON

extension Kernel {
    /// The first mode that this node is in.
    package var mode: NodeMode { NodeMode.allCases.first { isIn($0) } ?? .active }

    /// Whether every mode that this node is in allows the activity.
    @inline(__always) package func allows(_ activity: NodeMode.Activity) -> Bool { mode(forbidding: activity) == nil }

    package var backgroundLevel: BackgroundLevel {
        allows(.decide) ? .decide : allows(.write) ? .write : allows(.read) ? .read : .nothing
    }

    /// Throws 503, or 507 for a full disk, unless this node's mode allows writes.
    package func checkWritable() throws(NodeError) {
        if let mode = mode(forbidding: .write) { throw refusal(in: mode) }
    }

    /// Throws 503 unless this node's mode allows reads. A node with a full disk also refuses once it is behind, because
    /// the writes that it cannot apply may include revocations.
    package func checkReadable() throws(NodeError) {
        if let mode = mode(forbidding: .read) { throw refusal(in: mode) }
        guard isStuckBehindPeer else { return }
        throw .unavailable(
            "the disk of this node is full, so it cannot apply the writes of its peers; use another node, or free "
                + "some space. To delete data here, first run `hypha login URL --data DIR` on this node's machine")
    }

    /// Throws 503 if this node is joining. It then knows no token, and must not call a valid one invalid.
    package func checkJoined() throws(NodeError) { if isIn(.joining) { throw refusal(in: .joining) } }

    /// Every post calls this. It is unrolled so that the compiler keeps only the tests that concern the activity.
    @inline(__always) private func mode(forbidding activity: NodeMode.Activity) -> NodeMode? {
        @inline(__always) func forbids(_ mode: NodeMode) -> Bool { !mode.allows(activity) && isIn(mode) }
        if forbids(.leaving) { return .leaving }
        if forbids(.removed) { return .removed }
        if forbids(.lockedOut) { return .lockedOut }
        if forbids(.outdated) { return .outdated }
        if forbids(.filesMissing) { return .filesMissing }
        if forbids(.recovering) { return .recovering }
        if forbids(.joining) { return .joining }
        if forbids(.catchingUp) { return .catchingUp }
        if forbids(.diskFull) { return .diskFull }
        if forbids(.throttled) { return .throttled }
        if forbids(.safe) { return .safe }
        if forbids(.stale) { return .stale }
        if forbids(.copying) { return .copying }
        if forbids(.clockInDoubt) { return .clockInDoubt }
        return nil
    }

    @inline(__always) func isIn(_ mode: NodeMode) -> Bool {
        switch mode {
        case .leaving: isLeaving
        case .removed: isRemoved
        case .lockedOut: cluster.isLockedOut && !outvotesLockout()
        case .outdated: cluster.isOutdated && !outvotesUpgrade()
        case .filesMissing: conditions.lacksFiles
        case .recovering: conditions.recovery.isUnderWay
        case .joining: !admission.hasState
        case .catchingUp: conditions.isMerging || conditions.incomingSnapshot.isFirst || conditions.refusesReads
        case .diskFull: settings.isDurable && wal?.hasCapacity == false
        case .throttled: settings.isDurable && (isArchiveBehind || wal?.isBehind == true)
        case .safe: settings.isSafeMode || settings.restoredWork != nil
        case .stale: conditions.isStale
        case .copying: if case .copying = admission { true } else { false }
        case .clockInDoubt: !cluster.trustsClock
        case .active: true
        }
    }

    @inline(never) private func refusal(in mode: NodeMode) -> NodeError {
        switch mode {
        case .leaving: .unavailable(HealthProblem.leaving.reason)
        case .removed: .unavailable(HealthProblem.removed.reason)
        case .lockedOut: .unavailable(HealthProblem.lockedOut.reason)
        case .diskFull:
            NodeError(
                .diskFull,
                "the disk of this node is full, so it is read-only; free some space, or send the request to another node"
            )
        case .outdated: .unavailable(HealthProblem.outdated.reason)
        case .filesMissing: .unavailable(HealthProblem.filesMissing.reason)
        case .throttled: throttling
        case .joining: NodeError(.catchingUp, joiningProblem.reason)
        case .recovering where conditions.recovery.needsPeer: NodeError(.catchingUp, HealthProblem.recovering.reason)
        case .recovering, .catchingUp, .safe, .stale, .copying, .clockInDoubt, .active: .catchingUp
        }
    }

    /// Whether this node and its live peers are a majority. They then keep working with their keys although another
    /// node refuses those, which has shrunk its roster by force.
    @inline(never) func outvotesLockout() -> Bool { cluster.membership.aliveCount > 1 && majority.isHere }

    /// Whether this node can form a majority without the members that refuse its release. A minority that has finished
    /// an upgrade by itself, after forced removals, must not stop the others. A provisional voter does not know the roster.
    @inline(never) func outvotesUpgrade() -> Bool {
        let me = cluster.membership.me
        guard admission.hasState, !conditions.isProvisional else { return false }
        return majority { $0.state == .alive && me.supports($0.version.active) }.isHere
    }

    var joiningProblem: HealthProblem {
        if cluster.id == nil { return .withoutCluster }
        return cluster.isRefusedAsNew ? .clusterFull : .joining
    }

    /// Whether the disk accepts the entries and snapshots of peers.
    var storesEntries: Bool { wal?.takesMore ?? true && diskLevel != .exhausted && !conditions.lacksFiles }

    /// Whether more entries of peers may be applied now, from a link or by a merge. Otherwise they wait for the disk.
    var appliesEntries: Bool { storesEntries && wal?.unsyncedBytes ?? 0 < diskBudget?.burstBytes ?? .max }

    /// Whether the disk is too full for new content.
    var isDiskFull: Bool { isIn(.diskFull) || diskLevel != .ample }

    /// Whether a full disk keeps this node from applying writes that a peer has. They may include revocations.
    @inline(__always) var isStuckBehindPeer: Bool {
        (diskLevel == .exhausted || isIn(.diskFull)) && cluster.replication.isBehindPeer
    }

    /// The error for a write in the mode `throttled`.
    var throttling: NodeError {
        let cause =
            isArchiveBehind
            ? "this node cannot write its history to the disk fast enough"
            : "the disk of this node cannot keep up, and \(wal?.unsyncedBytes ?? 0) bytes are waiting for it"
        return .unavailable("\(cause); retry in a moment or at another node")
    }

    /// Whether the log is far beyond its size limit because the archive does not keep up. Writes are refused meanwhile.
    var isArchiveBehind: Bool {
        cluster.log.heldBytes > 2 * cluster.log.retention.bytes + 4 * ArchiveSegment.targetBytes
            && conditions.isArchiveBusy
    }

    /// Whether this node has returned from a long absence and is still catching up, or its disk has no room for its peers'
    /// entries. The missing entries may revoke any token.
    var mayLackRevocations: Bool {
        conditions.wasLongAway && cluster.replication.hasReadHandshakes == false || isStuckBehindPeer
    }

    /// The current size limit of the archive, in bytes.
    package var archiveLimit: Int { diskBudget?.archiveBytes ?? settings.archiveBytes }

    /// Refuses new content of a client while the disk is full.
    ///
    /// - Throws: 507.
    @inline(__always) package func checkDiskSpace() throws(NodeError) {
        if diskLevel != .ample { throw .diskIsFull }
    }

    /// Refuses the progress of running work once only the space for deleting and compacting is left.
    ///
    /// - Throws: 507.
    package func checkRoomForWork() throws(NodeError) {
        if diskBudget?.hasRoomForWork == false { throw .diskIsFull }
    }
}

extension NodeError {
    fileprivate static var diskIsFull: NodeError {
        NodeError(
            .diskFull,
            "the disk of this node is full, so it only lets clients delete or finish something; free some space, delete "
                + "data (`hypha usage` shows it), or send the request to another node")
    }
}
