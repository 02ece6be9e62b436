import CRDT
import Gossip
import JSON

/// The snapshots in transit, and the merge of one that has arrived.
///
/// A peer's snapshot is collected in `incoming`, and becomes `merge` when it is complete. Both can happen while the
/// engine is `recovering`, because a damaged node repairs itself from its peers.
package struct SnapshotTransfers: Sendable {
    private(set) var outgoing: [LinkID: Snapshot] = [:]
    private(set) var incoming: IncomingSnapshot?
    private(set) var merge: Merge?
    /// Set while this node repairs damage to its disk.
    private(set) var recovering: Recovering?
    /// Whether the current merge interrupts a node that was serving clients, as opposed to a new or recovering node.
    private var isMergingIntoState = false
    /// The last event loop iteration in which the merge made progress.
    private var mergeTurn: Instant?
    /// When a peer's state last differed, and the number of merges before the current series of mismatches.
    var mismatches = (last: Instant(microseconds: 0), mergesBefore: 0)

    func checkInvariants(_ conditions: Conditions) {
        precondition(merge != nil || !isMergingIntoState, "clients wait for a merge that has ended")
        precondition(conditions.isMerging == (merge != nil), "the kernel is wrong about a merge")
        precondition(
            conditions.incomingSnapshot.isUnderWay == (incoming != nil), "the kernel is wrong about a snapshot")
        precondition(conditions.recovery.isUnderWay == (recovering != nil), "the kernel is wrong about a recovery")
    }
}

/// Sends snapshots to peers, and collects the parts of one that arrives. `Merge` applies it.
extension SnapshotTransfers {
    /// Whether requests wait for a merge to end. They are refused instead if a full disk has stopped it.
    package func postponesClients(_ kernel: borrowing Kernel) -> Bool {
        isMergingIntoState && kernel.wal?.hasCapacity ?? true && kernel.diskLevel != .exhausted
    }

    /// Whether `sendChunk` would begin a snapshot. All entries of the log must be applied before it does.
    func beginsSnapshot(on link: LinkID, _ kernel: borrowing Kernel) -> Bool {
        outgoing[link] == nil && merge == nil && kernel.cluster.snapshotBase(link) != nil
    }

    /// Sends the next part over a link that has capacity.
    mutating func sendChunk(_ link: LinkID, _ learning: Learning, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        var part: SnapshotPart?
        if outgoing[link] != nil {
            part = outgoing[link]?.nextPart(kernel.index)
        } else if merge == nil, let base = kernel.cluster.snapshotBase(link) {
            outgoing[link] = Snapshot(kernel, learning, for: base)
            part = SnapshotPart(kind: .begin, bytes: [])
        }
        if let part {
            kernel.meter.charge(bytes: 8 * part.bytes.count)
            kernel.cluster.sendState(
                .snapshot, on: link, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes
            ) {
                part.encode(into: &$0)
            }
        } else if let heads = outgoing[link]?.heads {
            kernel.cluster.finishSnapshot(link, heads, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        }
    }

    /// Keeps a part of a peer's snapshot. Throws if it is malformed.
    mutating func receivePart(
        _ link: LinkID, _ bytes: RawSpan, _ learning: Learning, _ store: inout StoreState, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) throws(DecodeError) {
        let part = try SnapshotPart(bytes)
        if part.kind == .begin {
            // There is no frame to decline a snapshot, so close the link to stop the sender.
            guard kernel.cluster.acceptSnapshot(on: link, now: reaction.now) else {
                return kernel.close(link, &reaction)
            }
            incoming = IncomingSnapshot(link: link, isFirst: kernel.cluster.log.vector.entries.isEmpty)
            kernel.conditions.incomingSnapshot = (true, kernel.cluster.log.vector.entries.isEmpty)
            reaction.log(
                .info, "merging state: a peer is sending a snapshot because it no longer holds the missing entries")
        }
        guard incoming?.link == link else { return }
        guard part.kind.rawValue >= incoming?.parts.last?.kind.rawValue ?? 0 else {
            throw .badValue(field: "order of parts")
        }
        // Parts can arrive faster than the disk stores them, and a commit that does not fit would hold back every response.
        let overflows = kernel.wal?.unsyncedBytes ?? 0 > kernel.diskBudget?.roomForCommit ?? .max
        guard kernel.storesEntries, !overflows else {
            if kernel.isDiskFull || overflows, let parts = incoming?.parts, !parts.isEmpty {
                let recorded = parts.reduce(0) { $1.kind == .entries ? $0 : $0 + $1.bytes.count }
                store.noteUnfit(UnfitSnapshot(receivedBytes: recorded, now: reaction.now))
            }
            return kernel.close(link, &reaction)
        }
        // Validate each chunk on arrival. A merge treats data that the snapshot lacks as deleted, so skipping a
        // malformed chunk later would delete its contents.
        if part.kind == .documents { try DocumentMap.check(chunk: part.bytes.span.bytes) }
        if part.kind == .signals { try learning.signals.map.check(chunk: part.bytes.span.bytes) }
        notePart(part, &kernel)
        incoming?.parts.append(part)
    }

    /// Records a part of a peer's snapshot. Its entries are recorded later, when they are appended.
    func notePart(_ part: SnapshotPart, _ kernel: inout Kernel) {
        if part.kind == .unserved {
            kernel.wal?.note(.part, sealedBy: &kernel.recordSeal) { part.encode(into: &$0) }
        } else if part.kind != .entries {
            kernel.wal?.note(.part) { part.encode(into: &$0) }
        }
    }

    /// Takes the snapshot that has arrived on a link; nil if its transfer was given up. Pass it to `startMerge`.
    mutating func takeArrived(on link: LinkID, _ kernel: inout Kernel, _ reaction: inout Reaction) -> IncomingSnapshot?
    {
        guard incoming?.link == link else {
            kernel.cluster.endMerge(now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
            return nil
        }
        kernel.conditions.incomingSnapshot = (false, false)
        return incoming.take()
    }

    /// `heads` is the snapshot's causal context. All entries of the log must be applied.
    mutating func startMerge(of snapshot: IncomingSnapshot, _ heads: Heads, _ kernel: inout Kernel) {
        startMerge(snapshot.parts, heads, &kernel)
        isMergingIntoState = !snapshot.isFirst && recovering == nil
    }

    /// Discards the snapshot that is being sent on a link.
    mutating func endSnapshot(on link: LinkID) { outgoing[link] = nil }

    /// Starts merging a snapshot whose parts are in the write-ahead log.
    mutating func startMerge(_ parts: [SnapshotPart], _ heads: Heads, _ kernel: inout Kernel) {
        let base: VersionVector? = recovering == nil ? nil : kernel.cluster.log.vector
        kernel.wal?.note(.merged) { out in
            out.append(varint: UInt64(parts.count { $0.kind != .entries }))
            heads.encode(into: &out)
            base?.encode(into: &out)
        }
        (merge, kernel.conditions.isMerging) = (Merge(parts, heads, into: kernel.cluster.log), true)
    }

    /// Handles a repair that timed out. Only closing the link stops a snapshot that may still be in transit.
    func gaveUp(_ link: LinkID, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        if incoming?.link == link { kernel.close(link, &reaction) }
    }

    /// Discards the transfers of a closed link. The parts received so far have changed nothing.
    mutating func lost(_ link: LinkID, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        outgoing[link] = nil
        guard incoming?.link == link else { return }
        (incoming, kernel.conditions.incomingSnapshot) = (nil, (false, false))
        reaction.log(
            .warning, "the snapshot transfer was interrupted; this node keeps its state and requests another snapshot")
    }

    /// Whether a merge has yet to make progress in the event loop iteration at `now`. It returns true once.
    mutating func beginMergeTurn(now: Instant) -> Bool {
        merge != nil && exchange(&mergeTurn, with: now) != now
    }

    /// Takes the merge for one step. Call `resume` or `endMerge` afterwards.
    mutating func takeMerge(_ kernel: inout Kernel) -> Merge? {
        kernel.conditions.isMerging = false
        return merge.take()
    }

    mutating func resume(_ merge: Merge, _ kernel: inout Kernel) {
        (self.merge, kernel.conditions.isMerging) = (merge, true)
    }

    mutating func endMerge() { isMergingIntoState = false }

    mutating func receiveState(
        _ link: LinkID, _ type: Frame.FrameType, _ bytes: RawSpan, _ learning: inout Learning,
        _ store: inout StoreState, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        do throws(DecodeError) {
            if type == .snapshot {
                try receivePart(link, bytes, learning, &store, &kernel, &reaction)
            } else {
                try receiveHashes(link, bytes, &learning, &kernel, &reaction)
            }
        } catch {
            kernel.counters.malformedStates += 1
            reaction.effects.append(.log(.warning, "link \(link.rawValue): bad state (\(error)); closing the link"))
            kernel.close(link, &reaction)
        }
    }
}

extension SnapshotTransfers {
    /// How long a recovering node waits for absent members, in multiples of `Profile.repairDelayMs`.
    static let recoveryRepairDelays: UInt64 = 30

    mutating func begin(_ recovery: Recovering, _ kernel: inout Kernel) {
        kernel.cluster.isRecovering = true
        (recovering, kernel.conditions.recovery) = (recovery, (true, recovery.needsPeer))
    }

    /// Whether a recovering node can stop waiting for peers that it is not linked to.
    private func canStopWaitingForPeers(_ recovering: Recovering, now: Instant, _ kernel: borrowing Kernel) -> Bool {
        let isLinked = !kernel.cluster.mesh.linkedPeers.isEmpty
        guard kernel.cluster.log.lacksHistory || !kernel.cluster.log.hasRead(recovering.ends) else {
            return isLinked || !recovering.needsPeer
        }
        guard !recovering.needsPeer || Founder.knowsRoster(at: now, kernel) && kernel.cluster.reachesRoster else {
            return false
        }
        return now >= recovering.until || isLinked && kernel.cluster.isLinkedToAll
    }

    /// Lets joining peers take this node's state, once it has applied its blocked entries.
    func announceRecovery(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard kernel.cluster.isRecovering, recovering == nil, merge == nil else { return }
        for link in kernel.cluster.endRecovery() { kernel.close(link, &reaction) }
    }

    /// Ends the wait when no peer can supply anything more.
    mutating func advanceRecovery(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard merge == nil, incoming == nil, !kernel.cluster.replication.isRepairing,
            !kernel.cluster.replication.isBehindPeer,
            kernel.wal?.takesMore == true, let waiting = recovering,
            canStopWaitingForPeers(waiting, now: reaction.now, kernel)
        else { return }
        kernel.cluster.beginMerge()
        let needed = waiting.postponed.filter { [log = kernel.cluster.log] in !log.hasRead($0.heads.included) }
        if let next = needed.first {
            recovering?.postponed = Array(needed.dropFirst())
            // Record it again, so that a restart repeats the merge at this point.
            for part in next.parts { notePart(part, &kernel) }
            return startMerge(next.parts, next.heads, &kernel)
        }
        (recovering, kernel.conditions.recovery) = (nil, (false, false))
        (merge, kernel.conditions.isMerging) = (Merge(own: waiting.blocked, gaps: .close), true)
    }
}
