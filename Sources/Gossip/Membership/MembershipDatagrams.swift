import CRDT

/// Sending and receiving datagrams.
extension Membership {
    /// The most suspicions that one datagram repeats, besides that of its receiver.
    static let repeatLimit = 8
    /// So many rumors that did not fit end the search for one that does.
    private static let refusals = 8

    /// Sends one message and fills the datagram with rumors: first those passed in, then suspicions of the receiver,
    /// then news, then running suspicions. Sends nothing if there is no common version.
    ///
    /// Each piece of news is sent a limited number of times, so a few in a thousand miss a member. For joins and
    /// deaths, comparing tables makes up for it. But a suspicion that its subject never learns of becomes a death. So
    /// every node that knows a running suspicion repeats it on every datagram it sends anyway. The suspect learns of it
    /// from all who send to it (Lifeguard, IV-C, "buddy system"), and so do the members that alone can reach the
    /// suspect. The repeated rumor names the first accuser, because knowing of a suspicion does not confirm it.
    mutating func send(
        _ message: Message, to address: Address, first: [Rumor] = [], now: Instant, into effects: inout Effects
    ) {
        guard let version = version(for: address) else { return counters.unspeakable += 1 }
        let start = effects.bytes.count
        let budget = answering.flatMap { $0.from == address ? $0.budget : nil }
        sizeLimit = min(budget ?? .max, datagramBytes)
        let cookie = cookie(for: address)
        tellsCookies = cookie != 0 && cookie != echo
        Datagram.open(
            message, from: me, cluster: clusterHash, version: version, cookie: cookie, into: &effects.bytes)
        var included = first.map(\.member.replica)
        for rumor in first { append(rumor, from: start, to: &effects.bytes) }
        appendAccusation(at: address, &included, from: start, now: now, to: &effects.bytes)
        appendNews(&included, from: start, now: now, to: &effects.bytes)
        repeatSuspicions(besides: included, from: start, now: now, to: &effects.bytes)
        let size = effects.bytes.count - start
        guard size <= sizeLimit else {
            effects.bytes.removeLast(size)
            return counters.refused += 1
        }
        Datagram.seal(from: start, &effects.bytes)
        if answering?.from == address { answering?.budget -= size }
        counters.datagramsSent += 1
        counters.bytesSent += size
        effects.list.append(.datagram(to: address, start..<effects.bytes.count))
    }

    /// What the node at an address expects in datagrams; `echo` if there was no link to it.
    private func cookie(for address: Address) -> UInt64 {
        if let answering, answering.from == address { return answering.cookie }
        let there = records.all(at: address).filter { $0.cookie != 0 }
        // A member that is believed dead may still be there. Those whose place it took are not.
        return there.min { ($0.member.state, $1.member.since) < ($1.member.state, $0.member.since) }?.cookie ?? echo
    }

    /// Appends the suspicions of the member at an address.
    private func appendAccusation(
        at address: Address, _ included: inout [ReplicaID], from start: Int, now: Instant, to bytes: inout [UInt8]
    ) {
        guard !suspicions.isEmpty else { return }
        for record in records.all(at: address)
        where record.member.state == .suspect && !included.contains(record.member.replica) {
            if append(rumor(record, now: now), from: start, to: &bytes) { included.append(record.member.replica) }
        }
    }

    /// Appends as much news as fits.
    private mutating func appendNews(
        _ included: inout [ReplicaID], from start: Int, now: Instant, to bytes: inout [UInt8]
    ) {
        guard !rumors.isEmpty else { return }
        let limit = RumorQueue.limit(members: presentCount, factor: profile.retransmitFactor)
        var queue = rumors
        rumors = RumorQueue()
        // When some did not fit, the datagram is full.
        queue.send(limit: limit, refusals: Self.refusals) { item in
            guard !included.contains(item.replica), let rumor = rumor(about: item, now: now),
                append(rumor, from: start, to: &bytes)
            else { return false }
            if rumor.member.state == .suspect { included.append(item.replica) }
            return true
        }
        rumors = queue
    }

    /// Appends running suspicions, at most `repeatLimit`. If there are more, the datagrams take turns.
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
        if !tellsCookies { rumor.cookie = 0 }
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
        case .datagram(let datagram):
            let sender = index(of: datagram.sender).map { records[$0] }
            let isSameStart = sender?.member.nonce == datagram.start
            let isGenuine = datagram.cookie == cookie
            let isKnown = isGenuine && isSameStart && sender?.isProven ?? false && sender?.member.gossip == from
            // The cookie of a member is told to nobody who only uses its name.
            answering = (
                from, datagram.protocols, isGenuine ? sender?.cookie ?? 0 : 0,
                isKnown ? .max : bytes.byteCount * limits.answerFactor
            )
            if isGenuine || datagram.sender == me.replica {
                act(on: datagram, from: from, now: now, into: &effects)
            } else {
                let isLinked = isSameStart && sender?.cookie ?? 0 != 0
                answerStranger(datagram, from: from, isLinked: isLinked, now: now, into: &effects)
            }
        case .foreignVersion(let sender, let protocols):
            counters.foreignVersion += 1
            answering = (from, protocols, 0, bytes.byteCount * limits.answerFactor)
            answerForeign(sender, protocols, at: from, now: now, into: &effects)
        case .foreignCluster: counters.foreignCluster += 1
        case .unknownType: counters.unknownType += 1
        }
        answering = nil
    }

    /// Answers a datagram without this node's cookie. Nothing that it says counts, except that somebody may be there: to find
    /// out who, this node opens a link.
    private mutating func answerStranger(
        _ datagram: Datagram, from: Address, isLinked: Bool, now: Instant, into effects: inout Effects
    ) {
        switch datagram.message {
        case .ping(let theirs, me.replica, _, _):
            send(
                .ack(sequence: theirs, of: me.replica, table: tableHash, summary), to: from, now: now, into: &effects)
        case .ack(let theirs, let replica, _, _):
            // Only who got the ping knows its number.
            if isProbe(theirs, of: replica), member(replica)?.gossip == from {
                answered(viaLink: false, now: now, into: &effects)
            }
        case .announce:
            send(.welcome(you: from, summary), to: from, first: myRumor, now: now, into: &effects)
            fallthrough
        case .welcome:
            for i in seeds.indices where seeds[i].address == from { seeds[i].claimedBy = datagram.sender }
            // The node with the lower id opens the link, so that there is one.
            if !isLinked, me.replica < datagram.sender { effects.list.append(.meet(from)) }
        case .ping, .ask, .nack, .gossip, .rollCall, .recorded: counters.stale += 1
        }
    }

    private mutating func act(
        on datagram: Datagram, from: Address, now: Instant, into effects: inout Effects
    ) {
        let sender = datagram.sender
        guard sender != me.replica else { return receiveFromOwnID(datagram, from: from, now: now, into: &effects) }
        guard index(of: sender).map({ records[$0].member.incarnation.epoch <= datagram.epoch }) ?? true else {
            // The datagram is from an earlier start of its sender and proves nothing about the present one. Or it is
            // from the original of a copied data directory, which must learn of the copy.
            counters.stale += 1
            if datagram.message.wantsAnswer, let at = index(of: sender), records[at].member.gossip != from {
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
        let isStranger = index(of: sender).map { records[$0].member.incarnation.epoch < datagram.epoch } ?? true
        // Of two processes under one id, only the one that is known counts.
        let isSameStart = index(of: sender).map { records[$0].member.nonce == datagram.start } ?? false
        if let (about, theirs) = datagram.message.summary(from: sender), isSameStart, index(of: about) != nil {
            let ageMs = datagram.message.answers.flatMap { probeAgeMs(sequence: $0, of: about, now: now) }
            effects.list.append(.summary(of: about, theirs, ageMs: ageMs))
        }
        if !isStranger, let theirs = datagram.message.table {
            compareTables(theirs, with: from, now: now, into: &effects)
        }
        // Before the answer, which may use up all that a stranger gets.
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
        case .ask(let theirs, let target, _):
            receiveAsk(theirs, target: target, asker: from, now: now, into: &effects)
        case .nack(let theirs):
            receiveNack(theirs, from: sender)
        case .announce(let you, let wantsTable, _):
            if isTrusted(sender, at: from) { adoptAddress(you, now: now, into: &effects) }
            welcome(from, first: correction, everybody: wantsTable && isProven(sender), now: now, into: &effects)
            isCorrected = true
        case .welcome(let you, _):
            for i in seeds.indices where seeds[i].address == from { seeds[i].answeredBy = sender }
            if isTrusted(sender, at: from), adoptAddress(you, now: now, into: &effects) {
                announce(to: from, now: now, into: &effects)
            }
        case .rollCall(let roster), .recorded(let roster):
            guard isSameStart, member(sender)?.gossip == from else { break }
            effects.list.append(.roll(sender, roster: roster, isAnswer: datagram.message == .recorded(roster: roster)))
        case .gossip:
            break
        }
        if isStranger {
            query(datagram.message, from, now: now, into: &effects)
        } else if !isCorrected {
            correct(sender, with: correction, now: now, into: &effects)
        }
    }

    /// Whether this node takes over the address at which the sender says that it reaches it: from seeds, and from members
    /// that have answered at theirs.
    private func isTrusted(_ sender: ReplicaID, at address: Address) -> Bool {
        seeds.contains { $0.address == address } || index(of: sender).map { records[$0].isProven } ?? false
    }

    /// Rumors that the sender must be told: an accusation against it, so that it can refute it, another process under
    /// its id, and newer states of members that it reported.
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

    /// Whether a claim accuses an incarnation that its member has refuted. The sender missed that, and would come to
    /// believe that the member is dead.
    private func isOutdated(_ claim: Member) -> Bool {
        guard claim.state != .alive, let known = member(claim.replica) else { return false }
        return claim.incarnation < known.incarnation
    }

    /// Sends the correction if the answer to the message did not hold it; at most once per gossip interval.
    private mutating func correct(
        _ sender: ReplicaID, with correction: [Rumor], now: Instant, into effects: inout Effects
    ) {
        guard let at = index(of: sender) else { return }
        corrected.removeAll { [profile] in now.milliseconds(since: $0.at) >= profile.gossipIntervalMs }
        guard !corrected.contains(where: { $0.replica == sender }) else { return }
        corrected.append((sender, now))
        send(.gossip, to: records[at].member.gossip, first: correction, now: now, into: &effects)
    }

    /// Asks an unknown or restarted sender to introduce itself: it answers the announcement with a welcome.
    private mutating func query(_ message: Message, _ address: Address, now: Instant, into effects: inout Effects) {
        switch message {
        case .announce, .welcome: return  // the sender has introduced itself already
        case .ping, .ack, .ask, .nack, .gossip, .rollCall, .recorded: break
        }
        introduce(to: address, now: now, into: &effects)
    }

    /// Announces this node to an unknown peer, at most a few times per gossip interval.
    mutating func introduce(to address: Address, now: Instant, into effects: inout Effects) {
        guard now >= nextQuery else { return }
        nextQuery = now.advanced(milliseconds: max(1, profile.gossipIntervalMs / 4))
        announce(to: address, now: now, into: &effects)
    }

    /// Handles a datagram with this node's own id: its own echo, one of an earlier start, or one from a copied data
    /// directory.
    private mutating func receiveFromOwnID(
        _ datagram: Datagram, from: Address, now: Instant, into effects: inout Effects
    ) {
        guard datagram.start == me.nonce else {
            // The datagram is from an earlier start of this process, or from the original of which this node is a copy.
            let isElsewhere = me.gossip.isSpecific && from != me.gossip
            guard datagram.epoch >= me.incarnation.epoch || isElsewhere else { return counters.stale += 1 }
            reportClone(epoch: datagram.epoch, nonce: datagram.start, at: from, now: now, into: &effects)
            return
        }
        // One of the seeds is this node itself.
        guard datagram.cookie == echo, case .announce(let you, _, _) = datagram.message else { return }
        for i in seeds.indices where seeds[i].address == you { seeds[i].isMe = true }
        adoptAddress(you, now: now, into: &effects)
    }
}

extension Message {
    /// The summary in this message and the member it is about.
    fileprivate func summary(from sender: ReplicaID) -> (ReplicaID, Membership.Summary)? {
        switch self {
        case .ping(_, _, _, let summary), .announce(_, _, let summary), .welcome(_, let summary): (sender, summary)
        case .ack(_, let of, _, let summary): (of, summary)
        case .ask, .nack, .gossip, .rollCall, .recorded: nil
        }
    }

    /// The sequence of the ping that this message answers.
    fileprivate var answers: UInt32? {
        switch self {
        case .ack(let sequence, _, _, _): sequence
        case .ping, .announce, .welcome, .ask, .nack, .gossip, .rollCall, .recorded: nil
        }
    }

    /// Whether the sender waits for an answer of this node's own.
    fileprivate var wantsAnswer: Bool {
        switch self {
        case .ping, .announce: true
        case .ack, .welcome, .ask, .nack, .gossip, .rollCall, .recorded: false
        }
    }

    /// The table hash in this message.
    fileprivate var table: UInt32? {
        switch self {
        case .ping(_, _, let table, _), .ack(_, _, let table, _): table
        case .ask, .nack, .announce, .welcome, .gossip, .rollCall, .recorded: nil
        }
    }
}
