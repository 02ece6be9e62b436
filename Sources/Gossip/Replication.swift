import CRDT

/// Moves the logs over the links, and knows what each peer has read.
///
/// - **Push.** Each entry of this node is sent to every linked peer at once. In a large cluster, neighbours pass it on
///   (`relay`).
/// - **Repair.** Two nodes compare their vectors when a link opens, when one reports more than the other has, and when
///   probes carry different digests. A node asks one peer at a time for what it lacks, and gets it in that peer's order
///   of application.
/// - **Causal delivery.** A node applies an entry after everything that the writer had read. Until then the entry waits
///   in the reorder buffer.
/// - **Snapshot.** If a peer lacks entries that were dropped here, it gets the state, and then a repair.
/// - **Stability.** Data that every known member has read may be collected. A node that comes back without having read
///   it must rejoin.
///
/// After each call, the caller reads new entries from `log`, from the previous `log.end` on. docs/internals/replication.md has
/// diagrams, and docs/reference/limits.md has all bounds.
public struct Replication: Sendable {
    /// Something the caller has to do. Ranges point into the byte buffer passed along, unless they are said to point
    /// into the input's bytes.
    public enum Effect: Sendable {
        /// Write one frame to a link.
        case write(LinkID, Range<Int>)
        /// Close a link that broke the protocol.
        case hangUp(LinkID)
        /// A peer lacks entries that the logs have dropped. Send it the whole state, one chunk for each `chunkDue`.
        case snapshotBegins(LinkID)
        /// The link can take another chunk.
        case chunkDue(LinkID)
        /// The snapshot for this link has ended or was given up.
        case snapshotEnded(LinkID)
        /// The heads that end a snapshot have arrived. The state includes all entries up to this vector. The range
        /// points into the input's bytes.
        case adopted(VersionVector, Range<Int>)
        /// A repair has ended: this node has read all that the peer had.
        case caughtUp
        /// A repair over this link made no progress for too long. Another peer may be asked.
        case gaveUp(LinkID)
        /// This peer's logs equal the logs here, so its state should, too. Compare them.
        case compare(LinkID)
        /// Write a survey that says this, for these members.
        case survey(Survey.Result, [ReplicaID])
        /// Write an entry that says that this log has ended at this number.
        case retire(ReplicaID, last: UInt64)
        /// This node must not go on under its id.
        case reset(Reset)
        /// One line for the log.
        case log(Severity, String)
    }

    /// Counts since the start, for metrics.
    public struct Counters: Sendable {
        /// Entries of peers applied.
        public var applied = 0
        /// Entries that arrived again.
        public var duplicates = 0
        /// Entries that had to wait for others, or for the clock.
        public var waited = 0
        /// Checks that found an entry stamped too far ahead. A waiting entry is checked several times.
        public var heldBack = 0
        /// Repairs requested.
        public var repairs = 0
        /// Frames refused.
        public var badFrames = 0
        /// Snapshots sent, complete or not.
        public var snapshots = 0
        /// Snapshots received to their end.
        public var adoptions = 0
        /// Forked logs found.
        public var forks = 0
        /// Logs retired.
        public var retirements = 0
        /// Malformed retirements.
        public var malformed = 0
        /// Frames of entries ignored because the disk took none.
        public var unread = 0
        /// Times that a neighbour was told to send no more of a log.
        public var pruned = 0
    }

    /// A peer with an open link.
    struct Link: Sendable {
        let id: LinkID
        let peer: ReplicaID
        /// How far the peer has read, by its reports.
        var vector: VersionVector
        /// The last own entry that was sent, or that a repair will send.
        var pushed: UInt64
        /// Whether new entries of all logs go over this link (`relay`), up to which position they have, and the logs of which
        /// none do.
        var isNeighbour = false
        var relayed = 0
        var lazy = SlotSet()
        /// The vector that this node last reported to the peer.
        var reported: VersionVector
        /// The vector of what was collected here, as last reported to the peer.
        var reportedCollected: VersionVector
        /// What the peer has collected, by its reports.
        var theirCollected: VersionVector
        /// Bytes that the transport has not sent yet.
        var unsentBytes = 0
        /// The next number to send of the log in each slot; nil if the peer gets no repair.
        var repair: [UInt64]?
        /// The snapshot that the peer gets or waits for.
        var snapshot: OutgoingSnapshot?
        /// What the peer had read and this node had not, and since when.
        var ahead: (vector: VersionVector, since: Instant)?
        /// Since when the peer's probes carry another digest.
        var differsSince: Instant?
        /// The digest for which the two states were last compared.
        var compared: UInt64 = 0
        /// Entries for which the peer wants a report at once.
        var asked = VersionVector()
        /// The hello of the peer and that of this node.
        let hello: Hello
        let sent: Hello
        /// Whether this node has missed something that the peer has collected.
        var isBelowFloor = false
        /// Whether this node has sent its status.
        var hasSentSyncStatus = false
        /// The status of the peer; nil until it arrives.
        var syncStatus: SyncStatus?
        /// Whether both statuses allow the two nodes to exchange entries.
        var isAgreed = false
        /// Whether a repair by the peer has ended.
        var hasSentAll = false
        /// Whether the peer must rejoin before entries are exchanged.
        var mustRejoin = false

        init(id: LinkID, peer: ReplicaID, hello: Hello, sent: Hello, relayed: Int) {
            self.id = id
            self.relayed = relayed
            self.peer = peer
            self.hello = hello
            self.sent = sent
            vector = hello.vector
            pushed = sent.head
            reported = sent.vector
            reportedCollected = sent.collected
            theirCollected = hello.collected
        }

        /// Whether entries are exchanged over this link.
        var isOpen: Bool { isAgreed && !mustRejoin }

        /// Whether nothing is pending for this link. Checked for every link at every input, so it must not copy large
        /// fields.
        var isQuiet: Bool {
            guard case .none = ahead, case .none = snapshot else { return false }
            return true
        }
        /// Whether the peer wants reports at once.
        var isAsked: Bool { !asked.entries.isEmpty }
        /// Whether the peer gets a snapshot, and whether it waits for one.
        var isSendingSnapshot: Bool { snapshot?.nextChunk != nil }
        var isSnapshotWaiting: Bool {
            guard case .some(let waiting) = snapshot else { return false }
            return waiting.nextChunk == nil
        }
    }

    /// Entries are sent while the transport holds fewer unsent bytes than this.
    static let unsentLimitBytes = 4 << 20
    /// The size of a frame of entries, about. Small frames let new entries through during a repair.
    static let repairFrameBytes = 128 << 10
    /// Chores are done once in a probe interval, and one interval later for each so many members.
    private static let membersPerPause = 256
    /// A repair is given up after so many repair delays without progress, and another peer is asked.
    static let repairPatience: UInt64 = 5
    /// The same for the peer that an empty node joins. It may serve other new nodes, and the link may be slow.
    static let joiningPatience: UInt64 = 30

    /// The logs of all nodes.
    public internal(set) var log: ReplicatedLog
    /// Counts since the start.
    public internal(set) var counters = Counters()
    let profile: Profile
    let settings: Settings
    var links: [Link] = []
    var reorderBuffer: ReorderBuffer
    var stability: Stability
    /// What was collected on this side. A node that has not read all of it must rejoin.
    public internal(set) var collected = VersionVector() { didSet { collectedChanges &+= 1 } }
    /// Rises when `collected` may have changed, so that the caller knows when to store it.
    public private(set) var collectedChanges = 0
    /// Whether this node has lost entries, and serves nobody until it has read them from a peer.
    public var waitsForLost = false
    /// Whether entries of peers are read. Not while the disk takes none; they are requested again later.
    public var isReading = true
    /// Whether the state holds everything that the logs say. Not while a snapshot arrives.
    public var holdsWholeState = true
    /// What the sender of the last snapshot had read when it had sent the whole state; nil once this node has read it,
    /// too.
    var snapshotEnd: VersionVector?
    /// Whether the state holds every request whole.
    ///
    /// A node goes on applying entries while it sends its state in parts. So a received state may hold one half of a
    /// request, or a write without the one it depends on. That ends when this node has read everything that the sender
    /// had read at the end of the snapshot. Until then, clients must not read the state.
    public var hasWholeRequests: Bool { snapshotEnd == nil }
    /// Whether this node started empty and is reading everything of its first peer. Until then it cannot be below the
    /// floor.
    public internal(set) var isJoining = false
    /// The link to the peer that this node joins.
    var joining: LinkID?
    /// Since when there is no such peer.
    var joiningNobodySince: Instant?
    /// Per slot, since when its waiting entries depend on entries that no known node has.
    var orphanedSince: [Int: Instant] = [:]
    /// Waiting entries are dropped after so many repair delays. Before that, the missing ones may still turn up in a
    /// retired log, which no vector names.
    static let orphanDelays: UInt64 = 10
    /// The link over which this node gets a repair, and the time of the last progress.
    var repairing: (link: LinkID, since: Instant)?
    /// Logs in which a snapshot has skipped entries. The next entry does not repeat the causes that these named, so it is applied
    /// only when the repair delivers it.
    var skipped = SlotSet()
    /// Whether this node passes on entries of others, and up to which position it has.
    public internal(set) var isRelaying = false
    var relayed = 0
    /// Logs of which the sender of the frame at hand need not send entries.
    var pruned: [ReplicaID] = []
    /// How far everybody has read, in a large cluster.
    var survey = Survey()
    /// Whether some node depends on surveys to learn that.
    var needsSurveys = false
    /// When a repair last brought something.
    private var lastProgress = Instant(microseconds: 0)
    private var nextReport: Instant
    private var nextChore: Instant
    var isReportDue = false
    /// Whether some peer wants reports at once.
    var hasAskers = false
    /// The entries that this node waits for.
    var awaited = Awaited()
    /// The last reports of durable peers without a link.
    var lastReported: [ReplicaID: VersionVector] = [:]
    /// The last reports of all peers without a link.
    var lastSeen: [ReplicaID: VersionVector] = [:]
    /// Rises when a peer reports more, and when a link opens or closes.
    public internal(set) var reportCount: UInt64 = 0
    var heldBackUntil: Instant?
    /// The number of open requests. They are nested.
    var openRequests = 0
    /// Whether the outermost request has written an entry, which the next one joins.
    var hasWrittenInRequest = false
    /// Set while own entries wait for the end of a burst.
    var burst: Burst?
    /// The entries of the request that is being received. Empty between calls, and kept for its memory.
    var received: [ReceivedEntry] = []
    /// Retirements from a snapshot whose entries this node has not read yet.
    var pendingRetirements: [(replica: ReplicaID, last: UInt64, by: VersionVector.Entry)] = []
    /// Per log, since when its writer is not a known member.
    var goneSince: [ReplicaID: Instant] = [:]

    /// What replication needs to start.
    public struct Settings: Sendable {
        /// Bounds for the entries that are kept.
        public var retention: ReplicatedLog.Retention
        /// How far a stamp may be ahead of this node's clock before the entry waits, in milliseconds.
        public var maxSkewMs: UInt64
        /// The time for which late operations on signals are accepted, in milliseconds.
        public var operationsMs: UInt64
        /// The time for which tombstones are kept, in milliseconds.
        public var tombstonesMs: UInt64
        /// Of more tombstones than this, those go that are as old as the operations that are folded.
        public var maximumTombstones = 10_000
        /// The limit of the reorder buffer, in bytes.
        public var waitingBytes = 32 << 20
        /// The highest rate of a snapshot, in bytes per millisecond, so that it does not slow down other traffic.
        public var snapshotBytesPerMs = 32 << 10

        /// Settings from their parts. The defaults are a skew of 2 s, 10 minutes for operations and 24 hours for
        /// tombstones.
        public init(
            retention: ReplicatedLog.Retention = .init(), maxSkewMs: UInt64 = 2_000, operationsMs: UInt64 = 600_000,
            tombstonesMs: UInt64 = 24 * 3_600_000
        ) {
            self.retention = retention
            self.maxSkewMs = maxSkewMs
            self.operationsMs = operationsMs
            self.tombstonesMs = tombstonesMs
        }
    }

    /// Replication of existing logs; `collected` is what was collected of them.
    public init(
        log: ReplicatedLog, collected: VersionVector = .init(), settings: Settings, profile: Profile, now: Instant
    ) {
        self.log = log
        self.collected = collected
        reorderBuffer = ReorderBuffer(limitBytes: settings.waitingBytes)
        stability = Stability(operationsMs: settings.operationsMs, tombstonesMs: settings.tombstonesMs)
        self.profile = profile
        self.settings = settings
        nextReport = now.advanced(milliseconds: profile.probeIntervalMs)
        nextChore = now.advanced(milliseconds: profile.probeIntervalMs)
    }

    /// Bytes in the reorder buffer.
    public var waitingBytes: Int { reorderBuffer.heldBytes }
    /// Entries dropped because the reorder buffer was full.
    public var waitingDropped: Int { reorderBuffer.dropped }
    /// Whether there are linked peers, and none of them can bring what this node lacks of `vector`. What else it lacks does
    /// not count: two nodes may wait for each other's whole state until one of them knows that its own will never be whole.
    mutating func isOrphaned(_ vector: VersionVector, now: Instant) -> Bool {
        guard links.contains(where: \.isOpen) else { return false }
        // A peer may send entries that it has not reported yet.
        if let repairing, now.milliseconds(since: lastProgress) < patienceMs(repairing.link) { return false }
        let missing = vector.entries.filter { !log.hasRead($0.replica, $0.sequence) }
        if missing.isEmpty {
            return repairing == nil && links.indices.allSatisfy { !links[$0].isOpen || !lacks(links[$0].vector) }
        }
        return missing.contains { !isAnywhere($0.replica, log.head(of: $0.replica) + 1) }
    }

    /// What at least one linked peer has read.
    public var readByPeers: VersionVector {
        links.reduce(into: VersionVector()) { if $1.isOpen { $0.merge($1.vector) } }
    }

    /// A peer whose own stamps were before this time when the link to it was opened, and what it has read.
    func peer(stampingBefore time: UInt64) -> (ReplicaID, VersionVector)? {
        links.first { $0.isOpen && $0.hello.lastTime < time }.map { ($0.peer, $0.vector) }
    }

    /// The link over which this node gets a repair.
    public var repairLink: LinkID? { repairing?.link }
    /// Whether entries are exchanged over any link.
    public var hasOpenLink: Bool { links.contains(where: \.isOpen) }
    /// Whether this node gets a repair.
    public var isRepairing: Bool { repairing != nil }
    /// The number of retired logs that are still remembered.
    public var retiredCount: Int { log.retirements.count }
    /// The peers with which entries are exchanged.
    var openPeers: [ReplicaID] { links.filter(\.isOpen).map(\.peer) }
    /// How far a linked peer has read, by its reports; nil without a link.
    public func vector(of peer: ReplicaID) -> VersionVector? { links.first { $0.peer == peer }?.vector }

    /// When `tick` is due; nil if nothing is pending.
    @inline(__always) public var wake: Instant? {
        var due: Instant? = isReportDue && !links.isEmpty ? nextReport : nil
        func consider(_ moment: Instant) { due = min(due ?? moment, moment) }
        if log.end > 0 { consider(nextChore) }
        if let heldBackUntil { consider(heldBackUntil) }
        if let repairing {
            consider(repairing.since.advanced(milliseconds: patienceMs(repairing.link)))
        }
        for i in links.indices where !links[i].isQuiet {
            if repairing == nil, isReading, let since = links[i].ahead?.since {
                consider(since.advanced(milliseconds: profile.repairDelayMs))
            }
            if let next = links[i].snapshot?.nextChunk, links[i].unsentBytes < OutgoingSnapshot.unsentLimitBytes {
                consider(next)
            }
        }
        return due
    }

    // MARK: - Links

    /// The handshake on a link has succeeded. `sent` is the hello that this node sent.
    public mutating func linkUp(
        _ id: LinkID, hello: Hello, sent: Hello, clockMs: UInt64, now: Instant, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        links.append(Link(id: id, peer: hello.member.replica, hello: hello, sent: sent, relayed: log.end))
        links.sort { $0.id < $1.id }
        if !isRelaying {
            stability.meet(hello.member.replica)
            log.reopenRetirements(unreadIn: hello.vector)
        }
        guard let i = index(of: id) else { return }
        // Something was collected after this node had sent its hello. A new link brings a new hello.
        guard sent.collected == collected else { return effects.append(.hangUp(id)) }
        greet(i, clockMs: clockMs, now: now, into: &effects, &out)
    }

    /// Whether all peers with which entries are exchanged have read all entries of this node.
    public var isReadByAll: Bool { links.filter(\.isOpen).allSatisfy { $0.vector[log.me] >= log.head(of: log.mine) } }

    /// Asks every linked peer how far it has read.
    public mutating func askAll(clock: StampFloor, into effects: inout [Effect], _ out: inout [UInt8]) {
        for i in links.indices { sendReport(i, whole: true, clock, into: &effects, &out) }
    }

    /// A link is closed.
    public mutating func linkDown(
        _ id: LinkID, clockMs: UInt64, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        if let i = index(of: id) {
            if links[i].snapshot != nil { endSnapshot(i, into: &effects) }
            keepLastReport(i)
        }
        links.removeAll { $0.id == id }
        if repairing?.link == id { giveUpRepair(now: now) }
        if joining == id {
            joining = nil
            joinNext(clockMs: clockMs, now: now, into: &effects, &out)
        }
    }

    /// The transport has sent all bytes written to a link.
    public mutating func linkDrained(
        _ id: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let i = index(of: id) else { return }
        links[i].unsentBytes = 0
        if links[i].snapshot != nil {
            advanceSnapshot(i, now: now, into: &effects)
        } else if links[i].repair != nil {
            continueRepair(i, now: now, into: &effects, &out)
        } else {
            push(i, into: &effects, &out)
        }
    }

    /// A probe has brought the digest and the stamp clock of a peer.
    public mutating func receiveDigest(
        digest: UInt64, clockMs theirs: UInt64, of peer: ReplicaID, clock: StampFloor, now: Instant,
        into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let i = links.indices.first(where: { links[$0].peer == peer }), links[i].isOpen else { return }
        guard digest != log.digest else {
            links[i].differsSince = nil
            let time = StampFloor(last: 0, clockMs: theirs, maxSkewMs: settings.maxSkewMs).time
            claim(peer, log.vector, time: believable(time, clockMs: clock.clockMs))
            links[i].vector.merge(log.vector)
            reportCount &+= 1
            if links[i].compared != digest, log.me < peer {
                links[i].compared = digest
                effects.append(.compare(links[i].id))
            }
            return
        }
        let since = links[i].differsSince ?? now
        links[i].differsSince = since
        guard now.milliseconds(since: since) >= profile.repairDelayMs else { return }
        links[i].differsSince = nil
        // The peer compares this report with its own logs, asks for what it lacks, and reports what it has.
        sendReport(i, whole: true, clock, into: &effects, &out)
    }

    /// A frame for replication has arrived.
    public mutating func receive(
        _ type: Frame.FrameType, _ cursor: ByteCursor, _ bytes: RawSpan, on id: LinkID, clock: StampFloor, now: Instant,
        into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard let i = index(of: id), links[i].isOpen || type == .syncStatus else { return }
        let clockMs = clock.clockMs
        do throws(DecodeError) {
            var cursor = cursor
            switch type {
            case .syncStatus:
                return receiveSyncStatus(
                    try SyncStatus(&cursor, bytes), of: i, clockMs: clockMs, now: now, into: &effects, &out)
            case .hash: guard try receiveHash(&cursor, bytes, of: i, into: &effects, &out) else { return }
            case .entries where !isReading: counters.unread += 1
            case .entries:
                try receiveEntries(&cursor, bytes, on: i, clockMs: clockMs, now: now, into: &effects)
                sendPruned(i, into: &effects, &out)
            case .prune: try receivePruned(&cursor, bytes, of: i)
            case .answers: try receiveAnswers(&cursor, bytes)
            case .have:
                let isWhole = try cursor.u8(bytes) & 1 == 1
                let time = try cursor.u64(bytes)
                let news = try VersionVector(&cursor, bytes)
                guard noteCollected(try VersionVector(&cursor, bytes), of: i, into: &effects) else { return }
                if isWhole {
                    var hashes: [UInt64] = []
                    for _ in news.entries { hashes.append(try cursor.u64(bytes)) }
                    guard checkForks(news, hashes, of: i, into: &effects, &out) else { return }
                }
                links[i].vector.merge(news)
                reportCount &+= 1
                claim(links[i].peer, links[i].vector, time: believable(time, clockMs: clockMs))
                if isWhole { sendReport(i, whole: false, clock, into: &effects, &out) }
            case .want:
                let theirs = try VersionVector(&cursor, bytes)
                let waiting = try VersionVector(&cursor, bytes)
                startRepair(i, from: theirs, waiting: waiting, now: now, into: &effects, &out)
            case .done:
                links[i].vector.merge(try VersionVector(&cursor, bytes))
                reportCount &+= 1
                if repairing?.link == id {
                    (repairing, skipped) = (nil, SlotSet())
                    effects.append(.caughtUp)
                    links[i].hasSentAll = true
                    finishJoining(clockMs: clockMs, now: now, into: &effects, &out)
                }
            case .confirm: try receiveConfirm(&cursor, bytes, of: i)
            case .heads:
                guard isReading, repairing?.link == id else { return }
                let start = cursor.offset
                let heads = try Heads(&cursor, bytes)
                for slot in try adopt(heads) { skipped.insert(slot) }
                snapshotEnd = snapshotEnd ?? VersionVector()
                snapshotEnd?.merge(links[i].vector)
                effects.append(.adopted(heads.heads, start..<cursor.offset))
                noteProgress(id, now: now)
            default: return
            }
        } catch {
            refuse(id, error, into: &effects)
            return
        }
        drainReorderBuffer(clockMs: clockMs, now: now)
        if !pendingRetirements.isEmpty { adoptRetirements() }
        if let end = snapshotEnd, log.hasRead(end) { snapshotEnd = nil }
        relayNews(into: &effects, &out)
        reportToAskers(clock, into: &effects, &out)
        // Entries that were read at once do not show that the peer has more.
        guard let i = index(of: id), type != .entries || !reorderBuffer.isEmpty || links[i].ahead != nil else { return }
        noteAhead(i, now: now)
    }

    /// Entries that waited for the order of this repair are looked at again with the next tick.
    private mutating func giveUpRepair(now: Instant) {
        if !skipped.isEmpty, !reorderBuffer.isEmpty { heldBackUntil = now }
        (repairing, skipped) = (nil, SlotSet())
    }

    private func patienceMs(_ link: LinkID) -> UInt64 {
        profile.repairDelayMs * (joining == link ? Self.joiningPatience : Self.repairPatience)
    }

    /// Notes progress of a repair: entries or a part of a snapshot have arrived over this link.
    mutating func noteProgress(_ id: LinkID, now: Instant) {
        guard repairing?.link == id else { return }
        repairing?.since = now
        lastProgress = now
    }

    /// The other members, in groups.
    public struct Others: Sendable {
        /// Members whose entries may still arrive, from any peer. Includes for a while those that left.
        public let known: [ReplicaID]
        /// Members that may still write, now or after a restart.
        public let writing: [ReplicaID]
        /// Members that are alive or suspect.
        public let present: [ReplicaID]

        /// The groups.
        public init(known: [ReplicaID], writing: [ReplicaID], present: [ReplicaID]) {
            self.known = known
            self.writing = writing
            self.present = present
        }
    }

    /// Whether `tick` needs the other members. It collects data and retires logs once per probe interval.
    public func isChoreDue(_ now: Instant) -> Bool { log.end > 0 && now >= nextChore }

    /// Does what is due. Pass `others` if `isChoreDue`; building them for each tick would be expensive in a large
    /// cluster.
    public mutating func tick(
        clock: StampFloor, _ others: Others?, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        if let due = heldBackUntil, due <= now {
            heldBackUntil = nil
            drainReorderBuffer(clockMs: clock.clockMs, now: now)
            relayNews(into: &effects, &out)
            reportToAskers(clock, into: &effects, &out)
        }
        if let current = repairing,
            now.milliseconds(since: current.since) >= patienceMs(current.link)
        {
            giveUpRepair(now: now)
            effects.append(.gaveUp(current.link))
            if joining == current.link { effects.append(.hangUp(current.link)) }
        }
        if isJoining, joining == nil { joinNext(clockMs: clock.clockMs, now: now, into: &effects, &out) }
        finishJoining(clockMs: clock.clockMs, now: now, into: &effects, &out)
        startWaitingSnapshots(now: now, into: &effects)
        // The peer that has been ahead for longest is asked, so that one which cannot answer is not asked for ever.
        var longest: (link: Int, since: Instant)?
        for i in links.indices where !links[i].isQuiet {
            advanceSnapshot(i, now: now, into: &effects)
            guard let ahead = links[i].ahead else { continue }
            if !lacks(ahead.vector) {
                links[i].ahead = nil
                noteAhead(i, now: now)
            } else if longest.map({ ahead.since < $0.since }) ?? true {
                longest = (i, ahead.since)
            }
        }
        if let longest, repairing == nil, isReading, now.milliseconds(since: longest.since) >= profile.repairDelayMs {
            want(longest.link, now: now, into: &effects, &out)
        }
        if isReportDue, now >= nextReport {
            isReportDue = false
            nextReport = now.advanced(milliseconds: profile.probeIntervalMs)
            for i in links.indices { sendReport(i, whole: false, clock, into: &effects, &out) }
            passAnswers(into: &effects, &out)
        }
        if let others, isChoreDue(now) {
            // Naming thousands of members takes its time.
            let pause = profile.probeIntervalMs * UInt64(1 + others.known.count / Self.membersPerPause)
            nextChore = now.advanced(milliseconds: pause)
            if needsSurveys { advanceSurvey(others, now: now, into: &effects) }
            if !isRelaying {
                stability.advance(known: others.known, ownFloor: clock.time, log: log)
            }
            log.askForRoom(clockMs: clock.clockMs)
            advanceRetirements(known: others.known)
            forgetLastReports(but: others.known)
            forgetOrphans(known: others.known, now: now)
            retireGone(others, now: now, into: &effects)
        }
    }

    private mutating func refuse(_ id: LinkID, _ error: DecodeError, into effects: inout [Effect]) {
        counters.badFrames += 1
        effects.append(.log(.warning, "link \(id.rawValue): bad frame, \(error); closing the link"))
        effects.append(.hangUp(id))
    }

    // MARK: - Reporting

    /// Reports to a peer how far this node has read: the changes since the last report, or with `whole` everything. The
    /// peer answers a whole report with its own, and compares the running hashes.
    mutating func sendReport(
        _ i: Int, whole: Bool, withCollected: Bool = true, _ clock: StampFloor, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        guard links[i].isOpen else { return }
        var news = VersionVector()
        let vector = log.vector
        for entry in vector.entries where whole || links[i].reported[entry.replica] < entry.sequence {
            news.advance(entry.replica, to: entry.sequence)
        }
        var newlyCollected = VersionVector()
        for entry in collected.entries
        where withCollected && links[i].reportedCollected[entry.replica] < entry.sequence {
            newlyCollected.advance(entry.replica, to: entry.sequence)
        }
        guard whole || !news.entries.isEmpty || !newlyCollected.entries.isEmpty else { return }
        links[i].reported = vector
        if withCollected { links[i].reportedCollected = collected }
        let start = Frame.begin(.have, into: &out)
        out.append(whole ? 1 : 0)
        out.append(littleEndian: clock.time)
        news.encode(into: &out)
        newlyCollected.encode(into: &out)
        if whole { log.encodeHashes(of: news, into: &out) }
        finish(start, i, into: &effects, &out)
    }

    mutating func finish(_ start: Int, _ i: Int, into effects: inout [Effect], _ out: inout [UInt8]) {
        let range = Frame.end(start, into: &out)
        links[i].unsentBytes += range.count
        effects.append(.write(links[i].id, range))
    }

    func index(of id: LinkID) -> Int? { links.indices.first { links[$0].id == id } }
}
