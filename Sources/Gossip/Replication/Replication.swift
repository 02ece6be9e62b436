import CRDT

/// Replicates the logs over the links, and tracks each peer's progress.
///
/// - **Push.** Each local entry is sent to every linked peer immediately.
/// - **Repair.** Two nodes compare version vectors when a link opens, when one reports entries that the other lacks,
///   and when probes carry different digests. A node requests missing entries from one peer at a time, and receives
///   them in the order in which that peer applied them.
/// - **Causal delivery.** An entry is applied only after everything that its writer had seen. Until then it waits in
///   the reorder buffer.
/// - **Snapshot.** A peer that needs entries which retention has dropped receives a frozen copy of the state with its
///   causal context, and joins that with its own state.
/// - **Stability.** Data that every known member has read can be garbage-collected.
///
/// After each call, the caller reads the new entries from `log`, starting at the previous `log.end`. See
/// docs/internals/replication.md for diagrams and docs/reference/limits.md for the limits.
package struct Replication: Sendable {
    /// An action for the caller. Ranges point into the output buffer.
    package enum Effect: Sendable {
        /// Write one frame to a link.
        case write(LinkID, Range<Int>)
        /// Close a link that broke the protocol.
        case hangUp(LinkID)
        /// A peer needs a snapshot. Freeze a copy of the state, and send one chunk for each `chunkDue`.
        case snapshotBegins(LinkID)
        /// The link can take another chunk.
        case chunkDue(LinkID)
        /// The snapshot on this link has completed or was aborted.
        case snapshotEnded(LinkID)
        /// A peer's snapshot is complete. Entries from peers are buffered until the caller has merged it and calls
        /// `endMerge`.
        indirect case snapshotArrived(LinkID, Heads)
        /// A repair over this link timed out. Another peer may be tried.
        case gaveUp(LinkID)
        /// This peer has the same logs as this node, so its state should be equal too. Compare the states to verify
        /// that.
        case compare(LinkID)
        /// Write an entry which declares that this log has ended at this sequence number (`Retirement`).
        case retire(ReplicaID, last: UInt64)
        /// Two processes have written different entries to this log under the same sequence numbers. If it is this
        /// node's own log, the node must begin another one.
        case forked(ReplicaID)
        /// A diagnostic message for operators.
        case log(Severity, String)
    }

    /// Cumulative counters, for metrics.
    package struct Counters: Sendable {
        /// Entries of peers applied.
        package var applied = 0
        /// Entries received more than once.
        package var duplicates = 0
        /// Entries that arrived before their dependencies.
        package var waited = 0
        /// Requests for missing entries that this node has sent.
        package var repairs = 0
        /// Frames refused.
        package var badFrames = 0
        /// Snapshots sent, complete or not.
        package var snapshots = 0
        /// Snapshots received to their end.
        package var adoptions = 0
        /// Logs in which two processes were found to have written different entries under the same sequence numbers.
        package var forks = 0
        /// Entries that this node has permanently lost.
        package var lost = 0
        /// Logs that were declared ended (`Retirement`).
        package var retirements = 0
        /// Malformed bodies of retirement and writer entries.
        package var malformed = 0
        /// Frames of entries that were ignored because the disk was not accepting writes.
        package var unread = 0
    }

    /// A peer with an open link. Apart from `phase`, its flags and optionals are independent: each records a pending
    /// task or a timer, and any of them can be set in any phase.
    struct Link: Sendable {
        let id: LinkID
        let peer: ReplicaID
        /// The peer's version vector, according to its reports and probes.
        var vector: VersionVector
        /// The entries that the peer has confirmed over this link.
        var confirmed: Confirmed
        /// The sequence number up to which this node's own log has been pushed to the peer, or was skipped and left to
        /// anti-entropy.
        var pushed: UInt64
        /// The vector that this node last reported to the peer.
        var reported: VersionVector
        /// The skipped entries that this node last reported to the peer; nil if its hello has announced a report.
        var reportedSkipped: EntrySet?
        /// An upper bound for the bytes that the transport has not sent yet.
        var unsentBytes = 0
        var phase = LinkPhase.streaming
        /// The entries that the peer has reported and this node lacks, and when that was first noticed.
        var ahead: (vector: VersionVector, since: Instant)?
        /// The time since which the peer's probes have carried a digest that differs from this node's.
        var differsSince: Instant?
        /// The digest of the logs at the time when this node last compared its state with the peer's.
        var compared: UInt64 = 0
        /// Entries that the peer wants acknowledged as soon as this node has applied them.
        var toConfirm = VersionVector()
        /// Entries that this node has asked the peer to acknowledge in that way.
        var requested = VersionVector()
        /// When this node sent its outstanding request for the peer's current version vector. `completedPoll` is when
        /// it sent the last such request that got a response.
        var openPoll: Instant?
        var completedPoll: Instant?
        /// Whether the states must be compared again, because this node has merged a snapshot since the last
        /// comparison.
        var mustCompare = false
        /// When to request the peer's snapshot; nil if entries are sufficient.
        var stateDue: Instant?
        var didRequestStateForHoles = false
        let hello: Hello

        init(id: LinkID, peer: ReplicaID, hello: Hello, sent: Hello) {
            self.id = id
            self.peer = peer
            self.hello = hello
            vector = hello.vector
            pushed = sent.head
            reported = sent.vector
            confirmed = Confirmed(vector: hello.vector, skipped: hello.hasSkipped ? nil : SkippedEntries())
            reportedSkipped = sent.hasSkipped ? nil : EntrySet()
        }

        /// Whether nothing is pending for this link. Checked for every link at every input, so it must not copy large
        /// fields.
        var isQuiet: Bool {
            guard case .none = ahead, !phase.needsSnapshot else { return false }
            return stateDue == nil
        }
        var hasConfirmRequest: Bool { !toConfirm.entries.isEmpty }

        /// Whether entries of this node's log, which ends at `head`, can be pushed now.
        @inline(__always) func takesPush(through head: UInt64) -> Bool {
            pushed < head && unsentBytes < Replication.unsentLimitBytes && !phase.isRepairing
        }
    }

    /// Entries are sent while the transport holds fewer unsent bytes than this.
    static let unsentLimitBytes = 4 << 20
    /// The target size of a frame of entries. Small frames let other traffic through during a repair.
    static let repairFrameBytes = 128 << 10
    /// A transfer of missing entries is aborted, and another peer is tried, after no progress for this multiple of
    /// `Profile.repairDelayMs`.
    static let repairTimeoutDelays: UInt64 = 5
    /// A snapshot transfer is aborted after no progress for this multiple of `Profile.repairDelayMs`. It is longer than
    /// the timeout for entries, because aborting discards everything received so far.
    static let snapshotTimeoutDelays: UInt64 = 30
    /// A node that starts without some entries of its state sends no snapshot for this multiple of
    /// `Profile.repairDelayMs`, unless it has recovered them. It cannot wait longer, because a peer that needs the
    /// snapshot may be refusing requests.
    static let historyDelays: UInt64 = 10

    /// This node's member id. Its log has the same id until the first restart.
    var node: ReplicaID
    package internal(set) var log: ReplicatedLog
    package internal(set) var counters = Counters()
    let profile: Profile
    let settings: Settings
    var links: [Link] = []
    var reorderBuffer: ReorderBuffer
    var stability: Stability
    /// False while the disk is not accepting writes. Entries from peers are then ignored, and repaired later.
    package var isReading = true
    /// Whether the caller is merging a snapshot. Incoming entries are buffered meanwhile, and no new snapshot is sent.
    package internal(set) var isMerging = false
    /// For each log whose buffered entries depend on entries that no peer has, the time when that was first noticed.
    var orphanedSince: [Int: Instant] = [:]
    /// Buffered entries whose dependencies no peer seems to have are dropped after this multiple of
    /// `Profile.repairDelayMs`. The wait is needed because a peer may have them in an ended log, which version vectors
    /// omit.
    static let orphanDelays: UInt64 = 10
    var incoming = IncomingRepair.idle
    /// The end of the `historyDelays` after the start.
    let historyExpectedUntil: Instant
    private var nextReport: Instant
    private var nextMaintenance: Instant
    var isReportDue = false
    /// Whether any peer has an outstanding confirmation request.
    var hasConfirmRequests = false
    var awaited = Awaited()
    /// The last confirmation from each disconnected peer with a disk.
    var lastReported: [ReplicaID: Confirmed] = [:]
    /// The version vector that each disconnected peer last reported, with or without a disk.
    var lastSeen: [ReplicaID: VersionVector] = [:]
    /// `Hello.evicted` of each peer with a disk, if this node lacked some of those entries. It outlasts the link.
    var evictedAtPeers: [ReplicaID: VersionVector] = [:]
    /// Increases when a peer reports newly applied entries, and when a link opens or closes.
    package internal(set) var reportCount: UInt64 = 0
    /// The nesting depth of open atomic requests (`beginRequest`).
    var openRequests = 0
    /// Whether the current request has written an entry. If so, its later entries are marked `joinsPrevious`.
    var hasWrittenInRequest = false
    /// The current batch of requests, if any. New entries are sent only when it ends.
    var burst: Burst?
    /// A scratch buffer for the request that is being received. Empty between calls.
    var received: [ReceivedEntry] = []
    /// A scratch buffer for the vector of a `have` or `confirm` frame that is being sent.
    var listed = VersionVector()
    /// The first peer linked since the start, and its version vector at that time.
    private var firstPeer: (id: ReplicaID, vector: VersionVector)?
    /// For each log that may soon be declared ended, the time when its writer was first found to be gone.
    var goneSince: [ReplicaID: Instant] = [:]

    package struct Settings: Sendable {
        package var retention: ReplicatedLog.Retention
        /// How far a peer's timestamp may be ahead, in milliseconds. Beyond that, this node adds an offset to the clock
        /// that timestamps its own writes (see `Leads`).
        package var maxSkewMs: UInt64
        /// The time for which late operations on signals are accepted, in milliseconds.
        package var operationsMs: UInt64
        /// The time for which tombstones are kept, in milliseconds.
        package var tombstonesMs: UInt64
        /// Above this number, tombstones are collected after `operationsMs` instead of `tombstonesMs`.
        package var maximumTombstones = 10_000
        /// The limit of the reorder buffer, in bytes.
        package var waitingBytes = 32 << 20
        /// The highest rate of a snapshot, in bytes per millisecond, so that it does not slow down other traffic.
        package var snapshotBytesPerMs = 32 << 10

        package init(
            retention: ReplicatedLog.Retention = .init(), maxSkewMs: UInt64 = 2_000, operationsMs: UInt64 = 600_000,
            tombstonesMs: UInt64 = 24 * 3_600_000
        ) {
            self.retention = retention
            self.maxSkewMs = maxSkewMs
            self.operationsMs = operationsMs
            self.tombstonesMs = tombstonesMs
        }
    }

    package init(log: ReplicatedLog, settings: Settings, profile: Profile, now: Instant) {
        (self.log, node) = (log, log.me)
        self.log.stableTime = 0
        reorderBuffer = ReorderBuffer(limitBytes: settings.waitingBytes)
        stability = Stability(operationsMs: settings.operationsMs, tombstonesMs: settings.tombstonesMs)
        self.profile = profile
        self.settings = settings
        historyExpectedUntil = now.advanced(milliseconds: profile.repairDelayMs * Self.historyDelays)
        nextReport = now.advanced(milliseconds: profile.probeIntervalMs)
        nextMaintenance = now.advanced(milliseconds: profile.probeIntervalMs)
    }

    /// Bytes in the reorder buffer.
    package var waitingBytes: Int { reorderBuffer.heldBytes }
    /// Entries dropped because the reorder buffer was full.
    package var waitingDropped: Int { reorderBuffer.dropped }
    /// Whether a linked peer has reported entries that this node has not applied.
    package var isBehindPeer: Bool { links.contains { !log.hasRead($0.vector) } }

    /// The peers with a disk whose last handshake showed that they have evicted entries which this node still lacks.
    package var peersWithMissedHistory: Set<ReplicaID> { Set(evictedAtPeers.filter { !log.hasRead($0.value) }.keys) }

    /// Whether this node has applied all entries that its peers had when their links opened; nil if it has no link.
    package var hasReadHandshakes: Bool? {
        links.isEmpty ? nil : links.indices.allSatisfy { log.hasRead(links[$0].hello.vector) }
    }

    /// Whether this node is still catching up with the entries that its first peer had when they met.
    package var isJoining: Bool { firstPeer.map { !log.hasRead($0.vector) } ?? false }

    /// Whether this node is receiving a repair or a snapshot.
    package var isRepairing: Bool { incoming.link != nil }
    /// The number of retired logs.
    package var retiredCount: Int { log.retirements.logCount }
    /// A linked peer's version vector, according to its reports; nil without a link.
    package func vector(of peer: ReplicaID) -> VersionVector? { links.first { $0.peer == peer }?.vector }

    /// Whether a linked peer is receiving a snapshot from this node, or waits for one.
    package func needsSnapshot(_ peer: ReplicaID) -> Bool {
        links.contains { $0.peer == peer && $0.phase.needsSnapshot }
    }

    /// The logs that these members may have written: each member's first log, its logs in the version vector, and the
    /// log that it named in its handshake.
    package func logs(of members: [Member]) -> [ReplicaID] {
        let nodes = Set(members.map(\.replica))
        return members.map(\.replica) + log.vector.entries.map(\.replica).filter { nodes.contains(log.node(of: $0)) }
            + links.compactMap { nodes.contains($0.peer) ? $0.hello.ownLog : nil }
    }

    /// When `tick` is due; nil if nothing is pending.
    @inline(__always) package var wake: Instant? {
        var due: Instant? = isReportDue && !links.isEmpty ? nextReport : nil
        func consider(_ moment: Instant) { due = min(due ?? moment, moment) }
        if log.end > 0 { consider(nextMaintenance) }
        if let progress = incoming.progress { consider(progress.advanced(milliseconds: repairTimeoutMs)) }
        for i in links.indices where !links[i].isQuiet {
            if canRequestRepair, let since = links[i].ahead?.since {
                consider(since.advanced(milliseconds: profile.repairDelayMs))
            }
            if canRequestRepair, let due = links[i].stateDue { consider(due) }
            if case .snapshotting(_, let next) = links[i].phase,
                links[i].unsentBytes < OutgoingSnapshot.unsentLimitBytes
            {
                consider(next)
            }
        }
        return due
    }

    // MARK: - Links

    /// Starts replication on a link after its handshake. `sent` is the hello that this node sent.
    package mutating func linkUp(
        _ id: LinkID, hello: Hello, sent: Hello, clockMs: UInt64, now: Instant, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        links.append(Link(id: id, peer: hello.member.replica, hello: hello, sent: sent))
        links.sort { $0.id < $1.id }
        stability.meet(hello.member.replica)
        guard let i = index(of: id) else { return }
        // If this node has switched to a new log since it sent its handshake, push the new log from its start.
        if sent.ownLog != log.me { links[i].pushed = 0 }
        // Remember the first peer's version vector, which `isJoining` waits for. If that peer had no entries, it may be
        // a new node too, so a later peer replaces it.
        if firstPeer == nil || firstPeer?.vector.entries.isEmpty == true && log.end == 0 {
            firstPeer = (links[i].peer, hello.vector)
        }
        lastReported[links[i].peer] = nil
        let hasMissed = hello.member.isDurable && !log.hasRead(hello.evicted)
        evictedAtPeers[hello.member.replica] = hasMissed ? hello.evicted : nil
        reportCount &+= 1
        checkHashes(hello.vector, hello.hashes, of: i, now: now, into: &effects)
        stability.claim(links[i].peer, hello.vector, time: clampedFloor(hello.lastTime, clockMs: clockMs), log: log)
        reportSkipped(i, into: &effects, &out)
        push(into: &effects, &out)
        sendConfirmRequests(into: &effects, &out)
        if canRequestRepair, lacks(hello.vector) { want(i, now: now, into: &effects, &out) }
        noteAhead(i, now: now)
    }

    /// Whether this node can request missing entries from a peer now.
    var canRequestRepair: Bool { !isRepairing && isReading && !isMerging }

    /// Whether all linked peers have applied all entries of this node.
    package var isReadByAll: Bool {
        let own = VersionVector(
            log.vector.entries.reduce(into: [:]) {
                if log.node(of: $1.replica) == node { $0[$1.replica] = $1.sequence }
            })
        return links.allSatisfy { log.covers($0.vector, own) }
    }

    /// Sends this node's full version vector to every linked peer, which responds with its own.
    package mutating func exchangeReports(clock: StampFloor, into effects: inout [Effect], _ out: inout [UInt8]) {
        for i in links.indices { sendReport(i, whole: true, clock, into: &effects, &out) }
    }

    /// Handles a closed link, and aborts any repair or snapshot on it.
    package mutating func linkDown(_ id: LinkID, into effects: inout [Effect]) {
        if let i = index(of: id) {
            if links[i].phase.needsSnapshot { endSnapshot(i, into: &effects) }
            keepLastReport(i)
        }
        links.removeAll { $0.id == id }
        if incoming.link == id { incoming = .idle }
    }

    /// Resumes sending on a link after the transport has written all pending bytes.
    package mutating func linkDrained(
        _ id: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let i = index(of: id) else { return }
        links[i].unsentBytes = 0
        advanceSnapshot(i, now: now, into: &effects)
        if links[i].phase.isRepairing {
            continueRepair(i, now: now, into: &effects, &out)
        } else {
            push(into: &effects, &out)
        }
    }

    /// Handles the log digest and wall clock from a peer's probe. An equal digest shows that the peer has the same
    /// version vector as this node. Digests that keep differing trigger an exchange of version vectors.
    package mutating func receiveDigest(
        digest: UInt64, clockMs theirs: UInt64, of peer: ReplicaID, clock: StampFloor, now: Instant,
        into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let i = links.indices.first(where: { links[$0].peer == peer }) else { return }
        guard digest != log.digest else {
            links[i].differsSince = nil
            let time = StampFloor(last: 0, clockMs: theirs, maxSkewMs: settings.maxSkewMs).time
            stability.claim(peer, log.vector, time: clampedFloor(time, clockMs: clock.clockMs), log: log)
            links[i].vector.merge(log.vector)
            reportCount &+= 1
            if links[i].compared != digest && node < peer || links[i].mustCompare {
                (links[i].compared, links[i].mustCompare) = (digest, false)
                effects.append(.compare(links[i].id))
            }
            return
        }
        let since = links[i].differsSince ?? now
        links[i].differsSince = since
        guard now.milliseconds(since: since) >= profile.repairDelayMs else { return }
        links[i].differsSince = nil
        // The peer compares this report with its own logs, requests any missing entries, and reports back.
        sendReport(i, whole: true, clock, into: &effects, &out)
    }

    /// Handles a replication frame. A malformed one closes the link.
    package mutating func receive(
        _ type: Frame.FrameType, _ cursor: ByteCursor, _ bytes: RawSpan, on id: LinkID, clock: StampFloor, now: Instant,
        into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let i = index(of: id) else { return }
        let clockMs = clock.clockMs
        do throws(DecodeError) {
            var cursor = cursor
            switch type {
            case .entries where !isReading: counters.unread += 1
            case .entries: try receiveEntries(&cursor, bytes, on: i, now: now, into: &effects)
            case .have:
                let flags = ReportFlags(rawValue: try cursor.u8(bytes))
                let time = try cursor.u64(bytes)
                let news = try VersionVector(&cursor, bytes)
                if flags.contains(.whole) {
                    var hashes: [UInt64] = []
                    for _ in news.entries { hashes.append(try cursor.u64(bytes)) }
                    checkHashes(news, hashes, of: i, now: now, into: &effects)
                    checkHoles(news, of: i, now: now)
                }
                links[i].vector.merge(news)
                links[i].confirmed.vector.merge(news)
                reportCount &+= 1
                stability.claim(links[i].peer, links[i].vector, time: clampedFloor(time, clockMs: clockMs), log: log)
                if flags.contains(.answer), let sent = links[i].openPoll.take() { links[i].completedPoll = sent }
                if flags.contains(.poll) { sendReport(i, whole: false, flags: .answer, clock, into: &effects, &out) }
                if flags.contains(.whole) { sendReport(i, whole: false, clock, into: &effects, &out) }
            case .want:
                let wantsState = try cursor.u8(bytes) & 1 == 1
                let theirs = try VersionVector(&cursor, bytes)
                let waiting = try VersionVector(&cursor, bytes)
                startRepair(i, from: theirs, waiting: waiting, wantsState: wantsState, now: now, into: &effects, &out)
            case .done:
                links[i].vector.merge(try VersionVector(&cursor, bytes))
                reportCount &+= 1
                if case .entries(id, _) = incoming { incoming = .idle }
            case .confirm: try receiveConfirm(&cursor, bytes, of: i)
            case .skipped:
                links[i].confirmed.skipped = try SkippedEntries(&cursor, bytes)
                reportCount &+= 1
            case .heads:
                let heads = try Heads(&cursor, bytes)
                guard case .snapshot(id, _) = incoming else { return }
                counters.adoptions += 1
                (incoming, isMerging, links[i].stateDue) = (.idle, true, nil)
                effects.append(.snapshotArrived(id, heads))
            default: return
            }
        } catch {
            refuse(id, error, into: &effects)
            return
        }
        drainReorderBuffer()
        sendRequestedReports(clock, into: &effects, &out)
        // Check whether the peer has entries that this node lacks. That is unnecessary if the frame carried entries
        // that could all be applied at once.
        guard let i = index(of: id), type != .entries || !reorderBuffer.isEmpty || links[i].ahead != nil else { return }
        noteAhead(i, now: now)
    }

    private var repairTimeoutMs: UInt64 {
        profile.repairDelayMs * (incoming.isSnapshot ? Self.snapshotTimeoutDelays : Self.repairTimeoutDelays)
    }

    /// Notes progress of a repair: entries or a part of a snapshot have arrived over this link.
    mutating func noteProgress(_ id: LinkID, now: Instant) {
        guard incoming.link == id else { return }
        incoming = incoming.isSnapshot ? .snapshot(id, progress: now) : .entries(id, progress: now)
    }

    /// The other members, grouped for deciding which data can be garbage-collected and which logs have ended.
    package struct Others: Sendable {
        /// Members whose entries may still arrive, directly or through another peer. Members that left stay in it for a
        /// while.
        package var known: [ReplicaID]
        /// Members that may still write, now or after a restart.
        package var writing: [ReplicaID]
        /// Members that are alive or suspect.
        package let present: [ReplicaID]
        /// Whether the roster has members that are not in `known`, or this node has yet to learn the roster.
        package var hasAbsent = false

        package init(known: [ReplicaID], writing: [ReplicaID], present: [ReplicaID]) {
            self.known = known
            self.writing = writing
            self.present = present
        }
    }

    /// Whether the next `tick` will run maintenance (garbage collection, and detecting logs that have ended), for which
    /// it needs `Others`.
    package func isMaintenanceDue(_ now: Instant) -> Bool { log.end > 0 && now >= nextMaintenance }

    /// Runs the timers that are due. Pass `others` only if `isMaintenanceDue`, because building it scans all members.
    package mutating func tick(
        clock: StampFloor, _ others: Others?, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        if let link = incoming.link, let progress = incoming.progress,
            now.milliseconds(since: progress) >= repairTimeoutMs
        {
            incoming = .idle
            effects.append(.gaveUp(link))
        }
        startWaitingSnapshots(now: now, into: &effects)
        // Fetch missing entries from the peer that has been ahead of this node for longest. If it cannot supply them,
        // another peer gets the next turn.
        var longest: (link: Int, since: Instant)?
        for i in links.indices where !links[i].isQuiet {
            advanceSnapshot(i, now: now, into: &effects)
            if canRequestRepair, let due = links[i].stateDue, due <= now { want(i, now: now, into: &effects, &out) }
            guard let ahead = links[i].ahead else { continue }
            if !lacks(ahead.vector) {
                links[i].ahead = nil
                noteAhead(i, now: now)
            } else if longest.map({ ahead.since < $0.since }) ?? true {
                longest = (i, ahead.since)
            }
        }
        if let longest, canRequestRepair, now.milliseconds(since: longest.since) >= profile.repairDelayMs {
            want(longest.link, now: now, into: &effects, &out)
        }
        if isReportDue, now >= nextReport {
            isReportDue = false
            nextReport = now.advanced(milliseconds: profile.probeIntervalMs)
            for i in links.indices { sendReport(i, whole: false, evenIfSame: reportsTime, clock, into: &effects, &out) }
        }
        if let others, isMaintenanceDue(now) {
            nextMaintenance = now.advanced(milliseconds: profile.probeIntervalMs)
            stability.note(hasAbsent: others.hasAbsent)
            if reportsTime { isReportDue = true }
            stability.advance(known: others.known, ownFloor: clock.time, clockMs: clock.clockMs, log: log)
            log.stableTime = max(log.stableTime, stability.stableTime ?? 0)
            log.scheduleRetention(clockMs: clock.clockMs)
            advanceRetirements(others)
            if let peer = firstPeer?.id, !others.known.contains(peer) { firstPeer?.vector = VersionVector() }
            forgetLastReports(but: others.known)
            forgetOrphans(known: others.known, now: now)
            if !isMerging { retireGone(others, now: now, into: &effects) }
        }
    }

    private mutating func refuse(_ id: LinkID, _ error: DecodeError, into effects: inout [Effect]) {
        counters.badFrames += 1
        effects.append(.log(.warning, "link \(id.rawValue): bad frame, \(error); closing the link"))
        effects.append(.hangUp(id))
    }

    // MARK: - Reporting

    /// The first byte of a `have` frame.
    struct ReportFlags: OptionSet {
        let rawValue: UInt8

        /// The report has the whole vector, with running hashes.
        static let whole = ReportFlags(rawValue: 1)
        /// The receiver must reply with a report that has the flag `answer`, even if nothing has changed.
        static let poll = ReportFlags(rawValue: 2)
        static let answer = ReportFlags(rawValue: 4)
    }

    /// Returns whether every linked peer has reported its vector at or after `since`, and polls those that have not.
    /// Each link has at most one outstanding poll.
    ///
    /// Only the response to a poll is known to be recent. An ordinary report may have been queued behind other frames,
    /// or its sender may have restarted since.
    mutating func poll(
        since: Instant, clock: StampFloor, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) -> Bool {
        var isCurrent = true
        for i in links.indices where links[i].completedPoll.map({ $0 < since }) ?? true {
            isCurrent = false
            guard links[i].openPoll == nil else { continue }
            links[i].openPoll = now
            sendReport(i, whole: false, flags: .poll, clock, into: &effects, &out)
        }
        return isCurrent
    }

    /// Whether to send reports to peers even when nothing has changed. Peers normally infer a lower bound for this
    /// node's future timestamps from the wall clock in its probes. If its timestamps run ahead of its wall clock, that
    /// bound is too low, and only reports carry the right one.
    private var reportsTime: Bool { log.leadMs > 0 }

    /// Sends this node's version vector to a peer: the changes since the last report, or with `whole` everything.
    /// The peer responds to a full report with its own, and compares the running hashes.
    mutating func sendReport(
        _ i: Int, whole: Bool, evenIfSame: Bool = false, flags: ReportFlags = [], _ clock: StampFloor,
        into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        reportSkipped(i, into: &effects, &out)
        listed.removeAll()
        for entry in log.vector.entries where whole || links[i].reported[entry.replica] < entry.sequence {
            listed.advance(entry.replica, to: entry.sequence)
        }
        guard whole || !listed.entries.isEmpty || evenIfSame || !flags.isEmpty else { return }
        links[i].reported.replace(with: log.vector)
        let start = Frame.begin(.have, into: &out)
        out.append(flags.union(whole ? .whole : []).rawValue)
        out.append(littleEndian: clock.time)
        listed.encode(into: &out)
        if whole { log.encodeHashes(of: listed, into: &out) }
        finish(start, i, into: &effects, &out)
    }

    mutating func finish(_ start: Int, _ i: Int, into effects: inout [Effect], _ out: inout [UInt8]) {
        send(Frame.end(start, into: &out), to: i, into: &effects)
    }

    mutating func send(_ frame: Range<Int>, to i: Int, into effects: inout [Effect]) {
        links[i].unsentBytes += frame.count
        effects.append(.write(links[i].id, frame))
    }

    func index(of id: LinkID) -> Int? { links.indices.first { links[$0].id == id } }
}
