import CRDT
import Gossip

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
    enum Kind: UInt8 { case request, page, lastPage, busy }

    /// The current activity. At most one request is open, and at most one page is being stored.
    ///
    ///     idle ── restart ──► waiting ── step ──► requesting ── a page with new entries ──► storing
    ///       ▲                  │  ▲                   │                                        │
    ///       └─ nothing missing ┘  └───────────────────┴─ any other page, timeout; stored ──────┘
    ///
    /// A late page with new entries leads to `storing` from any other phase.
    private enum Phase: Sendable {
        case idle
        case waiting(until: Instant)
        /// The request has the number `lastRequest`, and counts as failed at `deadline`.
        case requesting(ReplicaID, EntrySet, deadline: Instant)
        case storing
    }

    /// The missing entries, as of the last step. The sets are never empty.
    ///
    ///     unknown ── step ──► recent ── the round ends ──► lasting
    ///
    /// A step that finds nothing missing leads to `closed`, and `restart` leads back to `unknown`. `awaitsMember` is
    /// the result of `Kernel.awaitsHistory`.
    private enum Gap: Sendable {
        case unknown
        case recent(EntrySet, awaitsMember: Bool)
        case lasting(EntrySet, awaitsMember: Bool)
        case closed
    }

    /// One pass over the linked peers.
    struct Round: Sendable {
        /// The peers that have nothing more.
        var exhausted: Set<ReplicaID> = []
        var failures = 0
    }

    private static let timeoutsMs: ClosedRange<UInt64> = 10_000...160_000
    private static let pausesMs: ClosedRange<UInt64> = 2_000...600_000
    /// A round ends after this many requests have failed.
    private static let maximumFailures = 10

    private var phase = Phase.idle
    private var gap = Gap.unknown
    private(set) var round = Round()
    private(set) var lastRequest: UInt64 = 0
    /// The pause after the current round.
    private var pauseMs = pausesMs.lowerBound
    /// How long to wait for a response. Each late page doubles it, so that repeated requests do not fill a slow link.
    private var timeoutMs = timeoutsMs.lowerBound
    /// The number of entries that were copied, and that were missing at the last step.
    private(set) var copied = 0, missing = 0
    /// `copied` when the services were last notified.
    private var announced = 0
    /// The missing entries that each peer cannot supply. They are kept across rounds and links, so that a permanent
    /// gap does not make the node unhealthy again.
    var unavailable: [ReplicaID: EntrySet] = [:]
    /// When a peer with a greater id last got a page of this node's history; nil once it has had the last one.
    var suppliedAt: Instant?

    /// When the next step is due; nil while a page is being stored, or nothing is missing.
    var due: Instant? {
        switch phase {
        case .waiting(let due), .requesting(_, _, let due): due
        case .idle, .storing: nil
        }
    }

    /// Whether missing entries may still arrive soon. Replays wait for them instead of reporting a gap.
    var isActive: Bool {
        switch gap {
        case .unknown, .recent: true
        case .lasting, .closed: false
        }
    }

    /// Whether nothing is missing that a member of `Conditions.historySources` could have.
    var isComplete: Bool {
        switch gap {
        case .unknown: false
        case .recent(_, let awaitsMember), .lasting(_, let awaitsMember): !awaitsMember
        case .closed: true
        }
    }

    /// The entries that were missing at the last step; nil if more may be missing since.
    var wanted: EntrySet? {
        switch gap {
        case .unknown: nil
        case .recent(let entries, _), .lasting(let entries, _): entries
        case .closed: EntrySet()
        }
    }

    private var isRequesting: Bool { if case .requesting = phase { true } else { false } }
    private var isStoring: Bool { if case .storing = phase { true } else { false } }

    /// `storeJobs` is the number of the archive's unfinished jobs that store a copied page.
    func checkInvariants(storeJobs: Int) {
        precondition(storeJobs == (isStoring ? 1 : 0), "\(storeJobs) pages are being stored in the phase \(phase)")
        precondition(announced <= copied, "\(announced) entries were announced, but only \(copied) copied")
        switch gap {
        case .recent(let entries, _), .lasting(let entries, _):
            precondition(!entries.isEmpty, "an open gap has no entries")
            precondition(due != nil || isStoring, "\(entries.count) entries are missing, and no step is due")
        case .closed: precondition(!isRequesting, "a request is open although nothing is missing")
        case .unknown: break
        }
    }

    // MARK: - Changes in the cluster

    /// Begins a new round, because more entries may be missing or another peer is reachable.
    mutating func restart() {
        (gap, round, pauseMs) = (.unknown, Round(), Self.pausesMs.lowerBound)
        switch phase {
        case .idle, .waiting: phase = .waiting(until: Instant(microseconds: 0))
        case .requesting, .storing: break
        }
    }

    /// Stops waiting for a response that can no longer arrive.
    mutating func unlinked(_ lost: ReplicaID) {
        suppliedAt = nil
        guard let entries = openRequest(lastRequest, to: lost) else { return }
        phase = .requesting(lost, entries, deadline: Instant(microseconds: 0))
    }

    // MARK: - Steps

    /// Begins a step, and gives up an open request. Another step follows soon, unless this one decides otherwise.
    mutating func beginStep(now: Instant) {
        if isRequesting { round.failures += 1 }
        if let at = suppliedAt, now.milliseconds(since: at) > timeoutMs { suppliedAt = nil }
        phase = .waiting(until: now.advanced(milliseconds: 100))
    }

    /// Ends a step that has found nothing missing.
    mutating func finish() {
        (phase, gap, missing) = (.idle, .closed, 0)
        (timeoutMs, unavailable) = (Self.timeoutsMs.lowerBound, [:])
    }

    mutating func noteMissing(_ entries: EntrySet, awaitsMember: Bool) {
        missing = entries.count
        gap = isActive ? .recent(entries, awaitsMember: awaitsMember) : .lasting(entries, awaitsMember: awaitsMember)
    }

    /// Opens a request for `entries`, and returns the peer to send it to; nil if the round is over.
    mutating func request(_ entries: EntrySet, fromOneOf candidates: [ReplicaID], now: Instant) -> ReplicaID? {
        let peers = candidates.filter { !round.exhausted.contains($0) }.sorted()
        guard !peers.isEmpty, round.failures < Self.maximumFailures else { return nil }
        let peer = peers[round.failures % peers.count]
        lastRequest += 1
        phase = .requesting(peer, entries, deadline: now.advanced(milliseconds: timeoutMs))
        return peer
    }

    /// Ends a round that has left entries missing, and schedules the next one.
    mutating func endRound(retriesSoon: Bool, backsOff: Bool, now: Instant) {
        if case .recent(let entries, let awaitsMember) = gap { gap = .lasting(entries, awaitsMember: awaitsMember) }
        round = Round()
        if retriesSoon { pauseMs = Self.pausesMs.lowerBound }
        phase = .waiting(until: now.advanced(milliseconds: pauseMs))
        if backsOff { pauseMs = min(2 * pauseMs, Self.pausesMs.upperBound) }
    }

    /// Returns true once for each round that has ended with newly copied entries.
    mutating func takeAnnouncement() -> Bool {
        guard !isActive, !isRequesting, announced < copied else { return false }
        announced = copied
        return true
    }

    // MARK: - Responses

    /// The entries of a request; nil unless it is the open one.
    private func openRequest(_ request: UInt64, to peer: ReplicaID) -> EntrySet? {
        guard case .requesting(let asked, let entries, _) = phase, asked == peer, request == lastRequest else {
            return nil
        }
        return entries
    }

    mutating func receiveBusy(from peer: ReplicaID, request: UInt64, now: Instant) {
        guard let entries = openRequest(request, to: peer) else { return }
        phase = .requesting(peer, entries, deadline: now.advanced(milliseconds: ArchiveClient.retryMs))
    }

    /// Handles a page with the missing entries `new`. If it returns true, the caller stores them and calls `stored`.
    mutating func receivePage(
        _ new: EntrySet, isLast: Bool, from peer: ReplicaID, request: UInt64, now: Instant
    ) -> Bool {
        if !new.isEmpty { unavailable[peer] = EntrySet() }
        if let requested = openRequest(request, to: peer) {
            if isLast { unavailable[peer] = requested.subtracting(new) }
            if isLast || new.isEmpty { round.exhausted.insert(peer) }
        } else {
            // On a slow link, every page may be late, so it is used. But it does not show that the peer has nothing
            // more, because it responds to an older set of missing entries.
            timeoutMs = min(2 * timeoutMs, Self.timeoutsMs.upperBound)
            guard !new.isEmpty, !isStoring else { return false }
        }
        phase = new.isEmpty ? .waiting(until: now) : .storing
        return isStoring
    }

    /// Continues after a page was stored. `entries` is nil if that has failed.
    mutating func stored(_ entries: Int?, now: Instant) {
        if let entries {
            copied += entries
            round.failures = 0
        } else {
            round = Round(failures: round.failures + 1)
        }
        phase = .waiting(until: now.advanced(milliseconds: entries == nil ? ArchiveClient.retryMs : 1))
    }
}
