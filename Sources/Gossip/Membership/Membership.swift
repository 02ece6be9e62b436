import CRDT

/// SWIM membership with Lifeguard, as a value. Sockets, clock and randomness stay outside: the caller passes inputs and
/// the current time, and carries out the effects in order.
///
/// Das, Gupta, Motivala: "SWIM" (DSN 2002) for probes, indirect probes, suspicion and piggybacked rumors. Dadgar et
/// al.: "Lifeguard" (2018) for local health, nacks, shorter suspicion and telling the suspect first. Neither paper says
/// how a partition heals. Here each node keeps announcing itself to seeds and dead members.
package struct Membership: Sendable {
    /// The state of a node's logs and clock, on every probe and answer. Membership only carries it.
    package struct Summary: Equatable, Sendable {
        /// A hash of the node's logs: how far each was read, and the content (`ReplicatedLog.digest`).
        package var digest: UInt64
        /// The node's wall clock (`DisciplinedClock.announced`).
        package var clockMs: UInt64

        /// A summary from its parts.
        package init(digest: UInt64 = 0, clockMs: UInt64 = 0) {
            self.digest = digest
            self.clockMs = clockMs
        }
    }

    /// Something that happened. Bytes that belong to an input are passed beside it.
    package enum Input: Sendable {
        /// The time asked for by `Effect.wake` has come. An additional tick does no harm.
        case tick
        /// A datagram has arrived. The bytes are the datagram.
        case datagram(from: Address)
        /// A frame of any type has arrived over the link of this peer. It answers a probe, but refutes no suspicion.
        case frame(from: ReplicaID)
        /// A member table has arrived over a link. The bytes are what `encodeTable` wrote.
        case table
        /// Peers reach this node at this address: a link of theirs ends there. Any port.
        case reached(at: Address)
        /// Whoever is at this address has not read what was sent there last.
        case unread(at: Address)
        /// The handshake with this peer has succeeded on a link.
        /// With `cookie`, which the peer gave this node there, datagrams to it prove who sends them.
        case linked(Member, cookie: UInt64 = 0)
        /// Another process under this node's id, which ran in this epoch, gives up the id.
        case outlived(epoch: UInt64)
        /// This node itself answers at this address.
        case own(Address)
        /// The seeds have other addresses now.
        case seeds([Address])
        /// An operator says that this dead member will not come back.
        case remove(ReplicaID)
        /// This node has become a voter, or its health has changed.
        case declare(isPending: Bool, isImpaired: Bool)
        /// Ask a member whether it has stored the roster with this hash, or confirm that to it (`RollCall`).
        case roll(ReplicaID, roster: UInt64, isAnswer: Bool)
        /// This node leaves: send goodbyes, then emit `Effect.left`.
        case leave
    }

    /// Something the caller has to do or to know, in order. Ranges point into `Effects.bytes`.
    package enum Effect: Equatable, Sendable {
        /// Send one datagram (at most 1,400 bytes).
        case datagram(to: Address, Range<Int>)
        /// A probe by datagram got no answer. Ping this peer over its link, if there is one; any frame from it answers
        /// the probe (`Input.frame`).
        case askLink(ReplicaID)
        /// A member calls the roll, or answers a call (`Input.roll`).
        case roll(ReplicaID, roster: UInt64, isAnswer: Bool)
        /// A member's state or attributes changed (`was` is nil for a new member), or this node's own incarnation or
        /// address did.
        case changed(Member, was: MemberState?)
        /// A dead or left member was removed from the table.
        case forgotten(Member)
        /// `absentMembers` has changed.
        case rosterChanged
        /// A member has answered at its address for the first time.
        case proven(ReplicaID)
        /// This node looks for its seeds. Resolve their names again, and pass what has changed with `Input.seeds`.
        case seek
        /// A seed does not answer. Open a link to it, which says why.
        case visit(Address)
        /// Somebody unknown speaks from this address. Open a link to it, which says who.
        case meet(Address)
        /// A peer's summary. It is at most `ageMs` old; nil if no round trip limits its age.
        case summary(of: ReplicaID, Summary, ageMs: UInt64?)
        /// Another process runs under this node's id, from a copied data directory. Repeated until one of the two takes
        /// a new id.
        case cloned(epoch: UInt64, nonce: UInt64, at: Address)
        /// Call `handle` with `tick` at this time or earlier. The latest one counts.
        case wake(at: Instant)
        /// One line for the log.
        case log(Severity, String)
        /// The goodbyes have been sent. Membership sends and accepts nothing any more.
        case left
    }

    /// The buffers that every call appends to. The caller empties and reuses them.
    package struct Effects: Sendable {
        /// What to do, in order.
        package var list: [Effect] = []
        /// The bytes that ranges in `list` point into.
        package var bytes: [UInt8] = []

        /// Empty buffers.
        package init() {}

        /// Empties both buffers and keeps their memory.
        package mutating func removeAll() {
            list.removeAll(keepingCapacity: true)
            bytes.removeAll(keepingCapacity: true)
        }
    }

    /// Bounds on the memory about other members.
    package struct Limits: Equatable, Sendable {
        /// Members known at once.
        package var members = 16_384
        /// Dead and left members among them. Beyond it, those that expire first are removed.
        package var gone = 4_096
        /// Pings carried out for other members at once.
        package var relays = 256
        /// Addresses that one round of announcements reaches.
        package var announces = 32
        /// The answers to a stranger's datagram together have at most so many times its size, so that nobody can use this
        /// node to flood another address. RFC 9000, section 8.1, sets the same limit.
        package var answerFactor = 3
        /// Datagrams that tell a new member about the others. A link carries the whole table later.
        package var welcomeDatagrams = 8
        /// A dead durable member is known for this long, in milliseconds. The profile does not scale it.
        package var forgetAfterMs: UInt64 = 72 * 3_600_000
        /// A dead member without a disk is known for this long, in milliseconds. The profile scales it.
        package var forgetVolatileAfterMs: UInt64 = 300_000

        /// The defaults.
        package init() {}
    }

    /// Counts since the start, for metrics.
    package struct Counters: Equatable, Sendable {
        /// Datagrams sent.
        package var datagramsSent = 0
        /// Bytes of all datagrams sent.
        package var bytesSent = 0
        /// Datagrams received, valid or not.
        package var datagramsReceived = 0
        /// Damaged datagrams and member tables.
        package var malformed = 0
        /// Datagrams in a version that this node does not speak.
        package var foreignVersion = 0
        /// Datagrams not sent because the peer and this node have no version in common.
        package var unspeakable = 0
        /// Datagrams of another cluster.
        package var foreignCluster = 0
        /// Datagrams of an unknown type.
        package var unknownType = 0
        /// Datagrams from an earlier start of their sender, and late answers.
        package var stale = 0
        /// Probes started.
        package var probes = 0
        /// Probes without an answer, direct or indirect.
        package var probesFailed = 0
        /// Suspicions that this node began or joined.
        package var suspicions = 0
        /// Times a member came to be believed dead.
        package var deaths = 0
        /// Accusations that this node refuted.
        package var refutations = 0
        /// Times the caller called much later than asked.
        package var stalls = 0
        /// Members, pings and announcements refused because of a limit.
        package var refused = 0

        /// All zero.
        package init() {}
    }

    /// How this node came to know a member.
    package enum Finding: String, Sendable {
        /// It has the address of a seed, or has answered there.
        case join
        /// It answered a question to the whole network.
        case discovery
        /// It introduced itself.
        case itself
        /// Another member told of it.
        case gossip
        /// It was known at an earlier start.
        case memory
    }

    typealias Record = MemberTable.Record

    /// A seed, and the member that answered there last. The member may advertise another address than the seed's.
    struct Seed: Sendable {
        let address: Address
        var answeredBy: ReplicaID?
        /// The sender of the last answer from there that had no cookie. A seed answers that way if it advertises another
        /// address. Such an answer can be forged, so only `finding` uses this.
        var claimedBy: ReplicaID?
        /// Whether the seed is this node itself.
        var isMe = false
    }

    enum Phase: Equatable, Sendable {
        case present
        case leaving(rounds: Int)
        case gone
    }

    /// This node.
    package internal(set) var me: Member
    /// Timing.
    package let profile: Profile
    /// Bounds on the memory about other members.
    package let limits: Limits
    /// How far this node distrusts its own timing.
    package internal(set) var localHealth = LocalHealth()
    /// Counts since the start.
    package internal(set) var counters = Counters()

    let clusterHash: UInt64
    /// A secret of this process, which it tells its peers over their links. Anybody can write anything into a datagram, so only
    /// what comes with the cookie counts. 0: every datagram counts, for tests without links.
    package let cookie: UInt64
    /// What a datagram carries to an address whose cookie is not known. If that is this node's own address, it recognises the
    /// datagram by it. It does not give away the cookie.
    var echo: UInt64 { XXH64.avalanche(cookie) ^ cookie }
    var dice: Dice
    var records: MemberTable
    /// Members of the roster that have been gone for too long to be in `records`. There are at most `Limits.gone`.
    var absent: [ReplicaID: Member] = [:]
    /// The names under which this node has seen two nodes run at once, as nodes on one host do by default.
    var sharedNames: Set<String> = []
    /// Members that were sent a state that they disagree with, during the last gossip interval.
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
    /// The suspicion that the next datagram repeats first.
    var nextRepeated = 0
    /// Pings sent, from a random number on.
    var pingCount: UInt64

    var nextProbe: Instant
    var nextGossip: Instant
    var nextAnnounce: Instant
    var nextQuery: Instant
    var nextPull: Instant
    var announceRounds = 0
    /// While this node is alone, it asks by multicast who is there: how often it did, and when it does again.
    var searchesNetwork = false
    var searches = 0
    var nextSearch = Instant(microseconds: 0)
    /// Since when all table hashes of peers differ from this node's.
    var differsSince: Instant?
    /// The last time given with `wake`; nil before the first.
    var asked: Instant?
    var lastClone: Instant?
    /// The caller visits a clone once in so many probe intervals.
    static let cloneVisits: UInt64 = 5
    /// While a datagram is being answered: its source address, the versions that its sender speaks, what the sender expects in
    /// datagrams, and how many bytes the answers may have.
    var answering: (from: Address, protocols: Versions, cookie: UInt64, budget: Int)?
    /// The most bytes of a datagram.
    var datagramBytes = Datagram.sizeLimit
    /// The most bytes of the datagram that is being written.
    var sizeLimit = Datagram.sizeLimit
    /// Whether the receiver of that datagram is a member, which may know what others expect.
    var tellsCookies = false
    var complaints = Complaints<ReplicaID>()
    /// When seeds that do not answer are visited next.
    var nextVisit: Instant

    /// A node that starts now. Peers fill in an unspecific address of `me`, and a nonce of zero is drawn here. The
    /// first `tick` announces the node to the seeds and to the remembered members, which count as dead until they
    /// answer.
    package init(
        me: Member, seeds: [Address], remembered: [Member] = [], cluster: String, cookie: UInt64 = 0, profile: Profile,
        limits: Limits = Limits(), dice: Dice,
        now: Instant
    ) {
        self.dice = dice
        self.cookie = cookie
        self.me = me
        self.me.state = .alive
        self.me.since = now
        if me.nonce == 0 { self.me.nonce = self.dice.next() | 1 }
        records = MemberTable(me: me)
        self.profile = profile
        self.limits = limits
        self.seeds = Self.seeds(at: seeds, limits)
        clusterHash = XXH64.hash(Array(cluster.utf8).span.bytes)
        pingCount = self.dice.next()
        nextProbe = now.advanced(milliseconds: self.dice.below(profile.probeIntervalMs + 1))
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

    /// Handles one input. `bytes` belong to the input; `summary` is this node's present one; effects are appended.
    package mutating func handle(
        _ input: Input, _ bytes: RawSpan, summary: Summary, now: Instant, into effects: inout Effects
    ) {
        guard phase != .gone else { return }
        self.summary = summary
        noticeStall(now: now, into: &effects)
        switch input {
        case .tick:
            tick(now: now, into: &effects)
            asked = nil
        case .datagram(let from):
            receive(bytes, from: from, now: now, into: &effects)
        case .frame(from: let replica):
            // The hot path: every frame of every link comes here, and few of them answer a probe.
            guard probe?.target == replica else { return }
            answered(viaLink: true, now: now, into: &effects)
        case .table:
            learnTable(bytes, now: now, into: &effects)
        case .reached(let address): adoptAddress(address, now: now, into: &effects)
        case .linked(let member, let cookie):
            meet(member, now: now, into: &effects)
            if let at = index(of: member.replica) { records[at].cookie = cookie }
        case .unread(let address): repeatPing(to: address, now: now, into: &effects)
        case .outlived(let epoch):
            outlive(epoch: epoch, "another process under this node's id gives it up", into: &effects)
        case .own(let address):
            for i in seeds.indices where seeds[i].address == address { seeds[i].isMe = true }
        case .seeds(let addresses): setSeeds(addresses, now: now)
        case .remove(let replica): remove(replica, now: now, into: &effects)
        case .declare(let isPending, let isImpaired):
            declare(isPending: isPending, isImpaired: isImpaired, into: &effects)
        case .roll(let replica, let roster, let isAnswer):
            guard phase == .present, let address = member(replica)?.gossip else { break }
            let message: Message = isAnswer ? .recorded(roster: roster) : .rollCall(roster: roster)
            send(message, to: address, first: myRumor, now: now, into: &effects)
        case .leave:
            startLeaving(now: now, into: &effects)
        }
        assert(phase != .present || me.state == .alive, "a peer never believes itself suspect or dead")
        schedule(now: now, into: &effects)
    }

    private mutating func tick(now: Instant, into effects: inout Effects) {
        guard phase == .present else { return sayGoodbye(now: now, into: &effects) }
        advanceProbe(now: now, into: &effects)
        expireSuspicions(now: now, into: &effects)
        sendNacks(now: now, into: &effects)
        if now >= nextAnnounce {
            forget(now: now, into: &effects)
            announceRound(now: now, into: &effects)
        }
        gossip(now: now, into: &effects)
    }

    /// Moves all deadlines by the time for which this process did not run. Other members are not blamed for it.
    private mutating func noticeStall(now: Instant, into effects: inout Effects) {
        guard let asked, now.milliseconds(since: asked) > profile.probeTimeoutMs / 2 else { return }
        let lateMs = now.milliseconds(since: asked)
        counters.stalls += 1
        localHealth.worsen()
        // Adds one timeout, because answers may still wait in the socket.
        let shiftMs = lateMs + profile.probeTimeoutMs
        probe?.shift(byMs: shiftMs)
        nextProbe = nextProbe.advanced(milliseconds: shiftMs)
        suspicions.shift(byMs: shiftMs)
        for i in relays.indices { relays[i].nackAt = relays[i].nackAt.advanced(milliseconds: shiftMs) }
        self.asked = now
        effects.list.append(
            .log(
                .warning, "the event loop came \(lateMs) ms late; nobody is accused for it (is the machine overloaded?)"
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
        guard next != asked else { return }
        asked = next
        effects.list.append(.wake(at: next))
    }
}

extension Membership {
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

    /// Whether nobody is missing who is known to be away: no member is dead, and a present one answers at every seed.
    package var isWhole: Bool {
        (census.present == records.count || !records.beliefs.contains { $0.state == .dead })
            && seeds.allSatisfy { $0.isMe || isPresent(at: $0.address) || isPresent($0.answeredBy) }
    }

    /// Whether a present member has this address.
    func isPresent(at address: Address) -> Bool {
        records.all(at: address).contains { $0.member.isPresent }
    }

    /// How this node came to know a member; nil for itself. A seed counts as `join` even if it was first heard of otherwise.
    package func finding(_ replica: ReplicaID) -> Finding? {
        guard let record = index(of: replica).map({ records[$0] }) else { return nil }
        let isSeed = seeds.contains { $0.address == record.member.gossip || ($0.answeredBy ?? $0.claimedBy) == replica }
        return isSeed ? .join : record.finding
    }

    /// Whether a member has answered at its address.
    func isProven(_ replica: ReplicaID) -> Bool { index(of: replica).map { records[$0].isProven } ?? false }

    /// The number of alive members, this node included.
    package var aliveCount: Int { census.alive + (me.state == .alive ? 1 : 0) }

    /// The number of alive and suspect members, this node included.
    package var presentCount: Int { census.present + (me.isPresent ? 1 : 0) }

    var census: MemberTable.Census { records.census }

    func index(of replica: ReplicaID) -> Int? { records.index(of: replica) }

    /// The ids of the other present members, in order.
    var presentPeers: [ReplicaID] {
        records.indices.filter { records.beliefs[$0].isPresent }.map { records.replica($0) }
    }

    /// The other members, in the groups that replication needs.
    var others: Replication.Others {
        var (known, writing): ([ReplicaID], [ReplicaID]) = ([], [])
        for at in records.indices where records.beliefs[at].state != .removed {
            var mayWrite = true
            if !records.beliefs[at].isPresent {
                let member = records[at].member
                mayWrite = member.state != .left || member.isDurable
                // If another process runs at a dead member's address, the member is gone for good, or returns elsewhere.
                if mayWrite, member.gossip == me.gossip || isPresent(at: member.gossip) { continue }
            }
            known.append(records.replica(at))
            if mayWrite { writing.append(records.replica(at)) }
        }
        return Replication.Others(known: known, writing: writing, present: presentPeers)
    }

    /// Takes all members of a directory for alive, in place of those known so far.
    mutating func assume(_ directory: MemberDirectory, now: Instant) {
        records = MemberTable(me: me, among: directory, now: now)
        ring = ProbeRing(presentPeers.shuffled(using: &dice))
    }

    /// Draws a present member at random; nil if there is none besides these.
    mutating func drawPresent(besides taken: Set<ReplicaID>) -> Member? {
        guard !records.isEmpty else { return nil }
        // Nearly all are present, so a few attempts find one.
        let start = Int(dice.below(UInt64(records.count)))
        for step in records.indices {
            let member = records[(start + step) % records.count].member
            if member.isPresent, !taken.contains(member.replica) { return member }
        }
        return nil
    }

    /// Scales a time that the profile does not hold, given for a LAN, to this profile.
    func scaled(_ lanMs: UInt64) -> UInt64 { max(1, lanMs * profile.probeIntervalMs / Profile.lan.probeIntervalMs) }
}
