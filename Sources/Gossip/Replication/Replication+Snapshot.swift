import CRDT

/// Limits for outgoing snapshots. The engine produces the chunks, and this module controls their rate.
enum OutgoingSnapshot {
    /// The next chunk waits while the transport holds more unsent bytes than this.
    static let unsentLimitBytes = 1 << 20
    /// The maximum number of concurrent snapshots. Further peers wait or try another node.
    static let maximum = 2
}

/// Sends a snapshot to a peer that needs entries which retention has dropped. The state and the stored entries go
/// first, in chunks, followed by the causal context. New entries are still pushed meanwhile, and the peer buffers them.
extension Replication {
    mutating func beginSnapshot(
        _ i: Int, for theirs: VersionVector, now: Instant, into effects: inout [Effect]
    ) {
        links[i].phase = .awaitingSnapshot(base: theirs)
        if canActivateSnapshot(now: now) { activateSnapshot(i, now: now, into: &effects) }
    }

    /// Whether another snapshot can begin. A node that is merging a snapshot sends none, because its state is
    /// incomplete.
    private func canActivateSnapshot(now: Instant) -> Bool {
        !isMerging && !expectsHistory(now: now)
            && links.indices.count(where: { links[$0].phase.isSnapshotting }) < OutgoingSnapshot.maximum
    }

    /// Whether the state covers entries that the disk has lost, and a peer may be about to supply them. The receiver of a
    /// snapshot would replace them with placeholders for good.
    private func expectsHistory(now: Instant) -> Bool {
        log.lacksHistory && (now < historyExpectedUntil || incoming.isSnapshot)
    }

    private mutating func activateSnapshot(_ i: Int, now: Instant, into effects: inout [Effect]) {
        guard case .awaitingSnapshot(let base) = links[i].phase else { return }
        counters.snapshots += 1
        links[i].phase = .snapshotting(base: base, nextChunk: now)
        effects.append(.log(.info, "sending a snapshot to peer \(links[i].peer)"))
        effects.append(.snapshotBegins(links[i].id))
    }

    /// Emits `chunkDue` if backpressure and the rate limit allow another chunk.
    mutating func advanceSnapshot(_ i: Int, now: Instant, into effects: inout [Effect]) {
        guard case .snapshotting(_, let next) = links[i].phase, next <= now,
            links[i].unsentBytes < OutgoingSnapshot.unsentLimitBytes
        else { return }
        effects.append(.chunkDue(links[i].id))
    }

    /// Sends a snapshot chunk or a state comparison frame on behalf of the engine, and updates the snapshot's rate
    /// limit.
    package mutating func send(
        _ type: Frame.FrameType, on id: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8],
        _ body: (inout [UInt8]) -> Void
    ) {
        guard let i = index(of: id) else { return }
        let start = Frame.begin(type, into: &out)
        body(&out)
        let bytes = out.count - start
        finish(start, i, into: &effects, &out)
        guard case .snapshotting(let base, _) = links[i].phase else { return }
        let pauseMs = UInt64(max(1, bytes / max(1, settings.snapshotBytesPerMs)))
        links[i].phase = .snapshotting(base: base, nextChunk: now.advanced(milliseconds: pauseMs))
    }

    /// Ends a snapshot after its last chunk.
    mutating func finishSnapshot(_ id: LinkID, _ heads: Heads, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard let i = index(of: id), links[i].phase.needsSnapshot else { return }
        let start = Frame.begin(.heads, into: &out)
        heads.encode(into: &out)
        finish(start, i, into: &effects, &out)
        endSnapshot(i, into: &effects)
    }

    mutating func endSnapshot(_ i: Int, into effects: inout [Effect]) {
        let wasActive = links[i].phase.isSnapshotting
        links[i].phase = .streaming
        if wasActive { effects.append(.snapshotEnded(links[i].id)) }
    }

    /// Begins waiting snapshots as others end.
    mutating func startWaitingSnapshots(now: Instant, into effects: inout [Effect]) {
        for i in links.indices where links[i].phase.isAwaitingSnapshot && canActivateSnapshot(now: now) {
            activateSnapshot(i, now: now, into: &effects)
        }
    }

    /// Ends the merge of a snapshot: applies the entries that have waited, and compares states with all peers again.
    mutating func endMerge(_ clock: StampFloor, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        isMerging = false
        drainReorderBuffer()
        sendRequestedReports(clock, into: &effects, &out)
        startWaitingSnapshots(now: now, into: &effects)
        for i in links.indices {
            links[i].mustCompare = true
            noteAhead(i, now: now)
        }
    }
}
