import CRDT

/// What the engine asks of the cluster layer, besides writing entries: frames to peers, snapshots of its state, and what
/// members have read.
extension Cluster {
    /// Sends a frame about the state of the engine.
    public mutating func sendState(
        _ type: Frame.FrameType, on link: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8],
        _ body: (inout [UInt8]) -> Void
    ) {
        replication.send(type, on: link, now: now, into: &replicationEffects, &out, body)
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// How much `send` has given to a peer that may not have left yet, in bytes. What bears a loss is better left out when that is much.
    public func unsentBytes(to peer: ReplicaID) -> Int { mesh.link(to: peer).flatMap { sentBytes[$0] } ?? 0 }

    /// Sends a frame of the engine to a peer. Returns false if there is no link to it. In a large cluster, the frame waits for a
    /// link. It is lost if the link closes.
    public mutating func send(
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

    /// Ends a snapshot after its last chunk: sends the heads, and then the entries that are still in the logs.
    public mutating func finishSnapshot(
        _ link: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        replication.finishSnapshot(link, clock: stampFloor(now), now: now, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// Asks linked peers to report as soon as they have read these entries: all peers, or only durable ones. Their
    /// answers are in `replication.readers` and `replication.heads`, which change when `replication.reportCount` does.
    /// `copies`: how many nodes are waited for, this one included. In a large cluster, this node links up with as many.
    public mutating func ask(
        for wanted: VersionVector, durableOnly: Bool, copies: Int, now: Instant, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        if !mesh.isFull { linkReaders(copies - 1, durableOnly: durableOnly, now: now, into: &effects, &out) }
        replication.ask(for: wanted, durableOnly: durableOnly, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
    }

    /// Ends all requests made with `ask`.
    public mutating func stopAsking() { replication.stopAsking() }

    /// Returns the latest packed time up to which every known member has read everything; nil if it has not changed.
    /// The caller may then collect what it keeps only for members that lag behind. A member that has not read as far
    /// must rejoin.
    public mutating func collectable(_ purpose: Replication.Purpose, now: Instant) -> UInt64? {
        replication.collectable(purpose, clockMs: clock.milliseconds(monotonicMs: now.milliseconds))
    }

    /// Remembers number and stamp of an entry that the sender of a snapshot no longer holds. Returns false for an entry
    /// of this node's own log, unless `evenOwn` is set, as for entries from this node's disk.
    public mutating func remember(
        _ replica: ReplicaID, sequence: UInt64, time: UInt64, evenOwn: Bool
    ) throws(DecodeError) -> Bool {
        try replication.remember(replica, sequence: sequence, time: time, evenOwn: evenOwn)
    }

    /// Leaves when every linked peer has read all entries of this node, or when the time for that is over.
    mutating func finishLeaving(now: Instant, into effects: inout [Effect]) {
        guard let until = leavingUntil, now >= until || replication.isReadByAll else { return }
        leavingUntil = nil
        effects.append(.left)
    }

    /// Makes all later stamps of this node higher than this packed time.
    public mutating func observe(_ time: UInt64) { hybrid.observe(time) }

    /// The same, but no later than peers take stamps at once.
    public mutating func observe(upTo time: UInt64, now: Instant) {
        hybrid.observe(min(time, (clock.milliseconds(monotonicMs: now.milliseconds) + maxSkewMs) << 16))
    }
}
