import CRDT

/// Checks on every new link whether two nodes can exchange entries.
///
/// A node is *below the floor* if it has not read something that its peer has collected. It may hold data that was
/// removed, or lack operations that were folded. So it must rejoin. An empty node is not below the floor. But it must
/// not carry entries from one side of a healed partition to the other. So it *joins* one peer first: it reads
/// everything that this peer has, takes over what the peer has collected, and only then sends its status to the others.
extension Replication {
    /// What a node says about itself on a new link.
    struct SyncStatus: Sendable {
        /// Whether it has missed something that the receiver has collected.
        let isBelowFloor: Bool
        /// Whether it has lost entries that others may have.
        var isLossy = false
        /// Whether it serves nobody until it has read them from a peer.
        var isWaiting = false
        /// How far it has read the receiver's own log. Its vector may not name that log, if it is retired.
        let readOfMine: UInt64

        init(isBelowFloor: Bool, isLossy: Bool = false, isWaiting: Bool = false, readOfMine: UInt64) {
            self.isBelowFloor = isBelowFloor
            self.isLossy = isLossy
            self.isWaiting = isWaiting
            self.readOfMine = readOfMine
        }

        /// Reads the body of a `syncStatus` frame: a byte of flags and a varint. Throws if it is malformed.
        init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
            let flags = try cursor.u8(bytes)
            (isBelowFloor, isLossy, isWaiting) = (flags & 1 != 0, flags & 2 != 0, flags & 4 != 0)
            readOfMine = try cursor.varint(bytes)
        }

        func encode(into out: inout [UInt8]) {
            out.append((isBelowFloor ? 1 : 0) | (isLossy ? 2 : 0) | (isWaiting ? 4 : 0))
            out.append(varint: readOfMine)
        }
    }

    /// Sends this node's status on a new link, unless it is joining another peer.
    mutating func greet(_ i: Int, clockMs: UInt64, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !isJoining else {
            // The peer that this node was joining is gone.
            if joining == nil { joinNext(clockMs: clockMs, now: now, into: &effects, &out) }
            return
        }
        sendSyncStatus(i, into: &effects, &out)
    }

    private mutating func sendSyncStatus(_ i: Int, into effects: inout [Effect], _ out: inout [UInt8]) {
        links[i].isBelowFloor = !log.vector.entries.isEmpty && !isJoining && !log.hasRead(links[i].hello.collected)
        links[i].hasSentSyncStatus = true
        let start = Frame.begin(.syncStatus, into: &out)
        SyncStatus(
            isBelowFloor: links[i].isBelowFloor, isLossy: log.isLossy, isWaiting: waitsForLost,
            readOfMine: log.head(of: links[i].peer)
        ).encode(into: &out)
        finish(start, i, into: &effects, &out)
    }

    /// Handles the status of a peer.
    mutating func receiveSyncStatus(
        _ syncStatus: SyncStatus, of i: Int, clockMs: UInt64, now: Instant, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        guard !links[i].isAgreed, !links[i].mustRejoin else { return }
        links[i].syncStatus = syncStatus
        if isJoining, joining == nil { joinNext(clockMs: clockMs, now: now, into: &effects, &out) }
        compareStatus(i, clockMs: clockMs, now: now, into: &effects, &out)
    }

    /// Compares the two statuses when both are there: the nodes exchange entries, or one of them must rejoin.
    private mutating func compareStatus(
        _ i: Int, clockMs: UInt64, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard links[i].hasSentSyncStatus, let syncStatus = links[i].syncStatus else { return }
        // This node sent its status before it began to join another peer.
        if isJoining, joining != links[i].id { return effects.append(.hangUp(links[i].id)) }
        // Losing entries is worse than missing a removal, so it is checked first.
        guard !mustFetchWhatIsLost(from: i, syncStatus, into: &effects), canGoOn(with: i, syncStatus, into: &effects)
        else {
            return
        }
        links[i].isAgreed = true
        lastReported[links[i].peer] = nil
        reportCount &+= 1
        let hello = links[i].hello
        if log.vector.entries.isEmpty, !hello.vector.entries.isEmpty {
            isJoining = true
            joining = links[i].id
            // This node links up with the others again when it has joined.
            for other in links where other.id != links[i].id && other.hasSentSyncStatus {
                effects.append(.hangUp(other.id))
            }
        }
        guard checkForks(hello.vector, hello.hashes, of: i, into: &effects, &out) else { return }
        claim(links[i].peer, hello.vector, time: believable(hello.lastTime, clockMs: clockMs))
        push(i, into: &effects, &out)
        askAgain(i, into: &effects, &out)
        if repairing == nil, isReading, lacks(hello.vector) { want(i, now: now, into: &effects, &out) }
        noteAhead(i, now: now)
    }

    /// Whether no other of these members can have more of the lost entries. That holds if all are linked, and each is
    /// empty, or has lost entries too and rejoins with this node.
    ///
    /// In a large cluster, only the neighbours are asked. The node waits for `wantedNeighbours` of them, because the first one
    /// may be damaged, too.
    func isBestCopy(among known: [ReplicaID], wantedNeighbours: Int) -> Bool {
        !links.isEmpty && links.count >= min(known.count, wantedNeighbours)
            && (isRelaying ? links.map(\.peer) : known).allSatisfy { peer in
                links.contains { link in
                    guard link.peer == peer, let syncStatus = link.syncStatus else { return false }
                    return link.hello.vector.entries.isEmpty || syncStatus.isLossy && log.me < peer
                }
            }
    }

    /// Whether entries were lost on either side, so that one node must rejoin. A node that has lost entries rejoins
    /// with the first peer that has any. Of two such nodes, the one with the higher id rejoins.
    private mutating func mustFetchWhatIsLost(
        from i: Int, _ syncStatus: SyncStatus, into effects: inout [Effect]
    ) -> Bool {
        let hello = links[i].hello
        guard log.isLossy, !hello.vector.entries.isEmpty else {
            // The peer has lost entries and will rejoin. Nothing that it sends before matters.
            if syncStatus.isLossy, syncStatus.isWaiting || !log.vector.entries.isEmpty { links[i].mustRejoin = true }
            if waitsForLost { links[i].mustRejoin = true }
            return links[i].mustRejoin
        }
        guard !syncStatus.isLossy || links[i].peer < log.me else {
            links[i].mustRejoin = true
            return true
        }
        let why = "entries that this node has lost are read from peer \(links[i].peer)"
        effects.append(.reset(rejoining(.damaged, why, with: i, syncStatus)))
        return true
    }

    /// The reset with which this node rejoins a peer. If the peer has other entries under the numbers of this node's
    /// own log, it has none of those written here.
    private func rejoining(_ cause: Reset.Cause, _ why: String, with i: Int, _ syncStatus: SyncStatus) -> Reset {
        let hello = links[i].hello
        var known = hello.vector
        known.advance(log.me, to: syncStatus.readOfMine)
        let differs = zip(hello.vector.entries, hello.hashes).contains { entry, hash in
            entry.replica == log.me && hash != 0
                && log.hash(of: log.mine, at: entry.sequence).map { $0 != hash } ?? false
        }
        let isForked = syncStatus.readOfMine > log.head(of: log.mine) || differs && !log.isLossy
        return Reset(cause: cause, why: why, known: known, side: links[i].peer, forked: isForked ? log.me : nil)
    }

    private mutating func canGoOn(with i: Int, _ syncStatus: SyncStatus, into effects: inout [Effect]) -> Bool {
        let (mine, theirs) = (links[i].sent, links[i].hello)
        let peer = links[i].peer
        let iRejoin: Bool
        switch (links[i].isBelowFloor, syncStatus.isBelowFloor) {
        case (false, false): return true
        case (true, false): iRejoin = true
        case (false, true): iRejoin = false
        case (true, true):
            // The smaller side rejoins; of two equal sides, the one without the lowest id.
            iRejoin =
                (theirs.members, mine.lowest, log.me) > (mine.members, theirs.lowest, peer)
        }
        if iRejoin {
            let why = "peer \(peer) has collected what this node never read"
            effects.append(.reset(rejoining(.belowFloor, why, with: i, syncStatus)))
        } else {
            links[i].mustRejoin = true
            lastReported[peer] = nil
            effects.append(.log(.info, "peer \(peer) has not read what was collected here; it must rejoin"))
        }
        return false
    }

    /// Handles a peer's report of what it has collected. All members of a side must have collected the same, so this
    /// node collects it, too. Returns false if this node has not read all of it.
    mutating func noteCollected(_ news: VersionVector, of i: Int, into effects: inout [Effect]) -> Bool {
        guard !news.entries.isEmpty else { return true }
        links[i].theirCollected.merge(news)
        links[i].reportedCollected.merge(news)
        if joining == links[i].id { return true }
        guard log.hasRead(news) else {
            // The peer no longer knows this node. On a new link, both check their status again.
            effects.append(.hangUp(links[i].id))
            return false
        }
        collect(news)
        isReportDue = true
        return true
    }

    // MARK: - Joining

    /// Once this node has read everything of the peer that it joins, it has the same status as that peer.
    mutating func finishJoining(clockMs: UInt64, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard let i = joining.flatMap({ index(of: $0) }), links[i].hasSentAll else { return }
        // Entries may wait for this node's clock. Without them it would be below the floor of the next peer, and rejoin for ever.
        guard heldBackUntil == nil || log.hasRead(links[i].theirCollected) else { return }
        isJoining = false
        joining = nil
        collect(links[i].theirCollected)
        for other in links.indices where other != i {
            // The peer knows this node's hello, which said that nothing was collected here. If it lacks something that
            // is collected now, it needs a new hello.
            if log.covers(links[other].hello.vector, collected) {
                sendSyncStatus(other, into: &effects, &out)
                compareStatus(other, clockMs: clockMs, now: now, into: &effects, &out)
            } else {
                effects.append(.hangUp(links[other].id))
            }
        }
    }

    /// The peer that this node was joining is gone, so it joins another one of the same side. It cannot join a peer
    /// that has not sent its status, because that one is joining a peer itself, and the two would wait for each other
    /// for ever.
    mutating func joinNext(clockMs: UInt64, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        let since = joiningNobodySince ?? now
        joiningNobodySince = since
        let isHopeless =
            links.contains { !$0.hasSentSyncStatus }
            && (links.allSatisfy(\.hello.vector.entries.isEmpty)
                || now.milliseconds(since: since) >= profile.repairDelayMs * Self.joiningPatience)
        guard !isHopeless else {
            // All other nodes are empty, too, or none of them has found a side to join.
            (isJoining, joiningNobodySince) = (false, nil)
            for other in links.indices where !links[other].hasSentSyncStatus {
                sendSyncStatus(other, into: &effects, &out)
                compareStatus(other, clockMs: clockMs, now: now, into: &effects, &out)
            }
            return
        }
        guard
            let i = links.firstIndex(where: {
                !$0.hasSentSyncStatus && $0.syncStatus?.isWaiting == false && !$0.hello.vector.entries.isEmpty
            })
        else { return }
        joiningNobodySince = nil
        guard log.vector.entries.isEmpty || log.hasRead(links[i].hello.collected) else {
            // Some entries of one side and all of the other do not form a consistent state.
            let why = "the peer that this node was joining is gone"
            return effects.append(
                .reset(Reset(cause: .orphaned, why: why, known: links[i].hello.vector, side: links[i].peer)))
        }
        joining = links[i].id
        sendSyncStatus(i, into: &effects, &out)
        compareStatus(i, clockMs: clockMs, now: now, into: &effects, &out)
    }
}
