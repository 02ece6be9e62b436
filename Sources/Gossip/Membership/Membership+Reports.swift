import CRDT

/// Applying reports about members. A *report* is a member's attributes and state according to a rumor, a member table
/// or a handshake.
extension Membership {
    /// How a report arrived.
    enum Source: Equatable, Sendable {
        /// From the member itself, in a link handshake.
        case handshake
        /// From a datagram whose sender field names the member itself.
        case firsthand
        /// From a rumor that another member passed on.
        case gossip
        /// From a peer's member table. Tables can be stale: after a partition, they list many live members as dead.
        case table
    }

    mutating func learn(_ rumor: Rumor, _ source: Source, now: Instant, into effects: inout Effects) {
        let report = rumor.member
        guard report.replica != me.replica else { return handleReportAboutSelf(report, now: now, into: &effects) }
        guard report.gossip.isSpecific else { return }
        guard let at = index(of: report.replica) else {
            return discover(rumor, source, now: now, into: &effects)
        }
        let known = records[at].member
        guard source == .handshake || report.isCredible(after: known) else {
            return counters.refused += 1
        }
        defer { learnCookie(of: rumor) }
        switch report.state {
        case .suspect where source == .table, .dead where source == .table && known.isPresent:
            // Ignore a suspect or dead state in a peer's member table, which may be stale. If it is true, a rumor or
            // this node's own probes will confirm it. If it is false, the member refutes it when that peer contacts it.
            break
        case .suspect:
            accuse(report, by: rumor.accuser, now: now, into: &effects)
        case .alive where source == .gossip && known.state >= .left && known.supersedes(report):
            // The sender believes that a departed member is alive, so gossip the departure again. Nodes that did not
            // know the member ignored its departure, and may have learned of it since from a delayed datagram.
            rumors.add(known.replica, accuser: records[at].accuser)
        case .alive, .dead, .left, .removed:
            guard report.supersedes(known) else { break }
            adopt(report, accuser: rumor.accuser, ageMs: rumor.ageMs, now: now, into: &effects)
        }
    }

    /// Members from a peer's table are gossiped only while the rumor queue is shorter than this.
    private static let tableRumors = 256

    /// Handles a report about a member that is not in the member table.
    private mutating func discover(_ rumor: Rumor, _ source: Source, now: Instant, into effects: inout Effects) {
        var report = rumor.member
        report.since = now
        switch report.state {
        case .dead, .left, .removed:
            // An outdated table still lists a replaced member, whose record this node may have lost in a restart.
            if replaced.isSettled(report) { report.state = .removed }
            // An unknown dead member enters the table only if it is durable, because it may return with entries that no
            // other node has.
            guard report.isDurable, rumor.ageMs < lifetimeMs(of: report) else {
                return noteAbsent(report, into: &effects)
            }
        case .alive, .suspect:
            break
        }
        guard reserveRecord(for: report, now: now, into: &effects) else {
            counters.refused += 1
            return
        }
        absent[report.replica] = nil
        let suspected = report.state == .suspect
        if suspected { report.state = .alive }
        records.insert(Record(member: report, finding: finding(by: source), accuser: rumor.accuser, forgetAt: now))
        applyState(report.replica, wasPresent: false, ageMs: rumor.ageMs, now: now)
        learnCookie(of: rumor)
        effects.list.append(.changed(report, was: nil))
        warnIfIncompatible(report.replica, report.protocols, at: report.gossip, now: now, into: &effects)
        if report.state == .alive {
            // Other nodes already know most members of a large table, so do not gossip all of them.
            if source != .table || rumors.count < Self.tableRumors {
                rumors.add(report.replica, accuser: rumor.accuser)
            }
            effects.list.append(.log(.info, "\(report.name) (\(report.replica)) joined from \(report.gossip)"))
        }
        if suspected { accuse(rumor.member, by: rumor.accuser, now: now, into: &effects) }
    }

    /// Learns from a rumor the secret token (cookie) that datagrams to a member must carry. This lets members without a
    /// direct link authenticate their datagrams to each other.
    private mutating func learnCookie(of rumor: Rumor) {
        guard rumor.cookie != 0, let at = index(of: rumor.member.replica), records[at].cookie == 0,
            records[at].member.nonce == rumor.member.nonce
        else { return }
        records[at].cookie = rumor.cookie
    }

    private func finding(by source: Source) -> Finding {
        guard source == .handshake || source == .firsthand else { return .gossip }
        return searches > 0 ? .discovery : .itself
    }

    /// Adds a member from the roster that was stored before a restart. It counts as dead, under a lowered incarnation,
    /// so that any report with its last known incarnation or a later one revives it.
    mutating func remember(_ member: Member, now: Instant) {
        var member = member
        member.state = .dead
        member.since = now
        let last = member.incarnation
        member.incarnation =
            last.counter > 0
            ? Incarnation(epoch: last.epoch, counter: 0) : Incarnation(epoch: max(last.epoch, 1) - 1, counter: .max)
        records.insert(
            Record(
                member: member, finding: .memory, accuser: me.replica,
                forgetAt: now.advanced(milliseconds: lifetimeMs(of: member))))
    }

    /// Encodes the roster, including this node, as rumors. A durable node stores the result for its next start.
    package func encodeRemembered(into out: inout [UInt8]) {
        let all = records.map(\.member) + absentMembers + [me]
        for var member in all where member.isOnRoster && (member.isDurable || !isReplaced(member)) {
            member.state = .dead
            Rumor(member: member, accuser: member.replica).encode(into: &out)
        }
    }

    /// Decodes the output of `encodeRemembered`. Throws if it is malformed.
    package static func remembered(_ bytes: RawSpan) throws(DecodeError) -> [Member] {
        var cursor = ByteCursor(bytes)
        var members: [Member] = []
        while cursor.remaining > 0 { members.append(try Rumor(&cursor, bytes).member) }
        return members
    }

    /// Stores a newer state of a member in the table, and gossips it.
    mutating func adopt(
        _ report: Member, accuser: ReplicaID, ageMs: UInt64 = 0, now: Instant, into effects: inout Effects
    ) {
        guard let at = index(of: report.replica) else { return }
        let was = records[at].member
        assert(report.supersedes(was), "\(report) does not supersede \(was)")
        var updated = report
        updated.since = report.state == was.state ? was.since : now
        records[at].member = updated
        if report.gossip != was.gossip { (records[at].isVerified, records[at].unansweredPings) = (false, 0) }
        if report.nonce != was.nonce { records[at].cookie = 0 }
        records[at].accuser = accuser
        applyState(report.replica, wasPresent: was.isPresent, ageMs: ageMs, now: now)
        rumors.add(report.replica, accuser: accuser)
        effects.list.append(.changed(updated, was: was.state))
        if report.protocols != was.protocols {
            warnIfIncompatible(report.replica, report.protocols, at: report.gossip, now: now, into: &effects)
        }
        guard report.state != was.state else { return }
        let by = accuser == me.replica ? "this node" : member(accuser)?.name ?? accuser.description
        switch report.state {
        case .alive: effects.list.append(.log(.info, "\(report.name) (\(report.replica)) is alive again"))
        case .suspect: effects.list.append(.log(.info, "\(report.name) (\(report.replica)) is suspected by \(by)"))
        case .dead:
            effects.list.append(.log(.warning, "\(report.name) (\(report.replica)) is dead, according to \(by)"))
        case .left: effects.list.append(.log(.info, "\(report.name) (\(report.replica)) left"))
        case .removed:
            effects.list.append(.log(.info, "\(report.name) (\(report.replica)) was removed, according to \(by)"))
        }
        if report.state == .dead { counters.deaths += 1 }
        if report.state >= .dead { enforceDepartedLimit(now: now, into: &effects) }
    }

    /// Updates the probe ring, the suspicions and the expiry time after a member's state has changed.
    private mutating func applyState(_ replica: ReplicaID, wasPresent: Bool, ageMs: UInt64, now: Instant) {
        guard let at = index(of: replica) else { return }
        let member = records[at].member
        if member.state != .suspect { suspicions.remove(replica) }
        if member.isPresent {
            if !wasPresent { ring.insert(replica, &rng) }
        } else {
            ring.remove(replica)
            if probe?.target == replica { probe = nil }
            let lifetime = lifetimeMs(of: member)
            records[at].forgetAt = now.advanced(milliseconds: lifetime - min(ageMs, lifetime))
            (records[at].isUDPBlocked, records[at].unansweredPings) = (false, 0)
        }
    }

    /// Marks a member's address as verified, and removes the members that it replaces there. Only one process can
    /// listen at an address, so an in-memory node that restarts under a new id causes no suspicion.
    mutating func verify(_ replica: ReplicaID, now: Instant, into effects: inout Effects) {
        guard let at = index(of: replica), !records[at].isVerified else { return }
        records[at].isVerified = true
        for i in seeds.indices where seeds[i].address == records[at].member.gossip { seeds[i].respondedBy = replica }
        effects.list.append(.verified(replica))
        let member = records[at].member
        replaceOthers(at: member, now: now, into: &effects)
        if me.name == member.name
            || records.all(named: member.name).contains(where: {
                $0.isVerified && $0.member.replica != replica && $0.member.isPresent
            })
        {
            effects.list.append(
                .log(.warning, "two live nodes are named \(member.name); give each its own --name to tell them apart"))
        }
    }

    private mutating func replaceOthers(at report: Member, now: Instant, into effects: inout Effects) {
        if report.gossip == me.gossip {
            effects.list.append(
                .log(
                    .error,
                    "\(report.name) (\(report.replica)) advertises this node's address \(me.gossip); fix --advertise"))
        }
        for other in records.all(at: report.gossip).map(\.member)
        where other.isOnRoster && report.replaces(other, isNameShared: false) {
            // An old disk displaces its successor only once it has taken a new id.
            if other.isDurable, replaced.contains(report) { continue }
            remove(other.replica, now: now, into: &effects)
        }
    }

    /// Marks a member as removed. If it is in fact alive, it refutes that like any other accusation.
    mutating func remove(_ replica: ReplicaID, now: Instant, into effects: inout Effects) {
        guard let at = index(of: replica), records[at].member.state != .removed else { return }
        var verdict = records[at].member
        verdict.state = .removed
        adopt(verdict, accuser: me.replica, now: now, into: &effects)
    }

    /// Handles a rumor about this node: refutes a suspicion or death, and detects clones.
    private mutating func handleReportAboutSelf(_ report: Member, now: Instant, into effects: inout Effects) {
        guard phase == .present else { return }
        guard report.isCredible(after: me) else { return counters.refused += 1 }
        let epoch = report.incarnation.epoch
        if epoch > me.incarnation.epoch || epoch == me.incarnation.epoch && report.nonce != me.nonce {
            let isReported = reportClone(epoch: epoch, nonce: report.nonce, at: report.gossip, now: now, into: &effects)
            // Another process with this node's id and address must be a predecessor, which this node has replaced. If
            // it is in fact still running, each would keep raising its epoch above the other's, so do this only as
            // often as the rate limit on clone reports allows.
            let isReplaced = isReported && report.gossip == me.gossip && report.nonce != me.nonce
            if report.state >= .dead || isReplaced, epoch < .max {
                // The other process with this node's id is gone, but peers keep its state until a higher epoch
                // overrides it. So move to the next epoch.
                counters.refutations += 1
                return advanceEpoch(epoch: epoch, "a copy of this node ran in that epoch", into: &effects)
            }
        }
        if report.incarnation.epoch < me.incarnation.epoch {
            // The report is about an earlier start of this node. Gossip the current incarnation.
            return gossipSelf()
        }
        // Refute only a report that this node is not alive, and only if it is about the current epoch and has not been
        // refuted already.
        guard report.incarnation.epoch == me.incarnation.epoch, report.state != .alive,
            report.incarnation >= me.incarnation
        else { return }
        counters.refutations += 1
        guard report.incarnation.counter < .max else {
            return advanceEpoch(
                epoch: report.incarnation.epoch, "it was reported \(report.state) at the highest incarnation number",
                into: &effects)
        }
        localHealth.worsen()
        me.incarnation.counter = report.incarnation.counter + 1
        gossipSelf()
        effects.list.append(.changed(me, was: me.state))
        effects.list.append(.log(.info, "refuting a rumor that this node is \(report.state)"))
    }

    /// Sets this node's epoch (its restart count) to `epoch` + 1, so that its state overrides all rumors about it up to
    /// that epoch.
    mutating func advanceEpoch(epoch: UInt64, _ why: String, into effects: inout Effects) {
        guard phase == .present, epoch >= me.incarnation.epoch, epoch < .max else { return }
        me.incarnation = Incarnation(epoch: epoch + 1)
        gossipSelf()
        effects.list.append(.changed(me, was: me.state))
        effects.list.append(
            .log(.info, "this node continues in epoch \(epoch + 1): \(why)"))
    }

    /// Reports another process with this node's id. The report repeats until one of the two takes a new id, because the
    /// caller's connection attempt may fail. It is rate-limited, because such reports can be forged. Returns false if
    /// the previous report is too recent.
    @discardableResult mutating func reportClone(
        epoch: UInt64, nonce: UInt64, at address: Address, now: Instant, into effects: inout Effects
    ) -> Bool {
        if let lastClone, now.milliseconds(since: lastClone) < profile.probeIntervalMs * Self.cloneVisits {
            return false
        }
        lastClone = now
        effects.list.append(.cloned(epoch: epoch, nonce: nonce, at: address))
        return true
    }

    /// Handles a successful handshake, which shows that the peer is alive. If the member table lists the peer as
    /// suspect or dead, it is sent that rumor so that it can refute it.
    mutating func meet(_ peer: Member, now: Instant, into effects: inout Effects) {
        if peer.replica == me.replica {
            guard peer.nonce != me.nonce, peer.incarnation.epoch >= me.incarnation.epoch else { return }
            reportClone(epoch: peer.incarnation.epoch, nonce: peer.nonce, at: peer.gossip, now: now, into: &effects)
            return
        }
        var report = peer
        report.state = .alive
        learn(Rumor(member: report, accuser: report.replica), .handshake, now: now, into: &effects)
        // Verify the address only if the table lists this very process. It may list a clone instead, whose address
        // could now belong to another member.
        if member(peer.replica)?.nonce == peer.nonce { verify(report.replica, now: now, into: &effects) }
        if isProbing(peer.replica, nonce: peer.nonce) { completeProbe(viaLink: true, now: now, into: &effects) }
        guard let at = index(of: peer.replica), records[at].member.state != .alive else { return }
        announce(to: records[at].member.gossip, now: now, into: &effects)
    }
}

extension Member {
    /// Whether this report's epoch is at most 1,000 above the known one. Epochs count restarts, so a larger jump is
    /// forged. The limit keeps a forged report from exhausting a member's epochs.
    fileprivate func isCredible(after known: Member) -> Bool {
        incarnation.epoch <= known.incarnation.epoch || incarnation.epoch - known.incarnation.epoch <= 1_000
    }
}

// MARK: - Expiry, and the whole table

extension Membership {
    /// How long a departed member stays in the table.
    func lifetimeMs(of member: Member) -> UInt64 {
        switch member.state {
        // Only in-memory members expire early. A durable one may restart with entries that no other node has.
        case .left where !member.isDurable: scaled(60_000)
        case .alive, .suspect, .dead, .left, .removed:
            member.isDurable ? limits.forgetAfterMs : scaled(limits.forgetVolatileAfterMs)
        }
    }

    mutating func forget(now: Instant, into effects: inout Effects) {
        for member in absentMembers where isReplaced(member) {
            absent[member.replica] = nil
            effects.list.append(.rosterChanged)
        }
        guard census.present < records.count else { return }
        let expired = records.indices.filter {
            !records[$0].member.isPresent && now >= records[$0].forgetAt
        }
        for replica in expired.map({ records[$0].member.replica }) { drop(replica, into: &effects) }
    }

    private mutating func drop(_ replica: ReplicaID, into effects: inout Effects) {
        guard let at = index(of: replica) else { return }
        let member = records.remove(at: at).member
        rumors.remove(replica)
        effects.list.append(.forgotten(member))
        noteAbsent(member, into: &effects)
    }

    /// Removes the dead and left members that expire first until they are within their limit.
    private mutating func enforceDepartedLimit(now: Instant, into effects: inout Effects) {
        while records.count - census.present > limits.gone { _ = evictDeparted(into: &effects) }
    }

    private mutating func evictDeparted(into effects: inout Effects) -> Bool {
        let gone = records.filter { $0.member.state >= .dead }
        guard let first = gone.min(by: { ($0.forgetAt, $0.member.replica) < ($1.forgetAt, $1.member.replica) }) else {
            return false
        }
        drop(first.member.replica, into: &effects)
        return true
    }

    private mutating func reserveRecord(for report: Member, now: Instant, into effects: inout Effects) -> Bool {
        if report.state >= .dead, records.count - census.present >= limits.gone { return false }
        if records.count + 1 < limits.members { return true }
        return report.isPresent && evictDeparted(into: &effects)
    }

    /// Builds the rumor for a member record, including how long a departed member has been gone.
    func rumor(_ record: Record, accuser: ReplicaID? = nil, now: Instant) -> Rumor {
        let lifetime = lifetimeMs(of: record.member)
        let age = record.member.state >= .dead ? lifetime - min(lifetime, record.forgetAt.milliseconds(since: now)) : 0
        return Rumor(member: record.member, accuser: accuser ?? record.accuser, ageMs: age, cookie: record.cookie)
    }

    /// Encodes the member table for a link: this node first, then the others by id, and the absent members last. The
    /// receiver passes the bytes with `Input.table`.
    ///
    /// If the table exceeds `maxBytes`, returns the last id written; pass it as `after` to continue. The absent members
    /// do not count towards the limit.
    package func encodeTable(
        after: ReplicaID? = nil, maxBytes: Int = 64 * 1_024, now: Instant, into out: inout [UInt8]
    ) -> ReplicaID? {
        let start = out.count
        if after == nil { for rumor in myRumor { rumor.encode(into: &out) } }
        var last = after
        for record in records[(after.map { index(of: $0).map { $0 + 1 } ?? records.position(of: $0) } ?? 0)...] {
            let before = out.count
            rumor(record, now: now).encode(into: &out)
            if out.count - start > maxBytes, last != after {
                out.removeLast(out.count - before)
                return last
            }
            last = record.member.replica
        }
        for member in absentMembers {
            Rumor(member: member, accuser: me.replica, ageMs: lifetimeMs(of: member)).encode(into: &out)
        }
        return nil
    }

    mutating func learnTable(_ bytes: RawSpan, now: Instant, into effects: inout Effects) {
        var cursor = ByteCursor(bytes)
        do {
            // The loop needs no limit of its own, because the table came in one frame, whose size is limited.
            while cursor.remaining > 0 {
                learn(try Rumor(&cursor, bytes), .table, now: now, into: &effects)
            }
        } catch {
            counters.malformed += 1
            effects.list.append(.log(.warning, "a member table over a link is malformed: \(error)"))
        }
    }
}
