import CRDT
import Gossip
import JSON

/// The state of a node that decides what it may do. `/health` shows it as `mode`.
///
///     start ──► recovering ──► joining ──► catchingUp ──► stale ──► copying ──► clockInDoubt ◄──► active ◄──► throttled
///                                              ▲            ▲                                      │  │           ▲
///                                              │            └────────── a long pause ──────────────┘  │           ▼
///                                              └─────────────────────── a peer's snapshot ────────────┘        diskFull
///
///     any mode ──► leaving, removed, lockedOut, outdated or filesMissing
///
/// A start skips the modes that do not apply, and `safe` lasts as long as the process. The causes are independent: a node
/// in safe mode can fill its disk. The node may then do only what each of those modes allows, and shows the first.
package enum NodeMode: String, CaseIterable, Sendable {
    /// The node has announced its departure.
    case leaving
    /// An operator has removed the node from the roster.
    case removed
    /// The cluster accepts none of the keys of the node, which reaches no majority with them.
    case lockedOut = "locked_out"
    /// The cluster has finished an upgrade that this release does not support, and the node reaches no majority.
    case outdated
    /// A file of the data directory has disappeared, so the next start would lose writes.
    case filesMissing = "files_missing"
    /// The disk has lost entries, which a peer may still have.
    case recovering
    /// The node is new, wiped or restored, and has not merged with a member yet (`Admission`).
    case joining
    /// The node's state is incomplete: it merges a snapshot, or has just started after a long absence.
    case catchingUp = "catching_up"
    /// Not even a commit fits on the disk. A node refuses new content long before that (`DiskBudget`).
    case diskFull = "disk_full"
    /// The disk is slower than the writes.
    case throttled
    /// The node runs with `--safe-mode`, or has yet to pause the work that it has restored.
    case safe
    /// The node has just started or resumed, and may lack the entries written meanwhile (`Staleness`).
    case stale
    /// The node has joined, and still copies the archive (`Admission`).
    case copying
    /// The node's clock is far ahead of its peers', or it has reached none of them since its start.
    case clockInDoubt = "clock_in_doubt"
    case active

    package enum Activity: CaseIterable, Sendable {
        /// Serve the state, and update the indexes that are derived from it.
        case read
        /// Accept writes, and record what has happened at this node.
        case write
        /// Make the exclusive decisions that requests ask for, as their coordinator.
        case coordinate
        /// Act without a request: fire timers, assign work, move shares.
        case decide
        /// Count towards the majority of another node's strict decisions.
        case vote
        /// Enforce retention policies, and compact.
        case delete
        /// Delete because of the time. That reaches every node and cannot be undone, so it needs a trusted clock.
        case deleteByAge
    }

    /// The table of what each mode allows. docs/reference/nodes.md repeats it, and a test keeps the two equal.
    @inline(__always) package func allows(_ activity: Activity) -> Bool {
        switch (self, activity) {
        case (.leaving, .read), (.leaving, .delete): true
        case (.removed, .read), (.removed, .delete): true
        case (.lockedOut, .read), (.lockedOut, .delete): true
        case (.outdated, .read), (.outdated, .delete): true
        case (.recovering, .delete), (.joining, .delete): true
        case (.catchingUp, .vote), (.catchingUp, .delete): true
        // Deleting is how such a node gets its space back.
        case (.diskFull, .read), (.diskFull, .vote), (.diskFull, .delete), (.diskFull, .deleteByAge): true
        case (.throttled, .read), (.throttled, .vote), (.throttled, .delete), (.throttled, .deleteByAge): true
        // The operator needs requests to cancel or delete what is harmful.
        case (.safe, .read), (.safe, .write), (.safe, .coordinate), (.safe, .vote): true
        case (.stale, .read), (.stale, .write), (.stale, .vote), (.stale, .delete): true
        case (.copying, _): activity != .vote
        case (.clockInDoubt, _): activity != .deleteByAge
        case (.active, _): true
        default: false
        }
    }
}

/// How much background work a node may do. Each level includes the lower ones.
package enum BackgroundLevel: Comparable, Sendable {
    case nothing, read, write, decide
}

extension Engine {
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
        case .filesMissing: store.missingFile != nil
        case .recovering: recovering != nil
        case .joining: !admission.hasState
        case .catchingUp: transfers.merge != nil || transfers.incoming?.isFirst == true || staleness.refusesReads
        case .diskFull: settings.isDurable && wal?.hasCapacity == false
        case .throttled: settings.isDurable && (isArchiveBehind || wal?.isBehind == true)
        case .safe: settings.isSafeMode || settings.restoredWork != nil
        case .stale: staleness.isStale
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
        case .recovering where recovering?.needsPeer == true: NodeError(.catchingUp, HealthProblem.recovering.reason)
        case .recovering, .catchingUp, .safe, .stale, .copying, .clockInDoubt, .active: .catchingUp
        }
    }
}
