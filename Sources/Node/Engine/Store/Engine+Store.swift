import CRDT
import JSON
import Gossip

/// How a durable node differs from one in memory: what happens is noted, and what follows from it leaves only once it is
/// on the disk.
extension Engine {
    /// Whether nothing waits for the disk: what is answered now leaves at once.
    package var isSynced: Bool { journal?.isUnsynced != true }

    /// The end of the own log is asked about for so many repair delays: if it was torn, and at any start.
    package static let tornPatience: UInt64 = 10
    package static let startPatience: UInt64 = 2

    // Looking at the journal costs as much as copying it, so a node in memory does not.
    package var isDurable: Bool { settings.isDurable && journal != nil }

    /// All inputs of a turn of the loop were given: what they wrote goes to the disk together.
    package mutating func endTurn(_ reaction: inout Reaction) {
        launch(&reaction)
        guard let journal, journal.isOpened, !journal.isDirty, !journal.isOpening else { return }
        // All that was noted so far is with the disk: a segment can begin here.
        // What is kept of others since this node rejoined stands before any snapshot that would begin here.
        let isWhole = !isCatchingUp && backupEntries.isEmpty
        let isSnapshotDue = journal.isSnapshotDue && saving == nil && journal.hasRoom && isWhole && !isLeaving
        guard isSnapshotDue || journal.isSegmentLong else { return }
        beginSegment()
        if isSnapshotDue { beginSaving(&reaction) }
        launch(&reaction)
    }

    /// Lends out the effects that wait for the disk, so that those of an input are added to them. `cutOff` is a session that
    /// lost what it was owed: no cursor may pass that.
    package mutating func takeHeldEffects(cutOff: SessionID?) -> Effects {
        var work = Effects()
        swap(&work, &barrier.waiting)
        if let cutOff { barrier.cutOff(cutOff, &work) }
        return work
    }

    /// Notes what was applied, and lets out the effects from `start` on that need not wait for the disk.
    package mutating func holdOrRelease(_ work: inout Effects, from start: Int, _ reaction: inout Reaction) {
        noteChanges()
        swap(&work, &barrier.waiting)
        guard let journal else { return }
        if !journal.isUnsynced {
            barrier.releaseAll(&reaction)
        } else if journal.isOpened {
            barrier.pass(from: start, { $0.passesBarrier }, &reaction)
        } else {
            // Not even a datagram leaves before this start is on the disk.
            barrier.pass(
                from: start,
                {
                    switch $0 {
                    case .log, .wake, .disk: true
                    default: false
                    }
                }, &reaction)
        }
    }

    /// Stops reading entries of peers while there is nowhere to keep them.
    package mutating func checkReading() {
        let takesMore = journal?.takesMore ?? true
        if cluster.replication.isReading != takesMore { cluster.setReading(takesMore) }
    }

    // MARK: - Noting

    /// Notes the entries that were applied since last time.
    package mutating func noteEntries() {
        guard let noted = journal?.noted else { return }
        for position in noted..<max(noted, cluster.log.end) where cluster.log.holds(position) {
            journal?.note(position, of: cluster.log, sealedBy: &recordSeal)
        }
        journal?.noted = cluster.log.end
    }

    private mutating func noteChanges() {
        noteEntries()
        let collected = cluster.replication.collectedChanges
        if journal?.notedCollected != collected {
            journal?.notedCollected = collected
            let vector = cluster.replication.collected
            if !vector.entries.isEmpty { journal?.note(.collected) { vector.encode(into: &$0) } }
        }
        let members = cluster.memberChanges
        if journal?.notedMembers != members {
            journal?.notedMembers = members
            let epoch = cluster.membership.me.incarnation.epoch
            if epoch != settings.epoch {
                settings.epoch = epoch
                journal?.note(.epoch) { $0.append(varint: epoch) }
            }
            var rumors: [UInt8] = []
            cluster.membership.encodeRemembered(into: &rumors)
            journal?.note(members: rumors)
        }
    }

    /// This node rejoins, with entries that only it has: they must survive until they were submitted again.
    package mutating func noteReset(_ entries: [UnreplicatedEntry], known: VersionVector, _ reaction: inout Reaction) {
        guard journal != nil else { return }
        let replica = settings.replica
        journal?.note(.reset) { out in
            out.append(replica: replica)
            known.encode(into: &out)
        }
        for entry in entries { journal?.note(entry, sealedBy: &recordSeal) }
        dropSaving(&reaction)
        journal?.startPositionsAnew()
        journal?.notedCollected = -1
    }

    // MARK: - The disk

    /// Gives the disk what was noted, and with it goes what waits.
    private mutating func launch(_ reaction: inout Reaction) {
        guard journal?.launch(lastTime: cluster.hybrid.last, now: reaction.now, into: &reaction.effects) ?? false else {
            return
        }
        barrier.launch()
        launchedDigest = cluster.log.digest
    }

    /// From here on a new segment is written.
    package mutating func beginSegment() {
        let head = SegmentHead(
            settings, cluster, follows: journal?.commits ?? 0, resets: journal?.resets ?? 0,
            isLossAccepted: isLossAccepted)
        journal?.beginSegment(head, end: cluster.log.end)
    }

    package mutating func receive(_ result: DiskResult, _ reaction: inout Reaction) {
        switch result {
        case .committed(let hasRoom):
            let hadRoom = journal?.hasRoom ?? true
            journal?.committed(hasRoom: hasRoom, now: reaction.now)
            cluster.syncedDigest = launchedDigest
            if journal?.isUnsynced ?? false {
                barrier.release(&reaction)
            } else {
                barrier.releaseAll(&reaction)
            }
            logRoom(before: hadRoom, &reaction)
        case .full:
            let hadRoom = journal?.hasRoom ?? true
            let number = journal?.number
            journal?.foundFull(now: reaction.now)
            // What is noted from here on would not be behind the snapshot.
            if journal?.number != number { dropSaving(&reaction) }
            if journal?.isUnsynced == false { barrier.releaseAll(&reaction) }
            logRoom(before: hadRoom, &reaction)
        case .room(let isThere):
            let hadRoom = journal?.hasRoom ?? true
            journal?.setRoom(isThere, now: reaction.now, into: &reaction.effects)
            logRoom(before: hadRoom, &reaction)
            continueSaving(now: reaction.now)
        case .snapshotSaved(let number): saved(number, &reaction)
        case .snapshotLost(let number, let why):
            guard saving?.number == number else { return }
            saving = nil
            reaction.effects.append(
                .log(.warning, "the snapshot \(number) was not written (\(why)); the one before it counts"))
        case .failed(let why):
            reaction.effects.append(
                .log(.error, "the disk failed (\(why)): what it holds is not known any more, so this node has to stop"))
        }
    }

    private func logRoom(before hadRoom: Bool, _ reaction: inout Reaction) {
        guard let hasRoom = journal?.hasRoom, hasRoom != hadRoom else { return }
        reaction.effects.append(
            hasRoom
                ? .log(.info, "there is room on the disk again: this node takes writes")
                : .log(
                    .error,
                    "the disk is full: this node is read-only until there is room again; free some space, writes come "
                        + "back by themselves"))
    }

    /// Refuses writes that could not be kept.
    package func checkDisk() throws(NodeError) {
        guard doubtfulUntil == nil else {
            throw NodeError(
                status: 503,
                message: "this node has just started, and asks its peers how far its log went; send the request to "
                    + "another node, or here again in a moment")
        }
        guard settings.isDurable, journal?.takesMore == false, let journal else { return }
        if !journal.hasRoom {
            throw NodeError(
                status: 507,
                message:
                    "the disk of this node is full, so it is read-only; free some space there, or send the request "
                    + "to another node")
        }
        throw NodeError(
            status: 503,
            message: "\(journal.unsyncedBytes) bytes wait for the disk of this node, which does not keep up; send the "
                + "request to another node, or here again in a moment")
    }

    // MARK: - Time

    /// When `tickStore` is due.
    package var storeWake: Instant? {
        guard isDurable else { return nil }
        return .earliest(journal?.wake, .earliest(saving?.nextPart, doubtfulUntil))
    }

    package mutating func tickStore(_ reaction: inout Reaction) {
        for (level, text) in opened { reaction.effects.append(.log(level, text)) }
        opened.removeAll()
        if !leftovers.isEmpty, journal?.isOpened ?? false {
            reaction.effects.append(.disk(.remove(leftovers)))
            leftovers.removeAll()
        }
        if waitsForLost, cluster.isBestCopy {
            reaction.effects.append(
                .log(.warning, "no peer has what is lost here: this node goes on with what is left"))
            // What is left is all there is from here on, and nobody need be asked again.
            (waitsForLost, isLossAccepted, hasHoles) = (false, false, true)
            cluster.setLossy(false, isWaiting: false)
            // To the others it said that it waits.
            for link in cluster.mesh.linkIDs { close(link, &reaction) }
        }
        journal?.tick(now: reaction.now, into: &reaction.effects)
        advanceSaving(&reaction)
        if let until = doubtfulUntil { resolveDoubt(until: until, &reaction) }
        // Should the wall clock be set back while this node is down, its stamps must still come after what it promised.
        let clock = cluster.nowMs(reaction.now)
        let windowMs = min(settings.replication.operationsMs, settings.replication.tombstonesMs)
        let everyMs = min(Self.clockMarkMs, windowMs / 4)
        if let journal, clock > (journal.lastTime >> 16) + everyMs, cluster.membership.members.count > 1 {
            cluster.observe(clock << 16)
            self.journal?.touch()
        }
    }

    /// An idle node notes the time this often, in milliseconds.
    private static let clockMarkMs: UInt64 = 60_000

    /// A peer that could tell is linked, and nothing contradicts the log; or nobody is there to ask.
    private mutating func resolveDoubt(until: Instant, _ reaction: inout Reaction) {
        if cluster.replication.hasOpenLink {
            (doubtfulUntil, isTorn) = (nil, false)
        } else if reaction.now >= until {
            doubtfulUntil = nil
            guard isTorn else { return }
            isTorn = false
            renew("no peer could say whether the end of this node's log is lost", &reaction)
        }
    }

    /// Goes on under a new id, with all that is here.
    private mutating func renew(_ why: String, _ reaction: inout Reaction) {
        let old = settings.replica
        settings.replica = ReplicaID(dice.next() | 1)
        settings.epoch = 1
        let replica = settings.replica
        journal?.note(.renewed) { $0.append(replica: replica) }
        cluster.beginLog(replica)
        var remembered: [UInt8] = []
        cluster.membership.encodeRemembered(into: &remembered)
        let links = cluster.assume(
            Cluster.Settings(
                settings, nonce: dice.next(), remembered: (try? Membership.remembered(remembered.span.bytes)) ?? []),
            now: reaction.now, dice: Dice(seed: dice.next()))
        for link in links { reaction.effects.append(.hangUp(link, flush: false)) }
        reaction.effects.append(
            .log(.warning, "\(why): from here on it writes a new log, \(replica) instead of \(old)"))
        receive(.tick, RawSpan(), &reaction)
    }
}

extension Journal {
    /// Writes an entry that is to be submitted again.
    package mutating func note(_ entry: Engine.UnreplicatedEntry, sealedBy seal: inout RecordSeal?) {
        func stamp(_ stamp: HybridTimestamp, _ out: inout [UInt8]) {
            out.append(littleEndian: stamp.time)
            out.append(replica: stamp.replica)
        }
        switch entry {
        case .event(let json, let at, let backup):
            func write(_ out: inout [UInt8]) {
                stamp(at, &out)
                out.append(varint: backup ?? 0)
                out.append(contentsOf: json)
            }
            if EventKind(of: json.span.bytes).isPrivate {
                note(.keptEvent, sealedBy: &seal, write)
            } else {
                note(.keptEvent, write)
            }
        case .write(let write):
            note(.keptWrite) { out in
                stamp(write.stamp, &out)
                DocumentMap.encode(write.document, [write.change], into: &out)
            }
        }
    }

    /// The log begins anew: positions mean something else, and nothing before is needed.
    package mutating func startPositionsAnew() {
        resets += 1
        noted = 0
        sealed = sealed.map { Sealed(number: $0.number, end: 0) }
        saved = saved.map { Saved(number: $0.number, start: 0, bytes: $0.bytes) }
    }
}
