import CRDT

/// Sending and receiving datagrams.
extension Membership {
    /// The maximum number of suspicions retransmitted per datagram, not counting one about the receiver.
    static let repeatLimit = 8
    /// The number of queued rumors that may be skipped, because they do not fit or are already included, before a
    /// datagram counts as full.
    private static let refusals = 8

    /// Sends one message and fills the datagram with rumors, in this order: `first`, a suspicion of the receiver,
    /// queued rumors, and other active suspicions. Sends nothing if the two nodes have no common version.
    ///
    /// A queued rumor is retransmitted a limited number of times, so it occasionally misses a member. For joins and
    /// deaths, the table comparison repairs that. But a suspect that never learns of its suspicion is declared dead. So
    /// every node piggybacks active suspicions on all of its datagrams. The suspect then learns of it from any node
    /// that contacts it (Lifeguard, IV-C, "buddy system"), and the rumor also reaches members that have the only
    /// working path to the suspect. A retransmission names the original accuser, so it does not count as an independent
    /// confirmation.
    mutating func send(
        _ message: Message, to address: Address, first: [Rumor] = [], now: Instant, into effects: inout Effects
    ) {
        guard let version = version(for: address) else { return counters.noCommonVersion += 1 }
        let start = effects.bytes.count
        let budget = responding.flatMap { $0.from == address ? $0.budget : nil }
        sizeLimit = min(budget ?? .max, datagramBytes)
        let cookie = cookie(for: address)
        includesCookies = cookie != 0 && cookie != echo
        Datagram.open(
            message, from: me, cluster: clusterHash, version: version, cookie: cookie, into: &effects.bytes)
        var included = first.map(\.member.replica)
        for rumor in first { append(rumor, from: start, to: &effects.bytes) }
        appendAccusation(at: address, &included, from: start, now: now, to: &effects.bytes)
        appendQueuedRumors(&included, from: start, now: now, to: &effects.bytes)
        repeatSuspicions(besides: included, from: start, now: now, to: &effects.bytes)
        let size = effects.bytes.count - start
        guard size <= sizeLimit else {
            effects.bytes.removeLast(size)
            return counters.refused += 1
        }
        Datagram.seal(from: start, &effects.bytes)
        if responding?.from == address { responding?.budget -= size }
        counters.datagramsSent += 1
        counters.bytesSent += size
        effects.list.append(.datagram(to: address, start..<effects.bytes.count))
    }

    /// The secret token that authenticates datagrams to the node at this address, or `echo` if it is unknown.
    private func cookie(for address: Address) -> UInt64 {
        if let responding, responding.from == address { return responding.cookie }
        let there = records.all(at: address).filter { $0.cookie != 0 }
        // If several members have had this address, prefer the one in the best state, and then the most recent one. A
        // dead member may still be running.
        return there.min { ($0.member.state, $1.member.since) < ($1.member.state, $0.member.since) }?.cookie ?? echo
    }

    /// If the datagram's receiver is a suspect, appends that rumor so that it can refute it.
    private func appendAccusation(
        at address: Address, _ included: inout [ReplicaID], from start: Int, now: Instant, to bytes: inout [UInt8]
    ) {
        guard !suspicions.isEmpty else { return }
        for record in records.all(at: address)
        where record.member.state == .suspect && !included.contains(record.member.replica) {
            if append(rumor(record, now: now), from: start, to: &bytes) { included.append(record.member.replica) }
        }
    }

    /// Appends queued rumors until the datagram is full.
    private mutating func appendQueuedRumors(
        _ included: inout [ReplicaID], from start: Int, now: Instant, to bytes: inout [UInt8]
    ) {
        guard !rumors.isEmpty else { return }
        let limit = RumorQueue.limit(members: presentCount, factor: profile.retransmitFactor)
        var queue = rumors
        rumors = RumorQueue()
        queue.send(limit: limit, refusals: Self.refusals) { item in
            guard !included.contains(item.replica), let rumor = rumor(about: item, now: now),
                append(rumor, from: start, to: &bytes)
            else { return false }
            if rumor.member.state == .suspect { included.append(item.replica) }
            return true
        }
        rumors = queue
    }

    /// Appends up to `repeatLimit` active suspicions. Successive datagrams rotate through them.
    private mutating func repeatSuspicions(
        besides included: [ReplicaID], from start: Int, now: Instant, to bytes: inout [UInt8]
    ) {
        var (looked, repeated) = (0, 0)
        while looked < suspicions.count, repeated < Self.repeatLimit {
            if nextRepeated >= suspicions.count { nextRepeated = 0 }
            let suspect = suspicions[nextRepeated].replica
            if !included.contains(suspect), let at = index(of: suspect) {
                guard append(rumor(records[at], now: now), from: start, to: &bytes) else { return }
                repeated += 1
            }
            nextRepeated += 1
            looked += 1
        }
    }

    private func rumor(about item: RumorQueue.Item, now: Instant) -> Rumor? {
        guard item.replica != me.replica else {
            return myRumor.first
        }
        return index(of: item.replica).map { rumor(records[$0], accuser: item.accuser, now: now) }
    }

    @discardableResult
    private func append(_ rumor: Rumor, from start: Int, to bytes: inout [UInt8]) -> Bool {
        let before = bytes.count
        var rumor = rumor
        if !includesCookies { rumor.cookie = 0 }
        rumor.encode(into: &bytes)
        guard bytes.count - start <= sizeLimit else {
            bytes.removeLast(bytes.count - before)
            return false
        }
        return true
    }

    mutating func receive(_ bytes: RawSpan, from: Address, now: Instant, into effects: inout Effects) {
        counters.datagramsReceived += 1
        guard phase == .present else { return }
        let reading: Datagram.Reading
        do {
            reading = try Datagram.read(bytes, cluster: clusterHash, speaking: me.protocols)
        } catch {
            counters.malformed += 1
            return
        }
        switch reading {
        case .datagram(let datagram) where datagram.protocols.upperBound < me.version.active:
            // The sender can have no link, so it must not count as alive. It learns the reason from a handshake.
            counters.foreignVersion += 1
            responding = (from, datagram.protocols, 0, bytes.byteCount * limits.amplificationFactor)
            switch datagram.message {
            case .announce, .welcome:
                handleUnauthenticated(datagram, from: from, isLinked: false, now: now, into: &effects)
            case .ping, .ack, .pingRequest, .nack, .gossip: break
            }
        case .datagram(let datagram):
            if case .ack(_, datagram.sender, _, _) = datagram.message { noteAck(from: datagram.sender) }
            let sender = index(of: datagram.sender).map { records[$0] }
            let isSameStart = sender?.member.nonce == datagram.start
            let isAuthenticated = datagram.cookie == cookie
            let isKnown = isAuthenticated && isSameStart && sender?.isVerified ?? false && sender?.member.gossip == from
            // Include the sender's secret token (cookie) in responses only if its datagram was authenticated. Otherwise
            // anyone could obtain the token by forging the sender's id.
            responding = (
                from, datagram.protocols, isAuthenticated ? sender?.cookie ?? 0 : 0,
                isKnown ? .max : bytes.byteCount * limits.amplificationFactor
            )
            if isAuthenticated || datagram.sender == me.replica {
                act(on: datagram, from: from, now: now, into: &effects)
            } else {
                // A process takes a new cookie when it enters a cluster, and only a link reveals that. The mesh dials
                // only present members, so the cookie of any other member may be outdated.
                let isLinked = isSameStart && isPresent(datagram.sender) && sender?.cookie ?? 0 != 0
                handleUnauthenticated(datagram, from: from, isLinked: isLinked, now: now, into: &effects)
            }
        case .foreignVersion(let sender, let protocols):
            counters.foreignVersion += 1
            responding = (from, protocols, 0, bytes.byteCount * limits.amplificationFactor)
            handleUnsupportedVersion(sender, protocols, at: from, now: now, into: &effects)
        case .foreignCluster: counters.foreignCluster += 1
        case .unknownType: counters.unknownType += 1
        }
        responding = nil
    }

    /// Handles a datagram that lacks this node's secret token (`cookie`) and may therefore be forged. Its rumors are
    /// ignored. Pings and announcements get a response, and the node may open a link to identify the sender.
    private mutating func handleUnauthenticated(
        _ datagram: Datagram, from: Address, isLinked: Bool, now: Instant, into effects: inout Effects
    ) {
        switch datagram.message {
        case .ping(let theirs, me.replica, _, _):
            send(
                .ack(sequence: theirs, of: me.replica, table: tableHash, summary), to: from, now: now, into: &effects)
        case .ack(let theirs, let replica, _, _):
            // The sequence number is unpredictable, so a matching ack comes from the receiver of the ping.
            if isProbe(theirs, of: replica), member(replica)?.gossip == from {
                completeProbe(viaLink: false, now: now, into: &effects)
            }
        case .announce:
            send(.welcome(you: from, summary), to: from, first: myRumor, now: now, into: &effects)
            fallthrough
        case .welcome:
            for i in seeds.indices where seeds[i].address == from { seeds[i].claimedBy = datagram.sender }
            // Only the node with the lower id connects, to avoid duplicate links.
            if !isLinked, me.replica < datagram.sender { effects.list.append(.meet(from)) }
        case .ping, .pingRequest, .nack, .gossip: counters.stale += 1
        }
    }

    private mutating func act(
        on datagram: Datagram, from: Address, now: Instant, into effects: inout Effects
    ) {
        let sender = datagram.sender
        guard sender != me.replica else { return receiveFromOwnID(datagram, from: from, now: now, into: &effects) }
        guard index(of: sender).map({ records[$0].member.incarnation.epoch <= datagram.epoch }) ?? true else {
            // The datagram is from before its sender's last restart, so it says nothing about the current process. It
            // may also come from a node whose data directory was copied, which must be notified of the copy.
            counters.stale += 1
            if datagram.message.expectsResponse, let at = index(of: sender), records[at].member.gossip != from {
                welcome(from, first: [rumor(records[at], now: now)], now: now, into: &effects)
            }
            return
        }
        var isTable = false
        if case .welcome = datagram.message { isTable = true }
        var outdated: [ReplicaID] = []
        for rumor in datagram.rumors {
            let source: Source = rumor.member.replica == sender ? .firsthand : isTable ? .table : .gossip
            learn(rumor, source, now: now, into: &effects)
            if isOutdated(rumor.member) { outdated.append(rumor.member.replica) }
        }
        let isUnknownSender = index(of: sender).map { records[$0].member.incarnation.epoch < datagram.epoch } ?? true
        // If two processes share an id, accept the log digest and clock reading only from the one in the member table.
        let isSameStart = index(of: sender).map { records[$0].member.nonce == datagram.start } ?? false
        if let (about, theirs) = datagram.message.summary(from: sender), isSameStart, index(of: about) != nil {
            let ageMs = datagram.message.answers.flatMap { probeAgeMs(sequence: $0, of: about, now: now) }
            effects.list.append(.summary(of: about, theirs, ageMs: ageMs))
        }
        if !isUnknownSender, let theirs = datagram.message.table {
            compareTables(theirs, with: from, now: now, into: &effects)
        }
        // Send the ping that verifies the sender's address first. The bytes sent to an unverified address are limited
        // to prevent amplification attacks, and the response might use them all.
        checkAddress(of: sender, datagram.message, now: now, into: &effects)
        let correction = correction(of: datagram, outdated: outdated, now: now)
        var isCorrected = correction.isEmpty
        switch datagram.message {
        case .ping(let theirs, let target, _, _) where target == me.replica:
            send(
                .ack(sequence: theirs, of: me.replica, table: tableHash, summary), to: from, first: correction,
                now: now, into: &effects)
            isCorrected = true
        case .ping:
            // The ping was meant for a replica that used this address before.
            welcome(from, now: now, into: &effects)
        case .ack(let theirs, let of, let table, let summary):
            receiveAck(
                theirs, of: of, table: table, summary, from: from, sender: sender, now: now, into: &effects)
        case .pingRequest(let theirs, let target, let address):
            receivePingRequest(theirs, target: target, at: address, requester: from, now: now, into: &effects)
        case .nack(let theirs):
            receiveNack(theirs, from: sender)
        case .announce(let you, let wantsTable, _):
            if isTrusted(sender, at: from) { adoptAddress(you, seenFrom: from, into: &effects) }
            welcome(from, first: correction, includesTable: wantsTable && isVerified(sender), now: now, into: &effects)
            isCorrected = true
        case .welcome(let you, _):
            for i in seeds.indices where seeds[i].address == from { seeds[i].respondedBy = sender }
            if isTrusted(sender, at: from), adoptAddress(you, seenFrom: from, into: &effects) {
                announce(to: from, now: now, into: &effects)
            }
        case .gossip:
            break
        }
        if isUnknownSender {
            query(datagram.message, from, now: now, into: &effects)
        } else if !isCorrected {
            correct(sender, with: correction, now: now, into: &effects)
        }
    }

    /// Whether to believe the sender's observation of this node's address. Only seeds and verified members are
    /// believed.
    private func isTrusted(_ sender: ReplicaID, at address: Address) -> Bool {
        seeds.contains { $0.address == address } || index(of: sender).map { records[$0].isVerified } ?? false
    }

    /// Returns the rumors that correct the sender's view: a suspicion or death of the sender for it to refute, another
    /// process under its id, and the current state of up to four members about which it sent outdated rumors.
    private func correction(of datagram: Datagram, outdated: [ReplicaID], now: Instant) -> [Rumor] {
        var rumors: [Rumor] = []
        if let at = index(of: datagram.sender) {
            if records[at].member.incarnation.epoch == datagram.epoch,
                records[at].member.state != .alive || records[at].member.nonce != datagram.start
            {
                rumors.append(rumor(records[at], now: now))
            }
        }
        for replica in outdated.prefix(4) where replica != datagram.sender {
            if replica == me.replica { rumors += myRumor }
            if let at = index(of: replica) { rumors.append(rumor(records[at], now: now)) }
        }
        return rumors
    }

    /// Whether a rumor reports a member as not alive under an incarnation that the member has since refuted. Unless it
    /// is corrected, the rumor's sender would eventually declare the member dead.
    private func isOutdated(_ report: Member) -> Bool {
        guard report.state != .alive, let known = member(report.replica) else { return false }
        return report.incarnation < known.incarnation
    }

    /// Sends rumors that correct a member's outdated view in a separate datagram, at most once per member and gossip
    /// interval.
    private mutating func correct(
        _ sender: ReplicaID, with correction: [Rumor], now: Instant, into effects: inout Effects
    ) {
        guard let at = index(of: sender) else { return }
        corrected.removeAll { [profile] in now.milliseconds(since: $0.at) >= profile.gossipIntervalMs }
        guard !corrected.contains(where: { $0.replica == sender }) else { return }
        corrected.append((sender, now))
        send(.gossip, to: records[at].member.gossip, first: correction, now: now, into: &effects)
    }

    /// Announces this node to an unknown or restarted sender, which introduces itself in its welcome.
    private mutating func query(_ message: Message, _ address: Address, now: Instant, into effects: inout Effects) {
        switch message {
        case .announce, .welcome: return  // the sender has introduced itself already
        case .ping, .ack, .pingRequest, .nack, .gossip: break
        }
        introduce(to: address, now: now, into: &effects)
    }

    /// Announces this node to an unknown peer, at most a few times per gossip interval.
    mutating func introduce(to address: Address, now: Instant, into effects: inout Effects) {
        guard now >= nextQuery else { return }
        nextQuery = now.advanced(milliseconds: max(1, profile.gossipIntervalMs / 4))
        announce(to: address, now: now, into: &effects)
    }

    /// Handles a datagram that carries this node's own id. It has looped back, was sent before a restart, or comes from
    /// a clone.
    private mutating func receiveFromOwnID(
        _ datagram: Datagram, from: Address, now: Instant, into effects: inout Effects
    ) {
        guard datagram.start == me.nonce else {
            // The nonce differs. The datagram was either sent before this node restarted, or by the node from whose
            // data directory this one was copied.
            let isElsewhere = me.gossip.isSpecific && from != me.gossip
            guard datagram.epoch >= me.incarnation.epoch || isElsewhere else { return counters.stale += 1 }
            reportClone(epoch: datagram.epoch, nonce: datagram.start, at: from, now: now, into: &effects)
            return
        }
        // One of the seeds is this node itself.
        guard datagram.cookie == echo, case .announce(let you, _, _) = datagram.message else { return }
        for i in seeds.indices where seeds[i].address == you { seeds[i].isMe = true }
        adoptAddress(you, seenFrom: from, into: &effects)
    }
}

extension Message {
    /// The log digest and clock reading in this message, and the member that they describe.
    fileprivate func summary(from sender: ReplicaID) -> (ReplicaID, Membership.Summary)? {
        switch self {
        case .ping(_, _, _, let summary), .announce(_, _, let summary), .welcome(_, let summary): (sender, summary)
        case .ack(_, let of, _, let summary): (of, summary)
        case .pingRequest, .nack, .gossip: nil
        }
    }

    /// The sequence number of the ping that this message acknowledges.
    fileprivate var answers: UInt32? {
        switch self {
        case .ack(let sequence, _, _, _): sequence
        case .ping, .announce, .welcome, .pingRequest, .nack, .gossip: nil
        }
    }

    /// Whether the message expects a direct response from this node.
    fileprivate var expectsResponse: Bool {
        switch self {
        case .ping, .announce: true
        case .ack, .welcome, .pingRequest, .nack, .gossip: false
        }
    }

    fileprivate var table: UInt32? {
        switch self {
        case .ping(_, _, let table, _), .ack(_, _, let table, _): table
        case .pingRequest, .nack, .announce, .welcome, .gossip: nil
        }
    }
}
