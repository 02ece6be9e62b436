import CRDT

/// The whole peer-to-peer layer of a node, as a state machine without I/O.
///
/// `Membership` tracks which members are alive, `Mesh` keeps links to them, and `Replication` moves the logs over the
/// links. This type routes effects between the three, and owns the clocks and the cluster keys. The engine appends
/// entries with `write`. After each call, it reads the new entries of all nodes from `log`, starting at the previous
/// `log.end`.
package struct Cluster: Sendable {
    /// An event to handle. Its payload, if any, is the `bytes` argument of `handle`.
    package enum Input: Sendable {
        /// The time requested by `Effect.wake` has been reached.
        case tick
        /// A datagram has arrived.
        case datagram(from: Address)
        /// A TCP connection to a peer is open. `dialled` is the address that this node dialled; nil if the peer
        /// dialled. `key` is the cluster key that authenticated the peer; nil for an unencrypted link.
        case linkOpened(LinkID, dialled: Address?, key: ClusterKey.ID? = nil)
        /// Reports an address at which peers reach this node. Needed if it listens on all interfaces and does not know
        /// its own address.
        case reached(at: Address, from: Address)
        /// See `Membership.Input.networkChanged`.
        case networkChanged(lost: [Address])
        /// A dial has failed. `isRefused` means that a node listens there but shares no key with this one.
        case dialFailed(Address, isRefused: Bool = false)
        /// One whole frame has arrived.
        case linkFrame(LinkID)
        /// The transport has sent nearly all bytes written to this link. It may omit this input for less than 64 KiB.
        case linkDrained(LinkID)
        /// The link is closed.
        case linkClosed(LinkID)
        /// Replaces the seed addresses.
        case seeds([Address])
        /// An operator has removed this dead member permanently.
        case remove(ReplicaID)
        /// This node's admission or health has changed.
        case declare(Admission, isImpaired: Bool)
        /// Starts a graceful leave.
        case leave
    }

    /// An action or notification for the caller. Ranges point into the output buffer, unless a case states otherwise.
    package enum Effect: Sendable {
        /// Send one datagram.
        case datagram(to: Address, Range<Int>)
        /// Open a TCP connection.
        case dial(Address)
        /// Some seeds are unresponsive. Resolve their names again, and pass any change with `Input.seeds`.
        case resolveSeeds
        /// Write one frame to a link.
        case write(LinkID, Range<Int>)
        /// Close a link.
        case hangUp(LinkID, flush: Bool)
        /// A peer needs a snapshot. Freeze a copy of the state, and send one chunk for each `chunkDue`.
        case snapshotBegins(LinkID)
        /// The link can take another chunk.
        case chunkDue(LinkID)
        /// The snapshot on this link has completed or was aborted.
        case snapshotEnded(LinkID)
        /// A snapshot chunk or state comparison frame has arrived for the engine. The range points into the input's
        /// bytes.
        case state(LinkID, Frame.FrameType, Range<Int>)
        /// A peer's snapshot is complete. Entries from peers are buffered until the caller has merged it and calls
        /// `endMerge`.
        indirect case snapshotArrived(LinkID, Heads)
        /// A repair over this link timed out. Another peer may be tried.
        case gaveUp(LinkID)
        /// An established link has closed.
        case linkLost(LinkID)
        /// A link to this peer has opened; `nonce` identifies its process. It repeats for every new link, and frames
        /// sent earlier may have been lost.
        case linked(ReplicaID, nonce: UInt64)
        /// The last link to this peer has closed.
        case unlinked(ReplicaID)
        /// A frame for the engine has arrived from this peer. The range is its body in the input's bytes.
        case frame(ReplicaID, Frame.FrameType, Range<Int>)
        /// This peer has the same logs as this node, so its state should be equal too. The caller should verify that by
        /// comparing state hashes.
        case compare(LinkID)
        /// Two processes have written different entries to this log under the same sequence numbers. If it is this
        /// node's own log, call `beginLog`.
        case forked(ReplicaID)
        /// This process was suspended for so long that it may have been cloned meanwhile, as with a VM snapshot. Call
        /// `beginLog`, so that two copies do not write to the same log.
        case resumed
        /// The wall clock has stepped forward or back.
        case clockCorrected
        /// A process at this address runs under this node's id and started earlier. Call `assume` with a new id.
        case cloned(Address)
        /// Another node has replaced this one while it was down (`ReplacedMembers`). Call `assume` with a new id.
        case replaced
        /// This joining node has found its cluster at this address. Call `assume` with that id.
        indirect case clusterFound(ClusterID, at: Address)
        /// Call `handle` with `tick` at this time or earlier.
        case wake(at: Instant)
        /// Use these keys for links from now on, and store them for the next start. Links under dropped keys close
        /// after sending their queued frames.
        indirect case keys(Secrets)
        /// This node's version has risen. Store it before any later effect takes place.
        case version(ClusterVersion)
        /// A diagnostic message for operators.
        case log(Severity, String)
        /// This node has left the cluster.
        case left
    }

    package struct Settings: Sendable {
        package var me: Member
        package var name: String
        /// Nil until the node has founded or found its cluster.
        package var id: ClusterID?
        /// Whether the node was told where to join. Its seeds may not be resolved yet.
        package var joins = false
        /// Addresses at which this node looks for other members.
        package var seeds: [Address]
        package var profile: Profile
        /// The limits on stored log entries, the permitted clock skew, and the ages at which data is garbage-collected.
        package var replication: Replication.Settings
        package var limits: Membership.Limits
        /// The cluster's members, as this node stored them on disk before it restarted.
        package var remembered: [Member] = []
        /// The cluster's keys; nil for an unencrypted cluster.
        package var secrets: Secrets?
        /// Whether to look for peers by multicast while this node is alone.
        package var searchesNetwork = false
        /// Whether the seat of a replaced voter counts until its successor votes (`Roster.successors`).
        package var keepsSeats = true

        package init(
            me: Member, name: String, seeds: [Address], profile: Profile, replication: Replication.Settings = .init(),
            limits: Membership.Limits = .init()
        ) {
            self.me = me
            self.name = name
            self.seeds = seeds
            self.profile = profile
            self.replication = replication
            self.limits = limits
        }
    }

    /// After a pause of this many milliseconds, a node switches to a new log, because it may have been cloned
    /// meanwhile.
    private static let longPauseMs: UInt64 = 30_000

    package internal(set) var membership: Membership
    package internal(set) var mesh: Mesh
    /// The logs, and each peer's progress in applying them.
    package internal(set) var replication: Replication
    /// The cluster's keys; nil for an unencrypted cluster.
    package internal(set) var secrets: Secrets?
    var holders = KeyHolders()
    /// Whether the cluster has keys. Comparing `secrets` with nil would copy them.
    package let hasKeys: Bool
    /// Encrypts and authenticates datagrams; nil for an unencrypted cluster.
    package internal(set) var seal: DatagramSeal?
    /// Whether peers have revoked every cluster key that this node has. Cached, because every write checks it.
    package internal(set) var isLockedOut = false
    package private(set) var clock: DisciplinedClock
    /// The hybrid logical clock that timestamps this node's writes.
    package internal(set) var hybrid = HybridClock()
    /// The digest of the logs on disk; nil for an in-memory node. Datagrams carry this instead of the current digest,
    /// because they are sent without waiting for a sync.
    package var syncedDigest: UInt64?
    /// Rises whenever the table of members changes, so that the caller knows when to store it.
    package internal(set) var memberChanges = 0
    /// While this node waits to be admitted as a voter: the peers that have sent it their member tables, which shows
    /// that they have recorded it as a member.
    var tableSenders: Set<ReplicaID> = []
    /// The members that this node met while the cluster had no voter yet. They may found the cluster together.
    var cofounders: Set<ReplicaID> = []
    /// See `Hello.isRecovering`. The caller sets it at the start, and later calls `endRecovery`.
    package var isRecovering = false
    /// The nodes that an operator has removed from the roster. The caller replicates them.
    package var removed: Set<ReplicaID> = [] {
        didSet { if removed != oldValue { memberChanges += 1 } }
    }
    /// Whether this process has already given up an id because it was replaced.
    var wasReplaced = false
    /// The value of `memberChanges` for which `advanceUpgrade` has run.
    var upgradeCheckedAt: Int?
    var outdatedUntil: Instant?
    /// Whether the last member that this joining node has met had no room for it (`FullRoster`).
    package internal(set) var isRefusedAsNew = false
    /// Frames ignored because this build does not know their type.
    package private(set) var unknownFrames = 0
    /// The number of malformed or unexpected frames, each of which closed its link. Replication counts its own
    /// separately.
    package private(set) var badFrames = 0

    let joins: Bool
    let keepsSeats: Bool
    /// False after `suspendExpiry`.
    var mayExpire = true

    /// The bytes that `send` has written to each link since it last drained.
    var sentBytes: [LinkID: Int] = [:]
    private var memberEffects = Membership.Effects()
    var meshEffects: [Mesh.Effect] = []
    var replicationEffects: [Replication.Effect] = []
    private var spareEffects: [Replication.Effect] = []
    var membershipWake: Instant?
    var phase = Phase.running
    private var lastWake: Instant?
    private var lastInput: Instant?
    /// When this node started, by its wall clock, in milliseconds.
    private let startedMs: UInt64
    let maxSkewMs: UInt64
    /// Whether this node must write an `EntryKind.writer` entry before its next one, to record its node id or a changed
    /// clock offset in its log.
    var needsWriterEntry = false
    /// Whether a link has come up since `shareLead` last ran.
    var isLeadCheckDue = false
    private var skewLogThrottle = LogThrottle<ReplicaID>()
    var foreignLogThrottle = LogThrottle<ReplicaID>()

    /// Creates a starting node, which knows only its seeds and the members that it stored before a restart.
    package init(_ settings: Settings, wallMs: UInt64, now: Instant, rng: SeededRandom) {
        (membership, mesh) = Self.membershipAndMesh(of: settings, now: now, rng: rng)
        replication = Replication(
            log: ReplicatedLog(me: settings.me.replica, retention: settings.replication.retention),
            settings: settings.replication, profile: settings.profile, now: now)
        secrets = settings.secrets
        hasKeys = settings.secrets != nil
        if let secrets {
            seal = DatagramSeal(
                secrets.cipher, secrets.ring.ordered, sealing: secrets.sealing, profile: settings.profile)
        }
        maxSkewMs = settings.replication.maxSkewMs
        (joins, keepsSeats) = (settings.joins, settings.keepsSeats)
        clock = DisciplinedClock(wallMs: wallMs, monotonicMs: now.milliseconds, maxSkewMs: maxSkewMs)
        startedMs = clock.milliseconds(monotonicMs: now.milliseconds)
        membershipWake = now
    }

    static func membershipAndMesh(of settings: Settings, now: Instant, rng: SeededRandom) -> (Membership, Mesh) {
        var rng = rng
        let (first, second, cookie) = (SeededRandom(seed: rng.next()), SeededRandom(seed: rng.next()), rng.next() | 1)
        var membership = Membership(
            me: settings.me, seeds: settings.seeds, remembered: settings.remembered, cluster: settings.name,
            cookie: cookie, profile: settings.profile, limits: settings.limits, rng: first, now: now)
        if settings.secrets != nil { membership.datagramBytes -= DatagramSeal.overhead }
        membership.searchesNetwork = settings.searchesNetwork
        let mesh = Mesh(
            me: settings.me.replica, protocols: settings.me.protocols, cluster: settings.name, clusterID: settings.id,
            profile: settings.profile, rng: second)
        return (membership, mesh)
    }

    /// The logs of all nodes, in the order in which this node applied them.
    package var log: ReplicatedLog {
        @inline(__always) _read { yield replication.log }
    }

    /// Appends an entry to this node's log, sends it to every linked peer, and returns its position. Inside a request,
    /// sending waits until the request ends. `time` must come from `nextStamp`. `by` is the name of the client that
    /// made the write, in at most 255 bytes.
    package mutating func write(
        _ kind: EntryKind, time: UInt64, body: RawSpan, by: String = "", now: Instant, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) -> Int {
        if !replication.postponesRetention { replication.log.applyRetention() }
        let position = replication.write(kind, time: time, body: body, by: by, into: &replicationEffects, &out)
        // Send the frames now, unless an atomic request is open. In that case `endRequest` sends all of its entries
        // together.
        if replication.openRequests == 0 {
            flushReplication(now: now, into: &effects, &out)
            schedule(into: &effects)
        }
        return position
    }

    /// The maximum size of a request's entries. A larger request may not fit into a frame (`Frame.maximumBytes`), so
    /// peers may apply it in parts.
    package static let maximumRequestBytes = 12 << 20

    /// Begins an atomic request: every peer applies either all entries written until `endRequest`, or none. Requests
    /// can be nested, and the outermost one counts. While one is open, the only input allowed is `linkClosed`.
    package mutating func beginRequest() { replication.beginRequest() }

    /// Whether an atomic request (`beginRequest`) is open and has written at least one entry.
    package var hasWrittenInRequest: Bool { replication.hasWrittenInRequest }

    /// Ends an atomic request, and sends its entries to the peers in one frame.
    package mutating func endRequest(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard replication.endRequest(now: now, into: &replicationEffects, &out) else { return }
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// Begins a burst: several requests whose entries share frames. Each request remains atomic by itself. Applies
    /// retention first, so the oldest entries may be dropped.
    package mutating func beginBurst() {
        replication.log.applyRetention()
        replication.beginBurst()
    }

    /// Sends the entries of the current burst, if there is one, so that the caller's next frame does not overtake them.
    package mutating func pushBurst(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard replication.burst != nil else { return }
        replication.push(into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
    }

    /// Ends the batch of requests that `beginBurst` started, and sends its entries to the peers.
    package mutating func endBurst(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        replication.endBurst(now: now, into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// Handles one input, with `bytes` as its payload. Appends to `effects`, and appends the bytes that they refer to
    /// to `out`.
    package mutating func handle(
        _ input: Input, _ bytes: RawSpan, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        if let lastInput, now.milliseconds(since: lastInput) > Self.longPauseMs { effects.append(.resumed) }
        lastInput = now
        // Drop old log entries before each input, except `linkClosed`. The caller may report a closed link while it is
        // still processing the previous input's entries, and those must not disappear.
        if case .linkClosed = input {} else { replication.log.applyRetention() }
        switch input {
        case .tick:
            // The process was suspended, and may have been cloned meanwhile (a VM snapshot). Choose a new encryption
            // salt, because two processes with the same salt could reuse a nonce.
            if let lastWake, now.milliseconds(since: lastWake) > Self.stallMs {
                renewSalt(now: now, into: &effects, &out)
            }
            lastWake = nil
            if let until = outdatedUntil, now >= until { outdatedUntil = nil }
            forwardToMembership(.tick, bytes, now: now, into: &effects, &out)
            mesh.tick(now: now, into: &meshEffects)
            let others = replication.isMaintenanceDue(now) ? self.others : nil
            if others != nil { replication.log.expiresByAge = mayExpire && trustsClock }
            replication.tick(clock: stampFloor(now), others, now: now, into: &replicationEffects, &out)
            if isLeadCheckDue { shareLead(now: now, into: &effects, &out) }
            reportSkew(now: now, into: &effects)
            dropOldKeys(now: now, into: &effects, &out)
        case .datagram(let from): receiveDatagram(bytes, from: from, now: now, into: &effects, &out)
        case .reached(let address, let peer):
            forwardToMembership(.reached(at: address, from: peer), bytes, now: now, into: &effects, &out)
        case .networkChanged(let lost):
            forwardToMembership(.networkChanged(lost: lost), bytes, now: now, into: &effects, &out)
        case .linkOpened(let link, let dialled, let key) where isDropped(key):
            // Refuse a link that was authenticated with a revoked key. The transport can still accept such a key,
            // because a durable node passes key changes to it only after the next disk commit.
            if let dialled { mesh.dialFailed(dialled, now: now, into: &meshEffects) }
            effects.append(.hangUp(link, flush: false))
        case .linkOpened(let link, let dialled, let key):
            holders.linkKeys[link] = key
            mesh.opened(
                link, dialled: dialled, greeting: greeting(now), log: replication.log, now: now, into: &meshEffects,
                &out)
        case .dialFailed(let address, let isRefused):
            mesh.dialFailed(address, isRefused: isRefused, now: now, into: &meshEffects)
        case .linkFrame(let link):
            receiveFrame(link, bytes, now: now, into: &effects, &out)
        case .linkDrained(let link):
            sentBytes[link] = 0
            replication.linkDrained(link, now: now, into: &replicationEffects, &out)
        case .linkClosed(let link):
            holders.linkKeys[link] = nil
            sentBytes[link] = nil
            mesh.closed(link, now: now, into: &meshEffects)
        case .seeds(let addresses):
            forwardToMembership(.seeds(addresses), bytes, now: now, into: &effects, &out)
        case .remove(let replica):
            forwardToMembership(.remove(replica), bytes, now: now, into: &effects, &out)
        case .declare(let admission, let isImpaired):
            if admission == .voter { (tableSenders, cofounders) = ([], []) }
            forwardToMembership(
                .declare(admission, isImpaired: isImpaired), bytes, now: now, into: &effects, &out)
        case .leave: beginLeaving(now: now, into: &effects, &out)
        }
        flush(now: now, into: &effects, &out)
        advanceUpgrade(now: now, into: &effects, &out)
        finishLeaving(now: now, into: &effects)
        schedule(into: &effects)
    }

    mutating func flush(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        flushReplication(now: now, into: &effects, &out)
        flushMesh(now: now, into: &effects, &out)
        flushReplication(now: now, into: &effects, &out)
    }

    private func greeting(_ now: Instant) -> Mesh.Greeting {
        Mesh.Greeting(
            member: membership.me, cookie: membership.cookie,
            clockMs: clock.announced(monotonicMs: now.milliseconds), lastTime: hybrid.last, startedMs: startedMs,
            isRecovering: isRecovering, fullRoster: fullRoster)
    }

    // MARK: - Frames

    private mutating func receiveFrame(
        _ link: LinkID, _ bytes: RawSpan, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard mesh.isOpen(link) else { return }
        do throws(DecodeError) {
            var (type, cursor) = try Frame.open(bytes)
            guard let sender = mesh.otherEnd(of: link) else {
                guard type == .hello else { throw .badValue(field: "first frame") }
                let hello = try Hello(&cursor, bytes, speaking: membership.me.protocols)
                return greet(hello, on: link, now: now, into: &effects, &out)
            }
            let peer = sender.replica
            forwardToMembership(.frame(from: peer, nonce: sender.nonce), bytes, now: now, into: &effects, &out)
            guard let type else { return unknownFrames += 1 }
            switch type {
            case .hello: throw .badValue(field: "second hello")
            case .table:
                forwardToMembership(
                    .table, bytes.extracting(cursor.offset..<cursor.end), now: now, into: &effects, &out)
                if membership.me.isPending {
                    noteTable(from: peer)
                    memberChanges += 1
                }
            case .version: receiveVersion(try cursor.u8(bytes), from: peer, on: link, now: now, into: &effects, &out)
            case .replaced: try receiveReplaced(cursor, bytes, into: &effects, &out)
            case .keys: try receiveKeys(cursor, bytes, from: peer, on: link, now: now, into: &effects, &out)
            case .ping: effects.append(.write(link, Self.emptyFrame(.pong, into: &out)))
            case .pong: break
            case .entries, .have, .want, .done, .heads, .confirm, .skipped:
                replication.receive(
                    type, cursor, bytes, on: link, clock: stampFloor(now), now: now, into: &replicationEffects, &out)
            case .snapshot, .stateHashes:
                replication.noteProgress(link, now: now)
                effects.append(.state(link, type, cursor.offset..<cursor.end))
            case .presence, .groups, .forward, .handover, .view, .creditShares, .subjects, .lease, .history,
                .budgetShares, .search, .blobCopies, .idReservation, .readBarrier, .heartbeats, .pace,
                .topicInterests, .liveEvent, .systemTime:
                effects.append(.frame(peer, type, cursor.offset..<cursor.end))
            }
        } catch {
            badFrames += 1
            effects.append(.log(.warning, "link \(link.rawValue): bad frame (\(error)); closing the link"))
            mesh.closed(link, now: now, into: &meshEffects)
            effects.append(.hangUp(link, flush: false))
        }
    }

    private static func emptyFrame(_ type: Frame.FrameType, into out: inout [UInt8]) -> Range<Int> {
        Frame.end(Frame.begin(type, into: &out), into: &out)
    }

    // MARK: - Wiring

    mutating func forwardToMembership(
        _ input: Membership.Input, _ bytes: RawSpan, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        let summary = Membership.Summary(
            digest: syncedDigest ?? log.digest, clockMs: clock.announced(monotonicMs: now.milliseconds))
        membership.handle(input, bytes, summary: summary, now: now, into: &memberEffects)
        guard !memberEffects.list.isEmpty else { return }
        var hasNewMembers = false
        for effect in memberEffects.list {
            switch effect {
            case .datagram(let to, let range):
                let datagram = Array(memberEffects.bytes[range])
                sendDatagram(datagram.span.bytes, to: to, now: now, into: &effects, &out)
            case .pingOverLink(let peer):
                guard let link = mesh.link(to: peer) else { break }
                effects.append(.write(link, Self.emptyFrame(.ping, into: &out)))
            case .changed(let member, _):
                memberChanges += 1
                hasNewMembers = true
                mesh.changed(member, isVerified: membership.isVerified(member.replica), now: now, into: &meshEffects)
                if !member.isPresent { clock.forget(member.replica) }
            case .verified(let peer): mesh.verify(peer, now: now)
            case .resolveSeeds: effects.append(.resolveSeeds)
            case .visit(let address): mesh.visit(address, isSeed: true, now: now, into: &meshEffects)
            case .meet(let address): meet(address, now: now)
            case .rosterChanged: memberChanges += 1
            case .forgotten(let member):
                memberChanges += 1
                effects.append(.log(.debug, "member \(member.name) (\(member.replica)) is forgotten"))
            case .summary(let peer, let summary, let ageMs):
                receiveSummary(summary, of: peer, ageMs: ageMs, now: now, into: &effects, &out)
            case .cloned(let epoch, let nonce, let address):
                effects.append(
                    .log(
                        .error,
                        "\(address) runs under this node's id (epoch \(epoch), nonce \(nonce)): a copied data directory; "
                            + "the one that started later takes a new id"))
                // These reports are rate-limited already, and a failed dial must not suppress the next ones.
                mesh.visit(address, isSeed: false, isExpected: true, now: now, into: &meshEffects)
            case .wake(let at): membershipWake = at
            case .log(let severity, let text): effects.append(.log(severity, text))
            case .left: beginDraining(now: now)
            }
        }
        memberEffects.removeAll()
        if hasNewMembers { fillSeats() }
    }

    /// Opens a link to the sender of a datagram. Expected addresses are retried sooner, so that a dial that failed
    /// during a partition does not delay the healing.
    mutating func meet(_ address: Address, now: Instant) {
        mesh.visit(address, isSeed: false, isExpected: membership.expects(address), now: now, into: &meshEffects)
    }

    private mutating func receiveSummary(
        _ summary: Membership.Summary, of peer: ReplicaID, ageMs: UInt64?, now: Instant,
        into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        // Trust a clock reading only from a linked peer, and only in response to a probe. Other datagrams may be
        // forged.
        if ageMs != nil, mesh.link(to: peer) != nil {
            discipline(peer, clockMs: summary.clockMs, ageMs: ageMs, now: now, into: &effects)
        }
        replication.receiveDigest(
            digest: summary.digest, clockMs: DisciplinedClock.milliseconds(announced: summary.clockMs), of: peer,
            clock: stampFloor(now), now: now,
            into: &replicationEffects, &out)
    }

    private mutating func discipline(
        _ peer: ReplicaID, clockMs: UInt64, ageMs: UInt64?, now: Instant, into effects: inout [Effect]
    ) {
        guard let correction = clock.observe(peer, clockMs: clockMs, ageMs: ageMs, monotonicMs: now.milliseconds)
        else { return }
        follow(correction, now: now, into: &effects)
        effects.append(
            .log(
                .warning,
                clock.isFollowing
                    ? "this machine's clock is off by \(-correction) ms relative to most peers; using their time instead"
                    : "most peers agree with this machine's clock again; using it"))
    }

    /// Makes the machine's current system time this node's own clock, as a restart would.
    package mutating func adoptSystemTime(offsetMs: Int64, now: Instant, into effects: inout [Effect]) {
        follow(clock.reset(offsetMs: offsetMs), now: now, into: &effects)
    }

    /// Keeps the stamp clock from jumping with a correction of the wall clock, as far as the lead allows.
    private mutating func follow(_ correctionMs: Int64, now: Instant, into effects: inout [Effect]) {
        effects.append(.clockCorrected)
        setLead(log.leadMs - min(log.leadMs, UInt64(clamping: correctionMs)))
        observe(hybrid.last, now: now)
    }

    private mutating func reportSkew(now: Instant, into effects: inout [Effect]) {
        for skew in skews where skewLogThrottle.isDue(skew.peer, now: now) {
            effects.append(.log(.warning, skew.description))
        }
    }

    private mutating func flushMesh(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !meshEffects.isEmpty else { return }
        let list = meshEffects
        meshEffects.removeAll(keepingCapacity: true)
        for effect in list {
            switch effect {
            case .dial(let address): effects.append(.dial(address))
            case .write(let link, let range): effects.append(.write(link, range))
            case .hangUp(let link): effects.append(.hangUp(link, flush: true))
            case .up(let link, let hello, let sent):
                discipline(hello.member.replica, clockMs: hello.clockMs, ageMs: nil, now: now, into: &effects)
                // Advance the hybrid clock to the peer's latest timestamp, unless that is further ahead than the
                // permitted skew. Only a peer's writes, not its handshake, may cause a larger jump.
                if hello.lastTime >> 16 <= stampFloor(now).clockMs + maxSkewMs { hybrid.observe(hello.lastTime) }
                isLeadCheckDue = true
                noteName(of: hello.member)
                if notePredecessors(of: hello.member) { fillSeats() }
                sendReplaced(on: link, into: &effects, &out)
                forwardToMembership(
                    .linked(hello.member, cookie: hello.cookie), RawSpan(), now: now, into: &effects, &out)
                replication.linkUp(
                    link, hello: hello, sent: sent, clockMs: stampFloor(now).clockMs, now: now,
                    into: &replicationEffects,
                    &out)
                sendTable(link, now: now, into: &effects, &out)
                sendKeys(to: hello.member.replica, on: link, now: now, into: &effects, &out)
                effects.append(.linked(hello.member.replica, nonce: hello.member.nonce))
                effects.append(.log(.info, "linked to \(hello.member.name) (\(hello.member.replica))"))
            case .clone(let other): resolveClone(other, now: now, into: &effects, &out)
            case .foreign(let hello, let dialled): meetForeign(hello, dialled: dialled, now: now, into: &effects)
            case .own(let address): forwardToMembership(.own(address), RawSpan(), now: now, into: &effects, &out)
            case .down(let link, let peer):
                replication.linkDown(link, into: &replicationEffects)
                effects.append(.linkLost(link))
                // If both ends dialled, another link has replaced this one and the peer is still linked.
                guard mesh.link(to: peer) == nil else { break }
                clock.forget(peer)
                holders.keys[peer] = nil
                // Choose the encryption key again: the peer that disconnected may have been the last one without the
                // newest key.
                chooseKey(into: &effects)
                effects.append(.unlinked(peer))
                effects.append(.log(.info, "link to \(membership.member(peer)?.name ?? "\(peer)") was closed"))
            case .log(let severity, let text): effects.append(.log(severity, text))
            }
        }
        // Handling these effects may have opened or closed links, which produces further effects.
        if !meshEffects.isEmpty { flushMesh(now: now, into: &effects, &out) }
    }

    /// Resolves a conflict between two processes with the same id. The one that started later must take a new id.
    private mutating func resolveClone(
        _ other: Hello, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        let mine = (startedMs, membership.me.nonce)
        guard (other.startedMs, other.member.nonce) < mine else {
            let epoch = other.member.incarnation.epoch
            return forwardToMembership(.outlived(epoch: epoch), RawSpan(), now: now, into: &effects, &out)
        }
        effects.append(.cloned(other.member.gossip))
    }

    private func sendTable(_ link: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        var after: ReplicaID?
        repeat {
            let start = Frame.begin(.table, into: &out)
            after = membership.encodeTable(after: after, now: now, into: &out)
            effects.append(.write(link, Frame.end(start, into: &out)))
        } while after != nil
    }

    mutating func flushReplication(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !replicationEffects.isEmpty else { return }
        // Alternate between two buffers to avoid allocating.
        var list = spareEffects
        spareEffects = []
        swap(&list, &replicationEffects)
        for effect in list {
            switch effect {
            case .write(let link, let range): effects.append(.write(link, range))
            case .hangUp(let link):
                mesh.closed(link, now: now, into: &meshEffects)
                effects.append(.hangUp(link, flush: false))
            case .snapshotBegins(let link): effects.append(.snapshotBegins(link))
            case .chunkDue(let link): effects.append(.chunkDue(link))
            case .snapshotEnded(let link): effects.append(.snapshotEnded(link))
            case .snapshotArrived(let link, let heads): effects.append(.snapshotArrived(link, heads))
            case .gaveUp(let link): effects.append(.gaveUp(link))
            case .compare(let link): effects.append(.compare(link))
            case .retire(let replica, let last): retire(replica, last: last, now: now, into: &effects, &out)
            case .forked(let replica): effects.append(.forked(replica))
            case .log(let severity, let text): effects.append(.log(severity, text))
            }
        }
        list.removeAll(keepingCapacity: true)
        spareEffects = list
    }

    mutating func push(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        replication.push(into: &replicationEffects, &out)
        flushReplication(now: now, into: &effects, &out)
    }

    mutating func schedule(into effects: inout [Effect]) {
        // Find the earliest timer. This runs for every write, so it avoids allocating an array.
        var due = membershipWake
        func consider(_ wake: Instant?) { if let wake { due = min(due ?? wake, wake) } }
        consider(mesh.wake)
        consider(replication.wake)
        if case .draining(let until) = phase { consider(until) }
        guard let due, due != lastWake else { return }
        lastWake = due
        effects.append(.wake(at: due))
    }
}
