import CRDT
import Gossip
import JSON

/// The progress of copying missing history from peers, by set difference.
///
/// A round asks each linked durable peer in turn for the missing entries, one page at a time, until it has no more. If
/// entries are still missing afterwards, another round follows after a growing pause. The frame has these fields:
///
/// | field | bytes | |
/// |---|---|---|
/// | kind | 1 | 0: request; 1: a page, and more follow; 2: the last page; 3: the peer cannot respond now |
/// | number | varint | of the request |
/// | entries | `EntrySet` | those that are wanted, or that the page accounts for |
/// | dropped | `EntrySet` | further entries, of which the size limit has left only the held events |
/// | events | the rest | `ArchivedEvent`s without views |
struct HistoryCopying: Sendable {
    fileprivate enum Kind: UInt8 { case request, page, lastPage, busy }

    static let frame = Frame.FrameType(rawValue: 26)
    fileprivate static let timeoutsMs: ClosedRange<UInt64> = 10_000...160_000
    fileprivate static let pausesMs: ClosedRange<UInt64> = 2_000...600_000
    /// A round ends after this many requests have failed.
    fileprivate static let maximumFailures = 10

    /// When to continue; nil while a page is being stored, or nothing is missing.
    fileprivate(set) var due: Instant?
    /// Whether missing entries may still arrive soon. Replays wait for them instead of reporting a gap.
    fileprivate(set) var isActive = true
    /// Whether nothing is missing that a member of `JoinProgress.sources` could have.
    fileprivate(set) var isComplete = false
    /// The number of entries that were copied, and that were missing at the last request.
    fileprivate(set) var copied = 0, missing = 0
    /// `copied` when the last round ended.
    fileprivate var announced = 0
    /// The peers that have nothing more in this round.
    fileprivate var exhausted: Set<ReplicaID> = []
    /// The entries that were missing at the last step; nil if more may be missing since.
    fileprivate var wanted: EntrySet?
    /// The entries of the last request.
    fileprivate var requested = EntrySet()
    /// The missing entries that each peer cannot supply. They are kept across rounds and links, so that a permanent
    /// gap does not make the node unhealthy again.
    fileprivate var unavailable: [ReplicaID: EntrySet] = [:]
    /// When a peer with a greater id last got a page of this node's history; nil once it has had the last one.
    fileprivate var suppliedAt: Instant?
    /// The peer that was asked last, until it has responded.
    fileprivate var peer: ReplicaID?
    fileprivate var isStoring = false
    fileprivate var request: UInt64 = 0
    fileprivate var failures = 0
    fileprivate var pauseMs = pausesMs.lowerBound
    /// How long to wait for a response. Each late page doubles it, so that repeated requests do not fill a slow link.
    fileprivate var timeoutMs = timeoutsMs.lowerBound

    /// Begins a new round, because more entries may be missing or another peer is reachable.
    mutating func restart() {
        (exhausted, failures, pauseMs, isActive, isComplete) = ([], 0, Self.pausesMs.lowerBound, true, false)
        wanted = nil
        if peer == nil, !isStoring { due = Instant(microseconds: 0) }
    }

    /// Stops waiting for a response that can no longer arrive.
    mutating func unlinked(_ lost: ReplicaID) {
        suppliedAt = nil
        if peer == lost { due = Instant(microseconds: 0) }
    }

    fileprivate mutating func noteLatePage() { timeoutMs = min(2 * timeoutMs, Self.timeoutsMs.upperBound) }
}

extension Engine {
    /// The entries that the log cannot serve and the archive has never had.
    var missingHistory: EntrySet {
        EntrySet(cluster.log.gaps(behind: VersionVector())).subtracting(
            history.archive?.contents?.covered ?? EntrySet())
    }

    /// Whether a reachable peer may have archived history that this node lacks. A snapshot counts, because it leaves
    /// out the archive. A member that is down does not: this node then serves as it would in a partition.
    var isBehindArchives: Bool {
        guard let copying = history.archive?.copying else { return false }
        if transfers.merge != nil || transfers.incoming != nil && cluster.replication.isBehindPeer { return true }
        // After a partition, all nodes may copy from each other. A load balancer needs one healthy node, and an operator
        // one unhealthy node. So a node leaves the report to a peer with a greater id while it supplies that peer.
        return copying.suppliedAt == nil && hasSource(for: copying.wanted ?? missingHistory, copying)
    }

    /// Whether a reachable member with a disk has not denied that it has some of these entries.
    private func hasSource(for entries: EntrySet, _ copying: HistoryCopying) -> Bool {
        guard !entries.isEmpty else { return false }
        // In a full mesh, a link that has closed opens again while its peer is present.
        let earlier: [ReplicaID] = cluster.mesh.isFull ? Array(copying.unavailable.keys) : []
        return (cluster.mesh.linkedPeers + earlier).contains { peer in
            guard let member = cluster.membership.member(peer), member.isPresent, member.isDurable,
                member.admission.hasState
            else { return false }
            return !entries.subtracting(copying.unavailable[peer] ?? EntrySet()).isEmpty
        }
    }

    /// Begins a round for a new link. A new member, or a new neighbour in a large cluster, is presumed to lack the
    /// entries that other peers lack, until it sends some. Otherwise it would make its peers unhealthy for a moment.
    mutating func restartCopying(linkedTo peer: ReplicaID) {
        guard var copying = history.archive?.copying else { return }
        copying.restart()
        let isNew = !cluster.mesh.isFull || cluster.membership.member(peer)?.admission.isComplete != true
        if isNew, copying.unavailable[peer] == nil, !copying.unavailable.isEmpty {
            var denied = EntrySet()
            for entries in copying.unavailable.values { denied.formUnion(entries) }
            copying.unavailable[peer] = denied
        }
        copying.unavailable = copying.unavailable.filter { cluster.membership.member($0.key) != nil }
        history.archive?.copying = copying
    }

    /// Requests the next page, or ends the round.
    mutating func advanceCopying(_ reaction: inout Reaction) {
        guard var copying = history.archive?.copying else { return }
        defer {
            if !copying.isActive, copying.announced < copying.copied, copying.peer == nil {
                copying.announced = copying.copied
                notifications.occurrences.append(.historyCopied)
            }
            history.archive?.copying = copying
        }
        let now = reaction.now
        if copying.peer.take() != nil { copying.failures += 1 }
        if let at = copying.suppliedAt, now.milliseconds(since: at) > copying.timeoutMs { copying.suppliedAt = nil }
        copying.due = now.advanced(milliseconds: 100)
        guard allows(.read), history.archive?.contents?.needsRepair == false,
            history.archive?.storedThrough ?? 0 >= cluster.log.unorderedEnd
        else { return }
        let missing = missingHistory
        cluster.noteMissingHistory(missing)
        copying.missing = missing.count
        copying.wanted = missing
        copying.isComplete = missing.isEmpty || !awaitsHistory(besides: copying.exhausted)
        if missing.isEmpty {
            copying.timeoutMs = HistoryCopying.timeoutsMs.lowerBound
            copying.unavailable = [:]
        }
        guard !missing.isEmpty else { return (copying.due, copying.isActive) = (nil, false) }
        let peers = cluster.mesh.linkedPeers.filter {
            cluster.membership.member($0)?.isDurable == true && !copying.exhausted.contains($0)
        }.sorted()
        guard !peers.isEmpty, copying.failures < HistoryCopying.maximumFailures else {
            guard now >= settledAt else { return }
            if copying.isActive {
                reaction.log(
                    .warning, "the history on the disk lacks \(missing.count) old entries, and no linked peer has them")
            }
            (copying.exhausted, copying.failures, copying.isActive) = ([], 0, false)
            // The node is unhealthy until every peer has responded, so it tries again soon.
            if hasSource(for: missing, copying) { copying.pauseMs = HistoryCopying.pausesMs.lowerBound }
            copying.due = now.advanced(milliseconds: copying.pauseMs)
            // A new node cannot vote until it is done, so it does not slow down.
            guard admission.isComplete else { return }
            return copying.pauseMs = min(2 * copying.pauseMs, HistoryCopying.pausesMs.upperBound)
        }
        let peer = peers[copying.failures % peers.count]
        copying.request += 1
        copying.requested = missing
        (copying.peer, copying.due) = (peer, now.advanced(milliseconds: copying.timeoutMs))
        sendHistory(.request, copying.request, missing, to: peer, &reaction)
    }

    private mutating func sendHistory(
        _ kind: HistoryCopying.Kind, _ request: UInt64, _ entries: EntrySet = EntrySet(),
        dropped: EntrySet = EntrySet(), events: [UInt8] = [],
        to peer: ReplicaID, _ reaction: inout Reaction
    ) {
        _ = cluster.send(HistoryCopying.frame, to: peer, now: reaction.now, into: &clusterEffects, &reaction.bytes) {
            out in
            out.append(kind.rawValue)
            out.append(varint: request)
            entries.encode(into: &out)
            dropped.encode(into: &out)
            out += events
        }
    }

    mutating func receiveHistory(_ bytes: RawSpan, from peer: ReplicaID, _ reaction: inout Reaction) throws(DecodeError)
    {
        var cursor = ByteCursor(bytes)
        guard let kind = HistoryCopying.Kind(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "kind") }
        let (request, entries) = (try cursor.varint(bytes), try EntrySet(&cursor, bytes))
        let dropped = try EntrySet(&cursor, bytes)
        guard kind != .request else {
            guard history.archive?.acceptsReads == true else {
                return sendHistory(history.archive == nil ? .lastPage : .busy, request, to: peer, &reaction)
            }
            archiveEarly(entries)
            submit(.copy(entries), for: .copy(for: peer, request: request), &reaction)
            return
        }
        guard let copying = history.archive?.copying, request <= copying.request else { return }
        let isLate = copying.peer != peer || copying.request != request
        guard kind != .busy else {
            if !isLate { history.archive?.copying.due = reaction.now.advanced(milliseconds: ArchiveClient.retryMs) }
            return
        }
        // Another peer may still have the dropped entries. But a group needs its spilled ones accounted for, in order to pass them.
        let spilled = dropped.intersection(spilledEntries)
        var offered = entries
        offered.formUnion(spilled)
        let new = offered.intersection(missingHistory)
        if kind == .lastPage, !isLate {
            history.archive?.copying.unavailable[peer] = copying.requested.subtracting(new)
        } else if !new.isEmpty {
            history.archive?.copying.unavailable[peer] = EntrySet()
        }
        if isLate {
            // On a slow link, every page may be late, so it is used. But it does not show that the peer has nothing more,
            // because it responds to an older set of missing entries.
            history.archive?.copying.noteLatePage()
            guard !new.isEmpty, !copying.isStoring else { return }
        } else if kind == .lastPage || new.isEmpty {
            history.archive?.copying.exhausted.insert(peer)
        }
        history.archive?.copying.peer = nil
        history.archive?.copying.due = new.isEmpty ? reaction.now : nil
        guard !new.isEmpty else { return }
        history.archive?.copying.isStoring = true
        submit(
            .store(new, dropped: spilled, events: bytes.extracting(cursor.offset..<cursor.end).array),
            for: .storeCopy(entries: new.count), &reaction)
    }

    /// Has the archive store those of the entries that are only in memory. A peer lacks such entries if its snapshot came from
    /// a node without an archive, which had evicted them sooner than this one.
    private mutating func archiveEarly(_ entries: EntrySet) {
        guard let archive = history.archive else { return }
        let log = cluster.log
        let positions = entries.subtracting(archive.contents?.covered ?? EntrySet()).list.compactMap { range -> Int? in
            let last = min(range.to, log.head(of: range.replica))
            guard last >= range.from, let slot = log.knownSlot(of: range.replica) else { return nil }
            return log.position(slot: slot, sequence: last)
        }
        guard let last = positions.max() else { return }
        history.archive?.requestedThrough = max(archive.requestedThrough, last + 1)
    }

    mutating func sendCopy(
        _ outcome: ArchiveResult.Outcome, to peer: ReplicaID, request: UInt64, _ reaction: inout Reaction
    ) {
        guard case .copied(let entries, let dropped, let events, let hasMore) = outcome else {
            return sendHistory(.busy, request, to: peer, &reaction)
        }
        let awaitsStore = history.archive.map { $0.requestedThrough > $0.storedThrough } ?? false
        guard !awaitsStore || !entries.isEmpty else { return sendHistory(.busy, request, to: peer, &reaction) }
        let kind: HistoryCopying.Kind = hasMore || awaitsStore ? .page : .lastPage
        if peer > cluster.membership.me.replica {
            history.archive?.copying.suppliedAt = kind == .page ? reaction.now : nil
        }
        sendHistory(kind, request, entries, dropped: dropped, events: events, to: peer, &reaction)
    }

    /// Continues after a page was stored. `entries` is nil if that has failed.
    mutating func storedCopy(_ entries: Int?, now: Instant) {
        guard var copying = history.archive?.copying else { return }
        if entries == nil { copying.exhausted = [] }
        copying.failures = entries == nil ? copying.failures + 1 : 0
        copying.copied += entries ?? 0
        (copying.isStoring, copying.due) = (
            false, now.advanced(milliseconds: entries == nil ? ArchiveClient.retryMs : 1)
        )
        history.archive?.copying = copying
    }
}
