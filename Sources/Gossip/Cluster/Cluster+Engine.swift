import CRDT

/// The engine's interface to the cluster, apart from writing entries: frames to peers, snapshots, and queries about
/// which entries all members have applied.
extension Cluster {
    /// Sends a snapshot chunk or a state comparison frame on behalf of the engine. `body` appends the payload.
    package mutating func sendState(
        _ type: Frame.FrameType, on link: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8],
        _ body: (inout [UInt8]) -> Void
    ) {
        replication.send(type, on: link, now: now, into: &replicationEffects, &out, body)
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// An upper limit on the bytes from `send` that are still queued for a peer. Callers use it for backpressure, and
    /// skip traffic that may be lost.
    package func unsentBytes(to peer: ReplicaID) -> Int { mesh.link(to: peer).flatMap { sentBytes[$0] } ?? 0 }

    /// Sends a frame of the engine to a peer. Returns false if there is no link to it, or the frame is too large. The
    /// frame is lost if the link closes.
    package mutating func send(
        _ type: Frame.FrameType, to peer: ReplicaID, into effects: inout [Effect], _ out: inout [UInt8],
        _ body: (inout [UInt8]) -> Void
    ) -> Bool {
        guard let link = mesh.link(to: peer) else { return false }
        let start = Frame.begin(type, into: &out)
        body(&out)
        guard out.count - start <= Frame.maximumBytes else {
            out.removeLast(out.count - start)
            return false
        }
        let range = Frame.end(start, into: &out)
        sentBytes[link, default: 0] += range.count
        effects.append(.write(link, range))
        return true
    }

    /// Sends a frame of the engine to all linked peers.
    package func broadcast(
        _ type: Frame.FrameType, _ body: [UInt8], into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        let start = Frame.begin(type, into: &out)
        out += body
        let range = Frame.end(start, into: &out)
        for link in replication.links { effects.append(.write(link.id, range)) }
    }

    /// The version vector of the peer that is receiving a snapshot over this link, including retired logs.
    package func snapshotBase(_ link: LinkID) -> VersionVector? {
        replication.index(of: link).flatMap { replication.links[$0].phase.snapshotBase }
    }

    /// Ends an outgoing snapshot after its last chunk. `heads` must describe the logs at the moment when the state was
    /// copied for the snapshot.
    package mutating func finishSnapshot(
        _ link: LinkID, _ heads: Heads, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        replication.finishSnapshot(link, heads, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// Accepts a snapshot that begins to arrive over a link. Returns false if another one is arriving or being merged.
    package mutating func acceptSnapshot(on link: LinkID, now: Instant) -> Bool {
        guard replication.isReading, !replication.isMerging, !replication.incoming.isSnapshot else {
            return false
        }
        replication.incoming = .snapshot(link, progress: now)
        return true
    }

    /// Schedules a request for a peer's snapshot, even if the logs are equal.
    package mutating func requestState(on link: LinkID, at due: Instant, into effects: inout [Effect]) {
        guard let i = replication.index(of: link), replication.links[i].stateDue == nil else { return }
        replication.links[i].stateDue = due
        schedule(into: &effects)
    }

    /// Buffers entries from peers until `endMerge`, so that the caller can merge a snapshot over several loop
    /// iterations.
    package mutating func beginMerge() { replication.isMerging = true }

    /// Ends the merge of a snapshot, and applies the entries that were buffered during it.
    package mutating func endMerge(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        replication.endMerge(stampFloor(now), now: now, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// Asks linked peers to report as soon as they have applied the entries in `wanted`. The results appear in
    /// `replication.readers`, and `replication.reportCount` signals changes.
    package mutating func requestConfirmation(
        for wanted: VersionVector, durableOnly: Bool, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        replication.requestConfirmation(for: wanted, durableOnly: durableOnly, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
    }

    /// Returns whether all linked peers have reported their vectors at `since` or later. Polls those that have not, so
    /// call it again after later inputs.
    package mutating func poll(since: Instant, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) -> Bool
    {
        let isCurrent = replication.poll(
            since: since, clock: stampFloor(now), now: now, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
        return isCurrent
    }

    /// Declares that this node has an archive, and which entries are neither there nor in the log.
    package mutating func noteMissingHistory(_ missing: EntrySet) {
        replication.log.skipped.hasArchive = true
        guard missing != replication.log.skipped.entries else { return }
        replication.log.skipped.entries = missing
        replication.isReportDue = true
        replication.reportCount &+= 1
    }

    /// Cancels all requests made with `requestConfirmation`.
    package mutating func cancelConfirmations() { replication.cancelConfirmations() }

    /// Whether `collectable` has stopped waiting for a cluster member that has been absent for a long time. That member
    /// may still return, so the caller should garbage-collect only as much as its memory limits require.
    package var awaitsAbsent: Bool { replication.stability.hasAbsent }

    /// The time on the hybrid logical clock, in milliseconds, up to which history is causally stable: every cluster
    /// member has applied all earlier entries, and this node has applied all writes that were concurrent with them.
    package var settledMs: UInt64 { replication.stability.settledTime >> 16 }

    /// The hybrid timestamp up to which this node has applied the writes of all members. Unlike `settledMs`, it does not
    /// wait for the peers to apply them too.
    package var completeTime: UInt64 { replication.stability.completeTime }

    /// Returns the latest hybrid timestamp up to which every known member has applied everything; nil if it has not
    /// changed. The caller may then collect tombstones and operations up to that time.
    package mutating func collectable(_ purpose: Replication.Purpose, now: Instant) -> UInt64? {
        replication.collectable(purpose, clockMs: stampFloor(now).clockMs)
    }

    /// Records the sequence number and timestamp of an entry whose body the snapshot's sender has dropped, so that its
    /// event can still be deduplicated. Returns false for this node's own log, where the local copy is authoritative.
    package mutating func remember(_ replica: ReplicaID, sequence: UInt64, time: UInt64) throws(DecodeError) -> Bool {
        guard VersionVector.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
        let slot = try replication.slot(ofPeers: replica)
        guard slot != log.mine else { return false }
        _ = replication.log.remember(slot: slot, sequence: sequence, time: time)
        return true
    }
}
