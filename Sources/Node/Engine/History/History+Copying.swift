import CRDT
import Gossip
import JSON

/// Drives `HistoryCopying`, and responds to the requests of peers that copy.
extension History {
    /// The entries that the log cannot serve and the archive has never had.
    func missing(_ kernel: borrowing Kernel) -> EntrySet {
        EntrySet(kernel.cluster.log.gaps(behind: VersionVector())).subtracting(
            archive?.contents?.covered ?? EntrySet())
    }

    /// Whether a reachable peer may have archived history that this node lacks. A snapshot counts, because it leaves
    /// out the archive. A member that is down does not: this node then serves as it would in a partition.
    func isBehindArchives(isLastResort: Bool, _ kernel: borrowing Kernel) -> Bool {
        guard let copying = archive?.copying else { return false }
        if kernel.conditions.isMerging
            || kernel.conditions.incomingSnapshot.isUnderWay && kernel.cluster.replication.isBehindPeer
        {
            return true
        }
        if awaitsSnapshot(kernel), !isLastResort { return true }
        // After a partition, all nodes may copy from each other. A load balancer needs one healthy node, and an operator
        // one unhealthy node. So a node leaves the report to a peer with a greater id while it supplies that peer.
        return copying.suppliedAt == nil && hasSource(for: copying.wanted ?? missing(kernel), copying, kernel)
    }

    /// Whether a handshake has shown that this node needs a snapshot. That can take long to begin, because the peer may
    /// be merging one or sending others. A linked peer counts even before it has refuted its death.
    private func awaitsSnapshot(_ kernel: borrowing Kernel) -> Bool {
        kernel.cluster.replication.peersWithMissedHistory.contains { peer in
            kernel.cluster.mesh.link(to: peer) != nil || kernel.cluster.membership.member(peer)?.isPresent == true
        }
    }

    /// Whether a reachable member with a disk has not denied that it has some of these entries.
    private func hasSource(for entries: EntrySet, _ copying: HistoryCopying, _ kernel: borrowing Kernel) -> Bool {
        guard !entries.isEmpty else { return false }
        // A link that has closed opens again while its peer is present.
        let earlier: [ReplicaID] = Array(copying.unavailable.keys)
        return (kernel.cluster.mesh.linkedPeers + earlier).contains { peer in
            guard let member = kernel.cluster.membership.member(peer), member.isPresent, member.isDurable,
                member.admission.hasState
            else { return false }
            return !entries.subtracting(copying.unavailable[peer] ?? EntrySet()).isEmpty
        }
    }

    /// Begins a round for a new link. A new member is presumed to lack the entries that other peers lack, until it
    /// sends some. Otherwise it would make its peers unhealthy for a moment.
    mutating func restartCopying(linkedTo peer: ReplicaID, _ kernel: borrowing Kernel) {
        guard var copying = archive?.copying else { return }
        copying.restart()
        let isNew = kernel.cluster.membership.member(peer)?.admission.isComplete != true
        if isNew, copying.unavailable[peer] == nil, !copying.unavailable.isEmpty {
            var denied = EntrySet()
            for entries in copying.unavailable.values { denied.formUnion(entries) }
            copying.unavailable[peer] = denied
        }
        copying.unavailable = copying.unavailable.filter { kernel.cluster.membership.member($0.key) != nil }
        archive?.copying = copying
    }

    /// Requests the next page, or ends the round.
    mutating func advanceCopying(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard var copying = archive?.copying else { return }
        defer {
            if copying.takeAnnouncement() { kernel.notifications.occurrences.append(.historyCopied) }
            archive?.copying = copying
        }
        let now = reaction.now
        copying.beginStep(now: now)
        guard kernel.allows(.read), archive?.contents?.needsRepair == false,
            archive?.storedThrough ?? 0 >= kernel.cluster.log.unorderedEnd
        else { return }
        let missing = missing(kernel)
        kernel.cluster.noteMissingHistory(missing)
        guard !missing.isEmpty else { return copying.finish() }
        let awaitsMember = kernel.awaitsHistory(besides: copying.round.exhausted)
        copying.noteMissing(missing, awaitsMember: awaitsMember)
        let durable = kernel.cluster.mesh.linkedPeers.filter { kernel.cluster.membership.member($0)?.isDurable == true }
        if let peer = copying.request(missing, fromOneOf: durable, now: now) {
            return sendHistory(.request, copying.lastRequest, missing, to: peer, &kernel, &reaction)
        }
        guard now >= kernel.settledAt else { return }
        if copying.isActive {
            reaction.log(
                .warning, "the history on the disk lacks \(missing.count) old entries, and no linked peer has them")
        }
        // The node is unhealthy until every peer has responded, so it tries again soon. A new node cannot vote until it
        // is done, so it does not slow down.
        let retriesSoon = hasSource(for: missing, copying, kernel)
        copying.endRound(retriesSoon: retriesSoon, backsOff: kernel.admission.isComplete, now: now)
    }

    private func sendHistory(
        _ kind: HistoryCopying.Kind, _ request: UInt64, _ entries: EntrySet = EntrySet(),
        dropped: EntrySet = EntrySet(), events: [UInt8] = [],
        to peer: ReplicaID, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        _ = kernel.cluster.send(.history, to: peer, into: &kernel.clusterEffects, &reaction.bytes) { out in
            out.append(kind.rawValue)
            out.append(varint: request)
            entries.encode(into: &out)
            dropped.encode(into: &out)
            out += events
        }
    }

    mutating func receiveHistory(
        _ bytes: RawSpan, from peer: ReplicaID, _ retained: RetainedEvents, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        guard let kind = HistoryCopying.Kind(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "kind") }
        let (request, entries) = (try cursor.varint(bytes), try EntrySet(&cursor, bytes))
        let dropped = try EntrySet(&cursor, bytes)
        guard kind != .request else {
            guard archive?.acceptsReads == true else {
                return sendHistory(archive == nil ? .lastPage : .busy, request, to: peer, &kernel, &reaction)
            }
            archiveEarly(entries, kernel)
            submit(.copy(entries), for: .copy(for: peer, request: request), retained, &kernel, &reaction)
            return
        }
        guard var copying = archive?.copying, request <= copying.lastRequest else { return }
        defer { archive?.copying = copying }
        guard kind != .busy else { return copying.receiveBusy(from: peer, request: request, now: reaction.now) }
        // Another peer may still have the dropped entries. But a group needs its spilled ones accounted for, in order to pass them.
        let spilled = dropped.intersection(retained.spilledEntries)
        var offered = entries
        offered.formUnion(spilled)
        let new = offered.intersection(missing(kernel))
        guard copying.receivePage(new, isLast: kind == .lastPage, from: peer, request: request, now: reaction.now)
        else { return }
        submit(
            .store(new, dropped: spilled, events: bytes.extracting(cursor.offset..<cursor.end).array),
            for: .storeCopy(entries: new.count), retained, &kernel, &reaction)
    }

    /// Has the archive store those of the entries that are only in memory. A peer lacks such entries if its snapshot came from
    /// a node without an archive, which had evicted them sooner than this one.
    private mutating func archiveEarly(_ entries: EntrySet, _ kernel: borrowing Kernel) {
        guard let archive = self.archive else { return }
        let log = kernel.cluster.log
        let positions = entries.subtracting(archive.contents?.covered ?? EntrySet()).list.compactMap { range -> Int? in
            let last = min(range.to, log.head(of: range.replica))
            guard last >= range.from, let slot = log.knownSlot(of: range.replica) else { return nil }
            return log.position(slot: slot, sequence: last)
        }
        guard let last = positions.max() else { return }
        self.archive?.requestedThrough = max(archive.requestedThrough, last + 1)
    }

    mutating func sendCopy(
        _ outcome: ArchiveResult.Outcome, to peer: ReplicaID, request: UInt64, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) {
        guard case .copied(let entries, let dropped, let events, let hasMore) = outcome else {
            return sendHistory(.busy, request, to: peer, &kernel, &reaction)
        }
        let awaitsStore = archive.map { $0.requestedThrough > $0.storedThrough } ?? false
        guard !awaitsStore || !entries.isEmpty else { return sendHistory(.busy, request, to: peer, &kernel, &reaction) }
        let kind: HistoryCopying.Kind = hasMore || awaitsStore ? .page : .lastPage
        if peer > kernel.cluster.membership.me.replica {
            archive?.copying.suppliedAt = kind == .page ? reaction.now : nil
        }
        sendHistory(kind, request, entries, dropped: dropped, events: events, to: peer, &kernel, &reaction)
    }
}
