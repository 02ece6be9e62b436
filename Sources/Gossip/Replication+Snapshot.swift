import CRDT

/// A snapshot that is being sent to one peer. The engine makes the chunks; this module paces and ends them.
struct OutgoingSnapshot: Sendable {
    /// The next chunk waits while the transport holds more unsent bytes than this.
    static let unsentLimitBytes = 1 << 20
    /// Snapshots sent at once. Further peers wait, or ask another node.
    static let maximum = 2

    /// What the peer had read when it asked.
    let theirs: VersionVector
    /// When the next chunk may be sent; nil while the snapshot waits for its turn.
    var nextChunk: Instant?
    /// The head of every log when the first chunk was made. The state includes at least these entries.
    var heads = VersionVector()
    /// The start of the logs at that time.
    var pin = 0
}

/// Sends a snapshot to a peer that lacks entries which the logs have dropped: the state in chunks, then the heads of
/// the logs, then the entries still held.
extension Replication {
    mutating func beginSnapshot(
        _ i: Int, for theirs: VersionVector, now: Instant, into effects: inout [Effect]
    ) {
        links[i].snapshot = OutgoingSnapshot(theirs: theirs)
        if canActivateSnapshot { activateSnapshot(i, now: now, into: &effects) }
    }

    /// Whether another snapshot can begin. A node that is still reading a snapshot sends none, because its state is
    /// incomplete.
    private var canActivateSnapshot: Bool {
        holdsWholeState
            && links.indices.count(where: { links[$0].isSendingSnapshot }) < OutgoingSnapshot.maximum
    }

    private mutating func activateSnapshot(_ i: Int, now: Instant, into effects: inout [Effect]) {
        counters.snapshots += 1
        links[i].snapshot?.nextChunk = now
        links[i].snapshot?.pin = log.start
        links[i].snapshot?.heads = log.heads
        repin()
        effects.append(.log(.info, "sending a snapshot to peer \(links[i].peer)"))
        effects.append(.snapshotBegins(links[i].id))
    }

    /// Asks for the next chunk if the link and the pace allow it.
    mutating func advanceSnapshot(_ i: Int, now: Instant, into effects: inout [Effect]) {
        guard let next = links[i].snapshot?.nextChunk, next <= now,
            links[i].unsentBytes < OutgoingSnapshot.unsentLimitBytes
        else { return }
        effects.append(.chunkDue(links[i].id))
    }

    /// Sends a frame about the state of the engine: a chunk of a snapshot, or a part of a comparison.
    public mutating func send(
        _ type: Frame.FrameType, on id: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8],
        _ body: (inout [UInt8]) -> Void
    ) {
        guard let i = index(of: id) else { return }
        let start = Frame.begin(type, into: &out)
        body(&out)
        let bytes = out.count - start
        finish(start, i, into: &effects, &out)
        guard links[i].snapshot?.nextChunk != nil else { return }
        let pauseMs = UInt64(max(1, bytes / max(1, settings.snapshotBytesPerMs)))
        links[i].snapshot?.nextChunk = now.advanced(milliseconds: pauseMs)
    }

    /// Ends a snapshot after its last chunk: sends the heads, and continues with a repair.
    mutating func finishSnapshot(
        _ id: LinkID, clock: StampFloor, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let i = index(of: id), let snapshot = links[i].snapshot else { return }
        for entry in snapshot.heads.entries {
            guard let slot = log.knownSlot(of: entry.replica), log.floor(of: slot) > entry.sequence + 1 else {
                continue
            }
            // The logs have dropped entries behind the state that was sent, so begin again.
            endSnapshot(i, into: &effects)
            return beginSnapshot(i, for: snapshot.theirs, now: now, into: &effects)
        }
        // The receiver takes the vector of this report as the end of the snapshot (`snapshotEnd`).
        sendReport(i, whole: false, withCollected: false, clock, into: &effects, &out)
        let start = Frame.begin(.heads, into: &out)
        log.encodeHeads(of: snapshot.heads, collected: collected, into: &out)
        finish(start, i, into: &effects, &out)
        let theirs = snapshot.theirs
        endSnapshot(i, into: &effects)
        // The state includes all entries below the floors.
        links[i].repair = (0..<log.slotCount).map {
            max(log.head(of: log.replica(in: $0), in: theirs) + 1, log.floor(of: $0))
        }
        continueRepair(i, now: now, into: &effects, &out)
    }

    mutating func endSnapshot(_ i: Int, into effects: inout [Effect]) {
        let wasActive = links[i].snapshot?.nextChunk != nil
        links[i].snapshot = nil
        repin()
        if wasActive { effects.append(.snapshotEnded(links[i].id)) }
    }

    /// Begins waiting snapshots as others end.
    mutating func startWaitingSnapshots(now: Instant, into effects: inout [Effect]) {
        while let i = links.indices.first(where: { links[$0].isSnapshotWaiting }), canActivateSnapshot {
            activateSnapshot(i, now: now, into: &effects)
        }
    }

    private mutating func repin() {
        log.pin = links.compactMap { $0.snapshot?.nextChunk == nil ? nil : $0.snapshot?.pin }.min()
    }

    /// Remembers number and stamp of an entry that the sender of a snapshot no longer holds. Returns false for an entry
    /// of this node's own log, unless `evenOwn` is set: a peer cannot know an entry of this log that is not here, but
    /// this node's disk can.
    mutating func remember(
        _ replica: ReplicaID, sequence: UInt64, time: UInt64, evenOwn: Bool
    ) throws(DecodeError) -> Bool {
        guard VersionVector.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
        let slot = try slot(ofPeers: replica)
        guard slot != log.mine || evenOwn else { return false }
        _ = log.remember(slot: slot, sequence: sequence, time: time)
        return true
    }

    /// Applies the heads that end a snapshot: the state received before includes all entries below the floors. Returns the
    /// slots of the logs in which entries were skipped.
    @discardableResult mutating func adopt(_ heads: Heads) throws(DecodeError) -> [Int] {
        counters.adoptions += 1
        var slots: [Int] = []
        for (entry, floor) in zip(heads.heads.entries, heads.floors) {
            let slot = try slot(ofPeers: entry.replica)
            guard slot != log.mine else { continue }
            if log.head(of: slot) + 1 < floor.floor { slots.append(slot) }
            log.skip(slot: slot, to: floor.floor, hash: floor.hash)
            reorderBuffer.remove(slot: slot, through: floor.floor - 1)
        }
        // The sender has no entries of these retired logs, and its state includes their effects. Nobody will send them,
        // and the retirement entry may depend on them.
        let others = heads.retired.filter { $0.replica != log.me }
        for ended in others where heads.heads[ended.replica] == 0 {
            log.retire(ended.replica, last: ended.last, by: ended.by)
            if log.knownSlot(of: ended.replica) == nil { log.retirements[ended.replica]?.hash = ended.hash }
        }
        pendingRetirements = others.filter { heads.heads[$0.replica] > 0 }.map { ($0.replica, $0.last, $0.by) }
        adoptRetirements()
        collect(heads.collected)
        return slots
    }
}
