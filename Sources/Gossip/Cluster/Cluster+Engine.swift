import CRDT

/// What the engine asks of the cluster layer, besides writing entries: frames to peers, snapshots of its state, and what
/// members have read.
extension Cluster {
    /// Sends a frame about the state of the engine.
    package mutating func sendState(
        _ type: Frame.FrameType, on link: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8],
        _ body: (inout [UInt8]) -> Void
    ) {
        replication.send(type, on: link, now: now, into: &replicationEffects, &out, body)
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// How much `send` has given to a peer that may not have left yet, in bytes. What bears a loss is better left out when that is much.
    package func unsentBytes(to peer: ReplicaID) -> Int { mesh.link(to: peer).flatMap { sentBytes[$0] } ?? 0 }

    /// Sends a frame of the engine to a peer. Returns false if there is no link to it. In a large cluster, the frame waits for a
    /// link. It is lost if the link closes.
    package mutating func send(
        _ type: Frame.FrameType, to peer: ReplicaID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8],
        _ body: (inout [UInt8]) -> Void
    ) -> Bool {
        let start = Frame.begin(type, into: &out)
        body(&out)
        guard out.count - start <= Frame.maximumBytes else {
            out.removeLast(out.count - start)
            return false
        }
        let range = Frame.end(start, into: &out)
        guard let link = mesh.link(to: peer), !outbox.holds(peer) else {
            return keep(Array(out[range]), for: peer, now: now)
        }
        if !mesh.isFull, !mesh.isNeeded(peer), let member = membership.member(peer),
            mesh.seek(member, for: .frames, now: now) != nil
        {
            tellPurpose(link, into: &effects, &out)
        }
        sentBytes[link, default: 0] += range.count
        effects.append(.write(link, range))
        return true
    }

    /// How far the peer that gets a snapshot over a link had read, with all retired logs.
    package func snapshotBase(_ link: LinkID) -> VersionVector? {
        replication.index(of: link).flatMap { replication.links[$0].phase.snapshotBase }
    }

    /// Ends a snapshot after its last chunk. `heads` are those of the moment at which the state was frozen.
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

    /// Asks a peer for its whole state at a time, although the logs may be equal.
    package mutating func requestState(on link: LinkID, at due: Instant, into effects: inout [Effect]) {
        guard let i = replication.index(of: link), replication.links[i].stateDue == nil else { return }
        replication.links[i].stateDue = due
        schedule(into: &effects)
    }

    /// Lets entries of peers wait, because the caller changes the state in several steps.
    package mutating func beginMerge() { replication.isMerging = true }

    /// Ends a merge, and applies the entries that have waited for it.
    package mutating func endMerge(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        replication.endMerge(stampFloor(now), now: now, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// Asks linked peers to report as soon as they have read these entries: all peers, or only durable ones. Their
    /// answers are in `replication.readers` and `replication.heads`, which change when `replication.reportCount` does.
    /// `copies`: how many nodes are waited for, this one included. In a large cluster, this node links up with as many.
    package mutating func ask(
        for wanted: VersionVector, durableOnly: Bool, copies: Int, now: Instant, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        if !mesh.isFull { linkReaders(copies - 1, durableOnly: durableOnly, now: now, into: &effects, &out) }
        replication.ask(for: wanted, durableOnly: durableOnly, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
    }

    /// Returns whether all linked peers have reported their vectors at `since` or later. Polls those that have not, so call
    /// it again after later inputs.
    package mutating func poll(since: Instant, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) -> Bool
    {
        let isCurrent = replication.poll(
            since: since, clock: stampFloor(now), now: now, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
        return isCurrent
    }

    /// Ends all requests made with `ask`.
    package mutating func stopAsking() { replication.stopAsking() }

    /// Whether `collectable` leaves out a member of the roster, because it has been away for long. Collect only to
    /// stay within memory then.
    package var awaitsAbsent: Bool { replication.stability.hasAbsent }

    /// A time on the stamp clock, in milliseconds. Every member of the roster has read all entries stamped before it, and
    /// this node has read what the members wrote without knowing them. In a large cluster it advances only after writes.
    package var settledMs: UInt64 { max(replication.stability.settledTime, replication.survey.settledForRoster) >> 16 }

    /// Returns the latest packed time up to which every known member has read everything; nil if it has not changed.
    /// The caller may then collect tombstones and operations up to that time.
    package mutating func collectable(_ purpose: Replication.Purpose, now: Instant) -> UInt64? {
        replication.collectable(purpose, clockMs: stampFloor(now).clockMs)
    }

    /// Remembers number and stamp of an entry that the sender of a snapshot no longer holds. Returns false for an entry
    /// of this node's own log, which a peer cannot know better.
    package mutating func remember(_ replica: ReplicaID, sequence: UInt64, time: UInt64) throws(DecodeError) -> Bool {
        guard VersionVector.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
        let slot = try replication.slot(ofPeers: replica)
        guard slot != log.mine else { return false }
        _ = replication.log.remember(slot: slot, sequence: sequence, time: time)
        return true
    }
}
