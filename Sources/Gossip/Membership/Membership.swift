import CRDT

/// SWIM membership with Lifeguard, as a state machine without I/O.
///
/// The caller passes inputs and the current time, and performs the effects in order. `SWIM` wraps this type for other
/// packages. `Cluster` combines it with TCP links, which add a fallback for probes and distribute the cookies that
/// authenticate datagrams.
///
/// Probes, indirect probes, suspicion and piggybacked rumors follow "SWIM" (Das, Gupta, Motivala, DSN 2002). Local
/// health, nacks, dynamic suspicion timeouts and the buddy system follow "Lifeguard" (Dadgar et al., 2018). Neither
/// paper covers healing a partition. For that, each node keeps announcing itself to its seeds and to dead members.
package struct Membership: Sendable {
    /// The log digest and clock that pings and acks carry for `Cluster`. Membership does not interpret them.
    package struct Summary: Equatable, Sendable {
        /// The node's `ReplicatedLog.digest`.
        package var digest: UInt64
        /// The node's wall clock (`DisciplinedClock.announced`).
        package var clockMs: UInt64

        package init(digest: UInt64 = 0, clockMs: UInt64 = 0) {
            self.digest = digest
            self.clockMs = clockMs
        }
    }

    /// An event to handle. Its payload, if any, is the `bytes` argument of `handle`.
    package enum Input: Sendable {
        /// The time requested by `Effect.wake` has been reached. Extra ticks are harmless.
        case tick
        /// A datagram has arrived. The bytes are the datagram.
        case datagram(from: Address)
        /// Some frame has arrived over this peer's link. It counts as a response to a probe, but does not refute a
        /// suspicion. `nonce` identifies the process at the other end (`Member.nonce`).
        case frame(from: ReplicaID, nonce: UInt64)
        /// A member table has arrived over a link, in the format of `encodeTable`.
        case table
        /// Reports the local address of a link, at which peers can evidently reach this node, and the remote one.
        case reached(at: Address, from: Address)
        /// The machine's addresses have changed. It no longer has those in `lost`, whose ports are ignored.
        case networkChanged(lost: [Address])
        /// The node at this address discarded the last datagram and sent a challenge (`DatagramSeal`), so a pending
        /// ping must be repeated.
        case unread(at: Address)
        /// The handshake with this peer has succeeded. `cookie` is the peer's secret token, which datagrams to it must
        /// carry.
        case linked(Member, cookie: UInt64 = 0)
        /// Another process that ran under this node's id, with the given epoch (restart count), is giving up the id.
        /// This node must move to a higher epoch to override that process's state.
        case outlived(epoch: UInt64)
        /// A connection to this address led back to this node.
        case own(Address)
        /// Replaces the seed addresses.
        case seeds([Address])
        /// An operator has removed this dead member permanently.
        case remove(ReplicaID)
        /// This node's admission or health has changed.
        case declare(Admission, isImpaired: Bool)
        /// Starts a graceful leave, which ends with `Effect.left`.
        case leave
    }

    /// An action or notification for the caller. Ranges point into `Effects.bytes`.
    package enum Effect: Equatable, Sendable {
        /// Send one datagram (at most 1,400 bytes).
        case datagram(to: Address, Range<Int>)
        /// A direct probe has timed out. Ping this peer over its link, if there is one, and report any frame from it
        /// with `Input.frame`.
        case pingOverLink(ReplicaID)
        /// A member's state or attributes changed (`was` is nil for a new member), or this node's own incarnation or
        /// address did.
        case changed(Member, was: MemberState?)
        /// A dead or left member was removed from the table.
        case forgotten(Member)
        /// `absentMembers` has changed.
        case rosterChanged
        /// A member's address has been verified.
        case verified(ReplicaID)
        /// Some seeds are unresponsive. Resolve their names again, and pass any change with `Input.seeds`.
        case resolveSeeds
        /// A seed does not respond to datagrams. Open a link to it, to diagnose the reason.
        case visit(Address)
        /// An unauthenticated node may be at this address. Open a link to it, so that the handshake identifies it.
        case meet(Address)
        /// A peer's log digest and clock reading. `ageMs` is the round-trip time, so the reading is at most that old;
        /// nil if it did not come in response to the current probe.
        case summary(of: ReplicaID, Summary, ageMs: UInt64?)
        /// Another process runs under this node's id, from a copied data directory. Repeated until one of the two takes
        /// a new id.
        case cloned(epoch: UInt64, nonce: UInt64, at: Address)
        /// Call `handle` with `tick` no later than this. Replaces any earlier request.
        case wake(at: Instant)
        /// A diagnostic message for operators.
        case log(Severity, String)
        /// The leave is complete. Further inputs are ignored.
        case left
    }

    /// The buffers that every call appends to. The caller empties and reuses them.
    package struct Effects: Sendable {
        package var list: [Effect] = []
        /// The bytes that ranges in `list` point into.
        package var bytes: [UInt8] = []

        package init() {}

        /// Empties both buffers and keeps their memory.
        package mutating func removeAll() {
            list.removeAll(keepingCapacity: true)
            bytes.removeAll(keepingCapacity: true)
        }
    }

    /// Limits on the memory and traffic that other nodes can cause.
    package struct Limits: Equatable, Sendable {
        /// The maximum size of the member table, including this node.
        package var members = 16_384
        /// The number of members on the `Roster` from which new nodes are refused, because every node keeps a link to
        /// every other one.
        package var roster = 128
        /// The maximum number of dead, left and removed members. Above it, those closest to expiry are dropped.
        package var gone = 4_096
        /// The maximum number of concurrent indirect probes for other members.
        package var relays = 256
        /// The maximum number of addresses in one round of announcements.
        package var announces = 32
        /// The responses to an unverified sender total at most this multiple of its datagram's size. This prevents
        /// amplification attacks, as in RFC 9000, section 8.1.
        package var amplificationFactor = 3
        /// The maximum number of datagrams that send the member table to a new member. The full table follows over a
        /// link.
        package var welcomeDatagrams = 8
        /// How long a dead durable member stays in the table. The profile does not scale this.
        package var forgetAfterMs: UInt64 = 72 * 3_600_000
        /// How long a dead member without a disk stays in the table. The profile scales this.
        package var forgetVolatileAfterMs: UInt64 = 300_000

        package init() {}
    }

    /// Cumulative counters, for metrics.
    package struct Counters: Equatable, Sendable {
        package var datagramsSent = 0
        package var bytesSent = 0
        /// Datagrams received, valid or not.
        package var datagramsReceived = 0
        /// Damaged datagrams and member tables.
        package var malformed = 0
        /// Datagrams in a version that this node does not support.
        package var foreignVersion = 0
        /// Datagrams not sent because the peer and this node have no version in common.
        package var noCommonVersion = 0
        /// Datagrams of another cluster.
        package var foreignCluster = 0
        /// Datagrams of an unknown type.
        package var unknownType = 0
        /// Datagrams that were ignored as outdated or unauthenticated, including late acks.
        package var stale = 0
        package var probes = 0
        package var probesSucceeded = 0
        /// Probes without a direct or indirect ack.
        package var probesFailed = 0
        /// Suspicions started, plus confirmations of them.
        package var suspicions = 0
        /// Transitions of a member to the dead state.
        package var deaths = 0
        /// Accusations that this node refuted.
        package var refutations = 0
        /// Calls that came more than half a probe timeout after the requested wake time.
        package var stalls = 0
        /// Members, pings and announcements refused because of a limit.
        package var refused = 0

        package init() {}
    }

    /// How this node first learned of a member.
    package enum Finding: String, Sendable {
        /// The member has a seed's address, or responded at one.
        case join
        /// The member introduced itself while this node was running multicast discovery.
        case discovery
        /// The member introduced itself.
        case itself
        /// Another member reported it.
        case gossip
        /// The member was in the roster that this node stored before it restarted.
        case memory
    }

    typealias Record = MemberTable.Record

    /// A seed address, and the member that last responded there. That member may advertise a different address.
    struct Seed: Sendable {
        let address: Address
        var respondedBy: ReplicaID?
        /// The sender of the last unauthenticated response from this address. A seed that advertises a different
        /// address responds without this node's secret token. Such a response can be forged, so it is used only to
        /// report how a member was found (`finding`).
        var claimedBy: ReplicaID?
        /// Whether the seed is this node itself.
        var isMe = false
    }

    /// Why this node advertises its address, which decides whether a peer's observation replaces it.
    enum AddressSource: Sendable {
        case configured
        /// The node listens on a wildcard address, and has none to advertise yet.
        case unknown
        /// Only a process on this machine has seen it, maybe on a private bridge. Another machine knows better.
        case thisMachine
        case otherMachine
        /// The machine no longer has it.
        case lost
    }

    enum Phase: Equatable, Sendable {
        case present
        case leaving(rounds: Int)
        case gone
    }

    /// This node.
    package internal(set) var me: Member
    var addressSource: AddressSource
    package let profile: Profile
    package let limits: Limits
    package internal(set) var localHealth = LocalHealth()
    package internal(set) var counters = Counters()

    let clusterHash: UInt64
    /// A secret that authenticates datagrams. Peers receive it over their links, and a datagram can change the member
    /// table only if it carries this value. With 0, every datagram is trusted, which is how `SWIM` runs without links.
    /// A node takes a new one when it starts, and when it enters a cluster.
    package let cookie: UInt64
    /// The value that this node puts in a datagram when it does not know the receiver's secret token (`cookie`). If the
    /// datagram loops back, this node recognises it by this value. It is a hash of this node's own token, which is thus
    /// not revealed.
    var echo: UInt64 { XXH64.avalanche(cookie) ^ cookie }
    var rng: SeededRandom
    var records: MemberTable
    /// Members that have been down so long that they expired from `records`, but still belong to the cluster
    /// (`Roster`). There are at most `Limits.gone`.
    var absent: [ReplicaID: Member] = [:]
    /// Names that several running nodes use. This is common, because nodes on one host have the same default name.
    var sharedNames: Set<String> = []
    /// The durable members that other nodes have replaced. `Cluster` records, stores and exchanges them.
    var replaced = ReplacedMembers()
    /// Members that were sent a correction of their outdated rumors during the last gossip interval. Used for rate
    /// limiting.
    var corrected: [(replica: ReplicaID, at: Instant)] = []
    var seeds: [Seed]
    var rumors = RumorQueue()
    var summary = Summary()
    var phase = Phase.present

    var probe: Probe?
    var ring = ProbeRing()
    var relays: [Relay] = []
    var checks: [AddressCheck] = []
    var suspicions = Suspicions()
    /// The index of the suspicion that the next datagram retransmits first.
    var nextRepeated = 0
    /// The number of pings sent, plus a random initial value.
    var pingCount: UInt64

    var nextProbe: Instant
    var nextGossip: Instant
    var nextAnnounce: Instant
    var nextQuery: Instant
    var nextPull: Instant
    var announceRounds = 0
    /// Whether this node uses multicast discovery while it is alone. The next two fields count and schedule the
    /// attempts.
    var searchesNetwork = false
    var searches = 0
    var nextSearch = Instant(microseconds: 0)
    /// The time since which peers' table hashes have differed from this node's; nil after a match.
    var differsSince: Instant?
    /// The time in the last `Effect.wake`; nil if no wake is pending.
    var requestedWake: Instant?
    var lastClone: Instant?
    /// The minimum number of probe intervals between two reports of a clone.
    static let cloneVisits: UInt64 = 5
    /// Set while a datagram is being handled: its source address, the sender's protocol versions and secret token, and
    /// the bytes that responses may still use.
    var responding: (from: Address, protocols: Versions, cookie: UInt64, budget: Int)?
    /// The maximum datagram size, reduced by the encryption overhead if there is any.
    var datagramBytes = Datagram.sizeLimit
    /// The size limit of the datagram that is being encoded.
    var sizeLimit = Datagram.sizeLimit
    /// Whether the datagram that is being encoded goes to an authenticated member, so that its rumors may include the
    /// members' secret tokens (`cookie`).
    var includesCookies = false
    var logThrottle = LogThrottle<ReplicaID>()
    /// Its subject is a stall's order of magnitude, so that short stalls do not hide a long one.
    var stallLogThrottle = LogThrottle<Int>()
    /// When unresponsive seeds and unverified dead members are next contacted.
    var nextVisit: Instant

    /// Creates the membership of a starting node. If the address of `me` is unspecific, it is completed from peers'
    /// observations. A zero nonce is replaced by a random one. The first `tick` announces the node to the seeds and the
    /// members stored before a restart (`remembered`), which count as dead until they respond.
    package init(
        me: Member, seeds: [Address], remembered: [Member] = [], cluster: String, cookie: UInt64 = 0, profile: Profile,
        limits: Limits = Limits(), rng: SeededRandom,
        now: Instant
    ) {
        self.rng = rng
        self.cookie = cookie
        self.me = me
        self.me.state = .alive
        self.me.since = now
        addressSource = me.gossip.isSpecific ? .configured : .unknown
        if me.nonce == 0 { self.me.nonce = self.rng.next() | 1 }
        records = MemberTable(me: me)
        self.profile = profile
        self.limits = limits
        self.seeds = Self.seeds(at: seeds, limits)
        clusterHash = XXH64.hash(Array(cluster.utf8).span.bytes)
        pingCount = self.rng.next()
        nextProbe = now.advanced(milliseconds: self.rng.below(profile.probeIntervalMs + 1))
        nextGossip = now
        nextAnnounce = now
        nextQuery = now
        nextPull = now
        nextVisit = now.advanced(milliseconds: profile.announceIntervalMs)
        for member in remembered.prefix(limits.gone)
        where index(of: member.replica) == nil && member.replica != me.replica {
            remember(member, now: now)
        }
    }

    /// Handles one input and appends its effects. `bytes` is the input's payload, and `summary` is this node's current
    /// log digest and clock reading.
    package mutating func handle(
        _ input: Input, _ bytes: RawSpan, summary: Summary, now: Instant, into effects: inout Effects
    ) {
        guard phase != .gone else { return }
        self.summary = summary
        noticeStall(now: now, into: &effects)
        switch input {
        case .tick:
            tick(now: now, into: &effects)
            requestedWake = nil
        case .datagram(let from):
            receive(bytes, from: from, now: now, into: &effects)
        case .frame(let replica, let nonce):
            // Hot path: this runs for every frame on every link, and few frames end a probe.
            guard isProbing(replica, nonce: nonce) else { return }
            completeProbe(viaLink: true, now: now, into: &effects)
        case .table:
            learnTable(bytes, now: now, into: &effects)
        case .reached(let address, let peer): adoptAddress(address, seenFrom: peer, into: &effects)
        case .networkChanged(let lost): noteNetworkChange(lost: lost, now: now)
        case .linked(let member, let cookie):
            meet(member, now: now, into: &effects)
            if let at = index(of: member.replica) { records[at].cookie = cookie }
        case .unread(let address): repeatPing(to: address, now: now, into: &effects)
        case .outlived(let epoch):
            advanceEpoch(epoch: epoch, "another process with this node's id is switching to a new id", into: &effects)
        case .own(let address):
            for i in seeds.indices where seeds[i].address == address { seeds[i].isMe = true }
        case .seeds(let addresses): setSeeds(addresses, now: now)
        case .remove(let replica): remove(replica, now: now, into: &effects)
        case .declare(let admission, let isImpaired):
            declare(admission, isImpaired: isImpaired, into: &effects)
        case .leave:
            startLeaving(now: now, into: &effects)
        }
        assert(phase != .present || me.state == .alive, "a peer never believes itself suspect or dead")
        schedule(now: now, into: &effects)
    }

    private mutating func tick(now: Instant, into effects: inout Effects) {
        guard phase == .present else { return sendLeaveMessages(now: now, into: &effects) }
        advanceProbe(now: now, into: &effects)
        expireSuspicions(now: now, into: &effects)
        sendNacks(now: now, into: &effects)
        if now >= nextAnnounce {
            forget(now: now, into: &effects)
            announceRound(now: now, into: &effects)
        }
        gossip(now: now, into: &effects)
    }

    /// Detects that this process was stalled, and postpones all deadlines accordingly, so that a local pause does not
    /// make other members look dead.
    private mutating func noticeStall(now: Instant, into effects: inout Effects) {
        guard let requestedWake, now.milliseconds(since: requestedWake) > profile.probeTimeoutMs / 2 else { return }
        let lateMs = now.milliseconds(since: requestedWake)
        counters.stalls += 1
        localHealth.worsen()
        // Add one probe timeout, because acks may still be queued in the socket.
        let shiftMs = lateMs + profile.probeTimeoutMs
        probe?.shift(byMs: shiftMs)
        nextProbe = nextProbe.advanced(milliseconds: shiftMs)
        suspicions.shift(byMs: shiftMs)
        for i in relays.indices { relays[i].nackAt = relays[i].nackAt.advanced(milliseconds: shiftMs) }
        self.requestedWake = now
        effects.list.append(
            .log(
                stallLogThrottle.isDue(String(lateMs).count, now: now) ? .warning : .debug,
                "the event loop was \(lateMs) ms late; no member is suspected because of it (is the machine overloaded?)"
            )
        )
    }

    private mutating func schedule(now: Instant, into effects: inout Effects) {
        var next: Instant
        switch phase {
        case .gone: return
        case .leaving: next = nextGossip
        case .present:
            next = min(probe?.nextStep ?? nextProbe, nextAnnounce)
            if !rumors.isEmpty, census.present > 0 || records.indices.contains(where: { receivesGossip($0, now: now) })
            {
                next = min(next, nextGossip)
            }
            for relay in relays { next = min(next, relay.nackAt) }
            if !suspicions.isEmpty, let due = suspicions.deadline(suspicionTimes) { next = min(next, due) }
        }
        next = max(next, now)
        guard next != requestedWake else { return }
        requestedWake = next
        effects.list.append(.wake(at: next))
    }
}

extension Membership {
    /// The ids of this node and of the members that are present.
    package var presentNodes: Set<ReplicaID> {
        var nodes: Set = [me.replica]
        for at in records.indices where records[at].member.isPresent { nodes.insert(records[at].member.replica) }
        return nodes
    }

    /// All known members but the removed ones, ordered by replica, this node included.
    package var members: [Member] {
        var all = records.map(\.member)
        all.insert(me, at: records.position(of: me.replica))
        all.removeAll { $0.state == .removed }
        return all
    }

    /// Whether some other member is present, or this node itself is its only seed.
    package var hasJoined: Bool {
        census.present > 0 || !seeds.isEmpty && seeds.allSatisfy { $0.isMe || $0.address == me.gossip }
    }

    /// The known state of one member, this node included; nil if it is unknown.
    package func member(_ replica: ReplicaID) -> Member? {
        replica == me.replica ? me : index(of: replica).map { records[$0].member }
    }

    /// Whether no member is dead, and every seed is either this node or a present member.
    package var isComplete: Bool {
        (census.present == records.count || !records.contains { $0.member.state == .dead }) && hasMetSeeds
    }

    /// Whether every seed is either this node or a present member.
    package var hasMetSeeds: Bool {
        seeds.allSatisfy {
            $0.isMe || $0.address == me.gossip || isPresent(at: $0.address) || isPresent($0.respondedBy)
        }
    }

    /// Whether a peer is one of the seeds. `dialled` is the address at which this node has called it, if it has.
    func isSeed(_ peer: Member, dialled: Address?) -> Bool {
        seeds.contains { $0.address == dialled || $0.address == peer.gossip || $0.claimedBy == peer.replica }
    }

    func isPresent(at address: Address) -> Bool {
        records.all(at: address).contains { $0.member.isPresent }
    }

    /// How this node learned of a member; nil for itself and for unknown ids. A seed always counts as `join`.
    package func finding(_ replica: ReplicaID) -> Finding? {
        guard let record = index(of: replica).map({ records[$0] }) else { return nil }
        let isSeed = seeds.contains {
            $0.address == record.member.gossip || ($0.respondedBy ?? $0.claimedBy) == replica
        }
        return isSeed ? .join : record.finding
    }

    func isVerified(_ replica: ReplicaID) -> Bool { index(of: replica).map { records[$0].isVerified } ?? false }

    /// The number of alive members, this node included.
    package var aliveCount: Int { census.alive + (me.state == .alive ? 1 : 0) }

    /// The number of alive and suspect members, this node included.
    package var presentCount: Int { census.present + (me.isPresent ? 1 : 0) }

    var census: MemberTable.Census { records.census }

    func index(of replica: ReplicaID) -> Int? { records.index(of: replica) }

    /// The ids of the other present members, in order.
    var presentPeers: [ReplicaID] {
        records.indices.filter { records[$0].member.isPresent }.map { records[$0].member.replica }
    }

    /// The other members, grouped by whether their entries may still arrive and whether they may still write.
    /// Replication uses this to decide which data it can garbage-collect.
    var others: Replication.Others {
        var (known, writing): ([ReplicaID], [ReplicaID]) = ([], [])
        for at in records.indices where records[at].member.state != .removed {
            var mayWrite = true
            if !records[at].member.isPresent {
                let member = records[at].member
                mayWrite = member.state != .left || member.isDurable
                // Skip a dead member whose address another process now uses. It is gone permanently, or will return at
                // another address.
                if mayWrite, member.gossip == me.gossip || isPresent(at: member.gossip) { continue }
                // A replaced member stays off the roster while its successor is down, so no operator would remove it.
                if member.isDurable, isReplaced(member) { continue }
            }
            known.append(records[at].member.replica)
            if mayWrite { writing.append(records[at].member.replica) }
        }
        return Replication.Others(known: known, writing: writing, present: presentPeers)
    }

    /// Scales a duration for `Profile.lan` to the current profile, in proportion to the probe interval.
    func scaled(_ lanMs: UInt64) -> UInt64 { max(1, lanMs * profile.probeIntervalMs / Profile.lan.probeIntervalMs) }
}
