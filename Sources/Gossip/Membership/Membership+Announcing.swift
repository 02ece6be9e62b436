import CRDT

/// Joining, healing partitions, spreading rumors and leaving.
extension Membership {
    /// Announces this node to unresponsive seeds and to dead members that have not been removed. The rounds never stop,
    /// so partitions heal automatically.
    mutating func announceRound(now: Instant, into effects: inout Effects) {
        let unanswered = seeds.filter { !$0.isMe && !isPresent($0.respondedBy) }.map(\.address)
        if !unanswered.isEmpty { effects.list.append(.resolveSeeds) }
        // Unverified addresses may be forged, so they are contacted less often.
        let isUnverifiedDue = now >= nextVisit
        var dead: [Address] = []
        if census.present < records.count {
            dead = sample(limits.announces * 4) { $0.member.state == .dead && ($0.isVerified || isUnverifiedDue) }.map(
                \.member.gossip)
        }
        if isUnverifiedDue {
            dead += absentMembers.map(\.gossip)
            nextVisit = now.advanced(milliseconds: profile.visitIntervalMs)
            // Diagnose only seeds that have never responded. If one has responded before, its failure is already logged
            // as the death of a member.
            for seed in seeds
            where announceRounds > 0 && !seed.isMe && seed.address != me.gossip && seed.respondedBy == nil
                && !isPresent(at: seed.address)
            {
                effects.list.append(.visit(seed.address))
            }
        }
        var order = Set(unanswered + dead).filter { $0 != me.gossip && !isPresent(at: $0) }.sorted()
        if order.count > limits.announces {
            order.shuffle(using: &rng)
            order.removeLast(order.count - limits.announces)
        }
        for address in order { announce(to: address, wantsTable: true, now: now, into: &effects) }
        searchNetwork(now: now, into: &effects)

        // Datagrams can be lost, so the second round also tries a TCP link.
        if announceRounds == 1 {
            for address in unanswered where address != me.gossip { effects.list.append(.meet(address)) }
        }

        // The first two rounds follow quickly: if all nodes start at once, the seeds may not be up yet.
        let pauseMs =
            switch announceRounds {
            case 0: profile.dialIntervalMs / 4
            case 1: profile.dialIntervalMs / 2
            default: profile.announceIntervalMs
            }
        announceRounds = min(announceRounds + 1, 2)
        // Add a jitter of ±25 %, so that the rounds of different nodes do not synchronise.
        nextAnnounce = now.advanced(milliseconds: pauseMs * 3 / 4 + rng.below(pauseMs / 2 + 1))
    }

    /// Returns the members that satisfy `fits`, or a random sample of `count` of them if the table is larger than that.
    private mutating func sample(_ count: Int, where fits: (Record) -> Bool) -> [Record] {
        let table = records
        let found =
            table.count > count
            ? table.draw(count, &rng) { fits(table[$0]) }
            : table.indices.filter { fits(table[$0]) }
        return found.map { table[$0] }
    }

    /// Sends a multicast announcement in the first three rounds, and then once a minute. Only a node without peers does
    /// this, so two running clusters never merge through discovery.
    private mutating func searchNetwork(now: Instant, into effects: inout Effects) {
        guard searchesNetwork else { return }
        guard census.present == 0 else { return searches = 0 }
        guard searches < 3 || now >= nextSearch else { return }
        searches += 1
        nextSearch = now.advanced(milliseconds: 60_000)
        announce(to: .multicastGroup(port: me.gossip.port), now: now, into: &effects)
    }

    static func seeds(at addresses: [Address], _ limits: Limits) -> [Seed] {
        Set(addresses).filter(\.isSpecific).sorted().prefix(limits.members).map { Seed(address: $0) }
    }

    /// Replaces the seeds, and schedules an immediate announcement if any of them is new.
    mutating func setSeeds(_ addresses: [Address], now: Instant) {
        let known = seeds
        seeds = Self.seeds(at: addresses, limits).map { seed in known.first { $0.address == seed.address } ?? seed }
        if seeds.contains(where: { seed in !known.contains { $0.address == seed.address } }) { nextAnnounce = now }
    }

    func isPresent(_ replica: ReplicaID?) -> Bool { replica.flatMap { member($0)?.isPresent } ?? false }

    /// Announces this node to an address. If the member at that address is suspect or dead, includes that rumor so that
    /// the member can refute it.
    mutating func announce(
        to address: Address, wantsTable: Bool = false, now: Instant, into effects: inout Effects
    ) {
        var rumors = myRumor
        let accused = records.all(at: address).filter { $0.member.state == .suspect || $0.member.state == .dead }
        if let last = accused.max(by: { ($0.member.since, $0.member.replica) < ($1.member.since, $1.member.replica) }) {
            rumors.append(rumor(last, now: now))
        }
        send(
            .announce(you: address, wantsTable: wantsTable, summary), to: address, first: rumors, now: now,
            into: &effects)
    }

    /// Responds to an announcement. With `includesTable`, also sends the member table, in up to
    /// `Limits.welcomeDatagrams` datagrams.
    mutating func welcome(
        _ address: Address, first: [Rumor] = [], includesTable: Bool = false, now: Instant, into effects: inout Effects
    ) {
        var rumors = myRumor + first
        if includesTable {
            let included = Set(rumors.map(\.member.replica))
            rumors += sample(limits.welcomeDatagrams * datagramBytes / Rumor.minimumSize) { $0.member.state != .left }
                .filter {
                    !included.contains($0.member.replica)
                }
                .shuffled(using: &rng).map { rumor($0, now: now) }
        }
        var scratch: [UInt8] = []
        var datagrams = 0
        repeat {
            scratch.removeAll(keepingCapacity: true)
            let fitting = rumors.prefix { rumor in
                rumor.encode(into: &scratch)
                return scratch.count <= datagramBytes - Datagram.headLimit
            }
            send(.welcome(you: address, summary), to: address, first: Array(fitting), now: now, into: &effects)
            rumors.removeFirst(fitting.count)
            datagrams += 1
        } while !rumors.isEmpty && datagrams < limits.welcomeDatagrams
    }

    /// Adopts the address at which a peer sees this node, unless the current one has a better `AddressSource`. Returns
    /// whether the advertised address has changed.
    @discardableResult
    mutating func adoptAddress(_ seen: Address, seenFrom peer: Address, into effects: inout Effects) -> Bool {
        guard seen.isSpecific else { return false }
        let (old, source) = (me.gossip, seen.hasHost(of: peer) ? AddressSource.thisMachine : .otherMachine)
        switch (addressSource, source) {
        case (.unknown, _), (.lost, _), (.thisMachine, .otherMachine): break
        case (.configured, _), (.otherMachine, _), (.thisMachine, _): return false
        }
        let lacksOnlyPort = old.port == 0 && Address(high: old.high, low: old.low, port: 1).isSpecific
        let host = lacksOnlyPort ? old : seen
        me.gossip = Address(high: host.high, low: host.low, port: old.port != 0 ? old.port : seen.port)
        addressSource = lacksOnlyPort ? .configured : source
        guard me.gossip != old else { return false }
        // Peers replace the attributes of a member only for a later incarnation.
        if old.isSpecific, me.incarnation.counter < .max { me.incarnation.counter += 1 }
        gossipSelf()
        effects.list.append(.changed(me, was: me.state))
        effects.list.append(.log(.info, "peers reach this node at \(me.gossip); advertising that address"))
        return true
    }

    /// Looks for peers again at once, because a new address may reach them, and they will show the new one to advertise.
    mutating func noteNetworkChange(lost: [Address], now: Instant) {
        if addressSource != .configured, lost.contains(where: me.gossip.hasHost) { addressSource = .lost }
        (searches, announceRounds, nextAnnounce) = (0, 0, now)
    }

    /// Whether this node advertises an address that its machine has lost, because no peer has shown it another one yet.
    package var hasLostAddress: Bool { addressSource == .lost }

    /// The rumor about this node; empty while it does not know its own address.
    var myRumor: [Rumor] { me.gossip.isSpecific ? [Rumor(member: me, accuser: me.replica, cookie: cookie)] : [] }

    mutating func gossipSelf() {
        if me.gossip.isSpecific { rumors.add(me.replica, accuser: me.replica) }
    }
}

// MARK: - Comparing tables

extension Incarnation {
    /// A hash of a member's id and incarnation, which is one term of `Membership.tableHash`.
    func memberHash(of replica: ReplicaID) -> UInt64 {
        let life = epoch << 32 ^ UInt64(counter)
        return XXH64.avalanche(replica.rawValue ^ XXH64.avalanche(life &+ 1))
    }
}

extension Membership {
    /// A hash of all present members and their incarnations. Suspicions do not change it.
    ///
    /// Each rumor is retransmitted a limited number of times, so it occasionally misses a member, especially when many
    /// nodes join at once. Pings and acks carry this hash to detect that.
    var tableHash: UInt32 {
        UInt32(truncatingIfNeeded: census.lives &+ me.incarnation.memberHash(of: me.replica))
    }

    /// Compares a peer's table hash with the local one. They differ briefly while a rumor spreads. If they still differ
    /// after `Profile.repairDelayMs`, this node requests the peer's table.
    mutating func compareTables(_ theirs: UInt32, with peer: Address, now: Instant, into effects: inout Effects) {
        guard theirs != tableHash else { return differsSince = nil }
        let since = differsSince ?? now
        differsSince = since
        guard now.milliseconds(since: since) >= profile.repairDelayMs, now >= nextPull else { return }
        nextPull = now.advanced(milliseconds: profile.announceIntervalMs)
        announce(to: peer, wantsTable: true, now: now, into: &effects)
    }
}

// MARK: - Spreading rumors

extension Membership {
    /// Whether a member is a gossip target. Recently dead members are included, so that one that is in fact alive
    /// learns of its death and refutes it.
    func receivesGossip(_ at: Int, now: Instant) -> Bool {
        let member = records[at].member
        return member.isPresent
            || member.state == .dead && now.milliseconds(since: member.since) < scaled(30_000)
    }

    /// Sends new rumors to random members. Sends nothing if there are none.
    mutating func gossip(now: Instant, into effects: inout Effects) {
        guard now >= nextGossip, !rumors.isEmpty else { return }
        nextGossip = now.advanced(milliseconds: profile.gossipIntervalMs)
        var generator = rng
        let receivers = records.draw(profile.gossipFanout, &generator) { receivesGossip($0, now: now) }
        rng = generator
        for at in receivers where !rumors.isEmpty {
            send(.gossip, to: records[at].member.gossip, now: now, into: &effects)
        }
    }
}

// MARK: - Leaving

extension Membership {
    /// The number of members that receive the leave message in each round. Gossip spreads it from there.
    private static let leaveFanout = 10
    private static let leaveRounds = 3

    /// Starts a graceful leave under a new incarnation, which overrides all earlier rumors about this node.
    mutating func startLeaving(now: Instant, into effects: inout Effects) {
        guard phase == .present else { return }
        if me.incarnation.counter < .max { me.incarnation.counter += 1 }
        me.state = .left
        me.since = now
        phase = .leaving(rounds: Self.leaveRounds)
        probe = nil
        suspicions = Suspicions()
        relays = []
        nextGossip = now
        effects.list.append(.changed(me, was: .alive))
        sendLeaveMessages(now: now, into: &effects)
    }

    mutating func sendLeaveMessages(now: Instant, into effects: inout Effects) {
        guard case .leaving(let rounds) = phase, now >= nextGossip else { return }
        let peers = records.draw(Self.leaveFanout, &rng) { [records] in records[$0].member.isPresent }.map {
            records[$0].member
        }
        for peer in peers { send(.gossip, to: peer.gossip, first: myRumor, now: now, into: &effects) }
        nextGossip = now.advanced(milliseconds: profile.gossipIntervalMs)
        phase = rounds == 1 || peers.isEmpty ? .gone : .leaving(rounds: rounds - 1)
        if phase == .gone { effects.list.append(.left) }
    }
}
