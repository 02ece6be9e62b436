import CRDT

/// The probe in progress. It starts with a direct ping, and falls back to indirect probes and the TCP link.
struct Probe: Sendable {
    let target: ReplicaID
    let sequence: UInt32
    /// When the direct ping was sent, for measuring the round-trip time.
    let sentAt: Instant
    /// When indirect probes start; nil once they have.
    var indirectProbesAt: Instant?
    /// When the target becomes a suspect unless it has responded.
    var endsAt: Instant
    /// The number of ping requests sent.
    var helperCount = 0
    var nacks: Set<ReplicaID> = []

    var nextStep: Instant { indirectProbesAt ?? endsAt }

    mutating func shift(byMs lateMs: UInt64) {
        indirectProbesAt = indirectProbesAt?.advanced(milliseconds: lateMs)
        endsAt = endsAt.advanced(milliseconds: lateMs)
    }
}

/// An indirect probe that this node performs for another member.
struct Relay: Sendable {
    /// The sequence number of this node's ping. `theirs` is the one in the ping request.
    let sequence: UInt32
    let theirs: UInt32
    let requester: Address
    let target: ReplicaID
    /// When to send a nack if the target has not responded.
    var nackAt: Instant
}

/// A ping that verifies a member's advertised address. Anyone can put any address into a datagram, but only a host that
/// receives datagrams there learns the ping's sequence number. This is the path validation of RFC 9000, section 8.2.
struct AddressCheck: Sendable {
    let sequence: UInt32
    let replica: ReplicaID
    let sentAt: Instant
    /// This node's address as the member observed it, if it sent one. It is adopted only after the check succeeds.
    let you: Address?
    /// Whether to send the member table after the check succeeds.
    let wantsTable: Bool
}

/// The order in which members are probed. It is shuffled in each round, so every member is probed within 2n − 1
/// intervals (SWIM section 4.3).
struct ProbeRing: Sendable {
    private(set) var order: [ReplicaID]
    private var at = 0

    init(_ order: [ReplicaID] = []) { self.order = order }

    /// Inserts a member at a random index, so that members that join together are not probed together.
    mutating func insert(_ replica: ReplicaID, _ rng: inout SeededRandom) {
        guard !order.contains(replica) else { return }
        let index = Int(rng.below(UInt64(order.count + 1)))
        order.insert(replica, at: index)
        if index < at { at += 1 }
    }

    mutating func remove(_ replica: ReplicaID) {
        guard let index = order.firstIndex(of: replica) else { return }
        order.remove(at: index)
        if index < at { at -= 1 }
    }

    mutating func next(_ rng: inout SeededRandom) -> ReplicaID? {
        guard !order.isEmpty else { return nil }
        if at >= order.count {
            order.shuffle(using: &rng)
            at = 0
        }
        defer { at += 1 }
        return order[at]
    }
}

extension Membership {
    /// Returns a sequence number for a new ping. It is derived from secret values, so that an off-path sender cannot
    /// guess it.
    private mutating func nextSequence() -> UInt32 {
        pingCount &+= 1
        return UInt32(truncatingIfNeeded: XXH64.avalanche(cookie &+ pingCount))
    }

    /// Advances the current probe, and starts a new one every probe interval times the local health multiplier.
    mutating func advanceProbe(now: Instant, into effects: inout Effects) {
        if var current = probe {
            if let requestAt = current.indirectProbesAt, now >= requestAt {
                startIndirectProbes(&current, now: now, into: &effects)
                probe = current
            } else if current.indirectProbesAt == nil, now >= current.endsAt {
                probe = nil
                failProbe(current, now: now, into: &effects)
            }
        }
        guard probe == nil, now >= nextProbe else { return }
        let multiplier = localHealth.multiplier
        nextProbe = now.advanced(milliseconds: profile.probeIntervalMs * multiplier)
        guard let target = ring.next(&rng), let record = index(of: target).map({ records[$0] }) else {
            localHealth.improve()
            return
        }
        counters.probes += 1
        if let at = index(of: target) { records[at].unansweredPings += 1 }
        let sequence = nextSequence()
        probe = Probe(
            target: target, sequence: sequence, sentAt: now,
            indirectProbesAt: now.advanced(milliseconds: profile.probeTimeoutMs * multiplier), endsAt: nextProbe)
        send(
            .ping(sequence: sequence, target: target, table: tableHash, summary), to: record.member.gossip,
            now: now, into: &effects)
    }

    /// Any ack counts, even a late one: all pings go to the member's advertised address.
    mutating func noteAck(from replica: ReplicaID) {
        if let at = index(of: replica) { records[at].unansweredPings = 0 }
    }

    /// The members that are alive, although many pings in a row have not reached them at their advertised addresses.
    package var silentMembers: [Member] {
        records.filter { $0.member.state == .alive && $0.unansweredPings > 6 }.map(\.member)
    }

    /// Resends the current ping, if its target is at this address.
    mutating func repeatPing(to address: Address, now: Instant, into effects: inout Effects) {
        guard let probe, let target = member(probe.target), target.gossip == address else { return }
        send(
            .ping(sequence: probe.sequence, target: target.replica, table: tableHash, summary), to: address, now: now,
            into: &effects)
    }

    private mutating func startIndirectProbes(_ current: inout Probe, now: Instant, into effects: inout Effects) {
        guard let at = index(of: current.target) else { return current.indirectProbesAt = nil }
        let target = records[at].member
        let helpers = records.draw(profile.indirectProbes, &rng) { [records] in
            $0 != at && records[$0].member.state == .alive
        }.map { records[$0].member }
        // A late tick must not shorten the time for the indirect probes.
        let graceMs = (profile.probeIntervalMs - min(profile.probeTimeoutMs, profile.probeIntervalMs))
        current.endsAt = max(current.endsAt, now.advanced(milliseconds: graceMs * localHealth.multiplier))
        current.indirectProbesAt = nil
        current.helperCount = helpers.count
        effects.list.append(.pingOverLink(target.replica))
        for helper in helpers {
            send(
                .pingRequest(sequence: current.sequence, target: target.replica, at: target.gossip), to: helper.gossip,
                now: now, into: &effects)
        }
    }

    private mutating func failProbe(_ failed: Probe, now: Instant, into effects: inout Effects) {
        counters.probesFailed += 1
        // A failed probe may be this node's own fault (Lifeguard, IV-A). Each member that was asked for an indirect
        // probe and did not even send a nack counts as one symptom of that. If none was asked, the failure itself
        // counts as one.
        localHealth.worsen(by: failed.helperCount == 0 ? 1 : failed.helperCount - failed.nacks.count)
        guard let at = index(of: failed.target) else { return }
        accuse(records[at].member, by: me.replica, now: now, into: &effects)
    }

    /// Ends the current probe successfully.
    mutating func completeProbe(viaLink: Bool, now: Instant, into effects: inout Effects) {
        guard let current = probe else { return }
        probe = nil
        counters.probesSucceeded += 1
        localHealth.improve()
        guard let at = index(of: current.target) else { return }
        // A frame that arrived before the ping timed out is no evidence that UDP is blocked.
        guard !viaLink || current.indirectProbesAt == nil else { return }
        if viaLink, !records[at].isUDPBlocked {
            let member = records[at].member
            effects.list.append(
                .log(
                    .warning, "\(member.name) (\(member.gossip)) responds over TCP but not over UDP; is UDP blocked?"))
        }
        if records[at].isUDPBlocked != viaLink { records[at].isUDPBlocked = viaLink }
    }

    /// The time since the current probe began; nil if the ack belongs to another probe.
    func probeAgeMs(sequence: UInt32, of replica: ReplicaID, now: Instant) -> UInt64? {
        isProbe(sequence, of: replica) ? probe.map { now.milliseconds(since: $0.sentAt) } : nil
    }

    /// Whether the current probe is meant for this very process. Another process with the same id must not respond in
    /// its place: a clone that has stopped would stay alive in the table, and hide the original for good.
    func isProbing(_ replica: ReplicaID, nonce: UInt64) -> Bool {
        probe?.target == replica && member(replica)?.nonce == nonce
    }

    func isProbe(_ sequence: UInt32, of replica: ReplicaID) -> Bool {
        probe?.sequence == sequence && probe?.target == replica
    }

    mutating func receiveAck(
        _ ackSequence: UInt32, of replica: ReplicaID, table: UInt32, _ theirs: Summary, from: Address,
        sender: ReplicaID, now: Instant, into effects: inout Effects
    ) {
        if let at = checks.firstIndex(where: { $0.sequence == ackSequence && $0.replica == replica }) {
            let check = checks.remove(at: at)
            guard sender == replica, member(replica)?.gossip == from else { return }
            verify(replica, now: now, into: &effects)
            responding = nil
            if let you = check.you, adoptAddress(you, seenFrom: from, into: &effects) {
                announce(to: from, now: now, into: &effects)
            }
            if check.wantsTable { welcome(from, includesTable: true, now: now, into: &effects) }
        } else if isProbe(ackSequence, of: replica) {
            completeProbe(viaLink: false, now: now, into: &effects)
            if sender == replica, member(replica)?.gossip == from { verify(replica, now: now, into: &effects) }
        } else if let at = relays.firstIndex(where: { $0.sequence == ackSequence && $0.target == replica }) {
            let relay = relays.remove(at: at)
            send(
                .ack(sequence: relay.theirs, of: replica, table: table, theirs), to: relay.requester, now: now,
                into: &effects)
        } else {
            counters.stale += 1
        }
    }

    /// Starts an address check for an unverified member that has introduced itself, or that shares its address with
    /// another present member.
    mutating func checkAddress(of sender: ReplicaID, _ message: Message, now: Instant, into effects: inout Effects) {
        guard let at = index(of: sender), !records[at].isVerified, records[at].member.isPresent else { return }
        checks.removeAll { now.milliseconds(since: $0.sentAt) >= profile.probeTimeoutMs }
        guard checks.count < limits.relays, !checks.contains(where: { $0.replica == sender }) else { return }
        var (you, wantsTable): (Address?, Bool) = (nil, false)
        switch message {
        case .announce(let address, let wants, _): (you, wantsTable) = (address, wants)
        case .welcome(let address, _): you = address
        case .ping, .ack, .pingRequest, .nack, .gossip:
            let there = records.all(at: records[at].member.gossip)
            guard there.contains(where: { $0.member.isPresent && $0.member.replica != sender }) else { return }
        }
        let sequence = nextSequence()
        checks.append(
            AddressCheck(sequence: sequence, replica: sender, sentAt: now, you: you, wantsTable: wantsTable))
        send(
            .ping(sequence: sequence, target: sender, table: tableHash, summary), to: records[at].member.gossip,
            now: now, into: &effects)
    }

    mutating func receivePingRequest(
        _ theirs: UInt32, target: ReplicaID, at address: Address, requester: Address, now: Instant,
        into effects: inout Effects
    ) {
        guard target != me.replica else {
            return send(
                .ack(sequence: theirs, of: target, table: tableHash, summary), to: requester, now: now, into: &effects)
        }
        // Ping the address in the table, not the one in the request, so that requests cannot direct traffic at third
        // parties.
        guard relays.count < limits.relays, let known = member(target)?.gossip else { return counters.refused += 1 }
        // The requester means another process with that id, such as a clone, about which an ack would prove nothing.
        guard known == address else { return send(.nack(sequence: theirs), to: requester, now: now, into: &effects) }
        let sequence = nextSequence()
        // The nack must arrive before the requester's probe interval ends. Like HashiCorp's memberlist, send it after
        // 80 % of the probe timeout.
        relays.append(
            Relay(
                sequence: sequence, theirs: theirs, requester: requester, target: target,
                nackAt: now.advanced(milliseconds: profile.probeTimeoutMs * 4 / 5)))
        send(
            .ping(sequence: sequence, target: target, table: tableHash, summary), to: known, now: now, into: &effects)
    }

    mutating func receiveNack(_ theirs: UInt32, from sender: ReplicaID) {
        guard probe?.sequence == theirs, (probe?.nacks.count ?? 0) < (probe?.helperCount ?? 0) else { return }
        probe?.nacks.insert(sender)
    }

    mutating func sendNacks(now: Instant, into effects: inout Effects) {
        for relay in relays where now >= relay.nackAt {
            send(.nack(sequence: relay.theirs), to: relay.requester, now: now, into: &effects)
        }
        relays.removeAll { now >= $0.nackAt }
    }
}
