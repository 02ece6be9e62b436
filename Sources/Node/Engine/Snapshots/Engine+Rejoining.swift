import CRDT
import Gossip
import JSON

/// Rejoining under a new id (docs/internals/replication.md): what only this node wrote is kept, everything else is read
/// from its peers again, and then the kept entries are submitted again, with new stamps and their old event ids.
extension Engine {
    /// An entry that only this node is known to have.
    package enum UnreplicatedEntry: Sendable {
        /// With its number in its log if others have it: should they die before this node has read it there again, it is
        /// all that is left.
        case event(json: [UInt8], stamp: HybridTimestamp, backup: UInt64?)
        case write(DocumentMap.Write)

        package var isBackup: Bool { if case .event(_, _, let backup?) = self { backup > 0 } else { false } }

        package var stamp: HybridTimestamp {
            switch self {
            case .event(_, let stamp, _): stamp
            case .write(let write): write.stamp
            }
        }
    }

    /// A node that rejoins, until it has read what its peers have and said again what it kept.
    package struct Rejoin: Sendable {
        package var entries: [UnreplicatedEntry]
        /// How many of them were submitted.
        package var submitted = 0
        package var isSubmitting = false
        /// What the side that stays had read.
        package let known: VersionVector
        /// Since when a repair is over.
        package var caughtUp: Instant?
        /// Without a peer until then, it goes on with what it kept.
        package let until: Instant
        /// Writes are refused until a peer is found, at most until this moment; nil afterwards. Only an empty node can join a
        /// peer that has collected something, so a write before that would force another rejoin.
        var staysEmptyUntil: Instant?
    }

    /// So many repair delays without a peer are enough.
    private static let patience: UInt64 = 30
    /// And so many after a repair that did not bring all of it: whoever had the rest is gone, or rejoins itself.
    private static let patienceWithPeers: UInt64 = 5
    /// The most repair delays for which writes are refused.
    private static let patienceWhileEmpty: UInt64 = 3
    /// Entries submitted again in one turn, so that none of them is long.
    private static let entriesPerTurn = 256

    package mutating func rejoin(_ reset: Reset, _ reaction: inout Reaction) {
        guard !isLeaving else {
            // A node that leaves need not rejoin first.
            reaction.effects.append(.log(.warning, "\(reset.why): leaving at once"))
            releaseAcks(.leaving, &reaction)
            return reaction.effects.append(.left)
        }
        counters.resets += 1
        let earlier = (rejoin.map { Array($0.entries[$0.submitted...]) } ?? []) + backupEntries
        let entries = earlier + kept(reset).sorted { $0.stamp < $1.stamp }
        backupEntries.removeAll()
        releaseAcks(.rejoined, &reaction)
        occurrences.append(.stopping(why: "this node rejoined under a new id"))
        deferrals.removeAll()
        let old = settings.replica
        settings.replica = ReplicaID(dice.next() | 1)
        settings.epoch = 1
        for link in cluster.mesh.linkIDs { reaction.effects.append(.hangUp(link, flush: false)) }
        for id in waits.removeAll() { refuse(id, .rejoined, &reaction) }
        endSessions(code: 1_012, reason: "this node rejoins; connect again", &reaction)
        reaction.effects.append(
            .log(
                .error,
                "\(reset.why): this node rejoins as \(settings.replica) instead of \(old), reads what its peers have, "
                    + "and submits \(entries.count { !$0.isBackup }) entries of its own again"))
        let last = cluster.hybrid.last
        var remembered: [UInt8] = []
        cluster.membership.encodeRemembered(into: &remembered)
        let addresses = cluster.membership.members.filter { $0.isPresent && $0.replica != old }.map(\.gossip)
        settings.seeds += addresses.filter { !settings.seeds.contains($0) }.prefix(Self.maximumSeeds)
        cluster = Cluster(
            settings, nonce: dice.next(), remembered: (try? Membership.remembered(remembered.span.bytes)) ?? [],
            wallMs: cluster.clock.milliseconds(monotonicMs: reaction.now.milliseconds), now: reaction.now,
            dice: Dice(seed: dice.next()))
        // What is submitted again comes after what it was.
        cluster.observe(upTo: last, now: reaction.now)
        forgetState()
        (outgoing, pendingParts, incoming, snapshotVector, orphanedSince, stateAhead) = ([], [], nil, nil, nil, nil)
        clusterEffects.removeAll()
        tombstonesThrough = 0
        (doubtfulUntil, waitsForLost, isLossAccepted, hasHoles) = (nil, false, false, false)
        noteReset(entries, known: reset.known, &reaction)
        beginRejoin(entries, known: reset.known, now: reaction.now)
        receive(.tick, RawSpan(), &reaction)
    }

    mutating func beginRejoin(_ entries: [UnreplicatedEntry], known: VersionVector, now: Instant) {
        let delayMs = settings.profile.repairDelayMs
        rejoin = Rejoin(
            entries: entries, known: known, until: now.advanced(milliseconds: delayMs * Self.patience),
            staysEmptyUntil: now.advanced(milliseconds: delayMs * Self.patienceWhileEmpty))
    }

    /// Accepts writes once a peer is found, and submits the kept entries once its state is read.
    mutating func advanceRejoin(_ reaction: inout Reaction) {
        if let until = rejoin?.staysEmptyUntil,
            cluster.replication.isJoining || cluster.log.end > 0 || reaction.now >= until
        {
            rejoin?.staysEmptyUntil = nil
        }
        if isReadyToResubmit(reaction.now) { resubmit(&reaction) }
    }

    /// The state that everything read so far has led to is thrown away.
    package mutating func forgetState() {
        index = EventIndex()
        signals = SignalMap(lambda: settings.decay)
        documents = DocumentMap()
        partitions = PartitionTracker()
        noteEverything()
    }

    /// Members asked besides the seeds.
    private static let maximumSeeds = 64

    /// Of what the side that stays has read, so much of the newest is kept all the same.
    private static let maximumBackupBytes = 16 << 20

    /// Own entries that the side that stays lacks, and those of writers that are gone, which nobody else may have.
    ///
    /// Events come from the log, as far as it reaches. Documents come from their registers: what was overwritten here
    /// need not be said again, and what the log no longer holds must.
    private func kept(_ reset: Reset) -> [UnreplicatedEntry] {
        let log = cluster.log
        let present = Set(cluster.membership.members.filter(\.isPresent).map(\.replica))
        // Under a forked id, the same numbers may mean other entries there.
        let forked = reset.cause == .cloned ? log.me : reset.forked
        let keepsAbsent = reset.cause != .cloned && (reset.cause != .forked || settings.isDurable)
        func isKept(_ replica: ReplicaID) -> Bool {
            replica == log.me || replica == forked || keepsAbsent && !present.contains(replica)
        }
        // If no side stays, peers that have read the same state without its entries rejoin, too.
        let isNothingKnown = reset.cause == .orphaned && reset.side == nil
        func known(_ replica: ReplicaID) -> UInt64 {
            replica == forked || isNothingKnown ? 0 : log.head(of: replica, in: reset.known)
        }
        var entries: [UnreplicatedEntry] = []
        var backupBytes = 0
        for position in (log.start..<log.end).reversed() where log.holds(position) {
            let record = log.record(at: position)
            let replica = log.replica(in: Int(record.slot))
            let isBackup = !isKept(replica) || record.sequence <= known(replica)
            if isBackup {
                backupBytes += Int(record.length)
                guard backupBytes <= Self.maximumBackupBytes else { continue }
            }
            log.read(position) { bytes in
                guard let entry = try? LogEntry(bytes), EventKind(entry.kind) != nil else { return }
                let json = bytes.extracting(entry.body).withUnsafeBytes { Array($0) }
                entries.append(
                    .event(json: json, stamp: log.stamp(at: position), backup: isBackup ? record.sequence : nil))
            }
        }
        var times: [ReplicaID: UInt64] = [:]
        for write in documents.writes(where: { stamp in
            guard isKept(stamp.replica) else { return false }
            let time = times[stamp.replica] ?? log.time(of: stamp.replica, at: known(stamp.replica))
            times[stamp.replica] = time
            return stamp.time > time
        }) { entries.append(.write(write)) }
        return entries
    }

    /// Whether the kept entries can be submitted: what the peers have was read, or there is nobody to read from.
    private func isReadyToResubmit(_ now: Instant) -> Bool {
        guard let rejoin, journal?.takesMore ?? true else { return false }
        if rejoin.isSubmitting { return true }
        if now >= rejoin.until, incoming == nil, !cluster.replication.isRepairing { return true }
        guard let caughtUp = rejoin.caughtUp else { return false }
        return cluster.log.hasRead(rejoin.known)
            || now.milliseconds(since: caughtUp) >= settings.profile.repairDelayMs * Self.patienceWithPeers
    }

    /// Submits what was kept, some of it in each turn.
    private mutating func resubmit(_ reaction: inout Reaction) {
        guard let rejoin else { return }
        let (entries, replica) = (rejoin.entries, settings.replica)
        var next = rejoin.submitted
        let end = min(entries.count, next + Self.entriesPerTurn)
        while next < end {
            // What one request wrote is stamped in one millisecond, and becomes visible together again.
            let milliseconds = entries[next].stamp.milliseconds
            beginRequest()
            while next < entries.count, entries[next].stamp.milliseconds == milliseconds {
                next += submit(entries[next...], &reaction)
            }
            endRequest(&reaction)
        }
        // A write may itself lead to another reset, which starts with what was kept by then.
        guard settings.replica == replica else { return }
        guard next < entries.count else {
            self.rejoin = nil
            if backupEntries.isEmpty { journal?.note(.resumed) { _ in } }
            counters.resubmitted += entries.count
            if !entries.isEmpty {
                reaction.effects.append(.log(.info, "submitted \(entries.count) entries again"))
            }
            return
        }
        self.rejoin?.submitted = next
        self.rejoin?.isSubmitting = true
    }

    /// Submits the first entry of several, and those that belong to the same put. Returns how many these are.
    private mutating func submit(_ entries: ArraySlice<UnreplicatedEntry>, _ reaction: inout Reaction) -> Int {
        switch entries[entries.startIndex] {
        case .event(let json, let stamp, let backup):
            if let backup, cluster.log.hasRead(stamp.replica, backup) { return 1 }
            if backup != nil, isPresent(stamp.replica) {
                backupEntries.append(entries[entries.startIndex])
            } else {
                submit(json, &reaction)
            }
            return 1
        case .write(let write):
            // What one put wrote goes into one again. What others have overwritten since stays overwritten.
            let put = entries.prefix(DocumentMap.maximumChanges).prefix {
                if case .write(let also) = $0 {
                    also.document == write.document && also.stamp == write.stamp
                } else {
                    false
                }
            }
            let changes = put.compactMap { entry -> DocumentMap.Change? in
                if case .write(let write) = entry, documents.isNews(write) { write.change } else { nil }
            }
            submit(changes, to: write.document, &reaction)
            return put.count
        }
    }

    package func isPresent(_ writer: ReplicaID) -> Bool {
        cluster.membership.member(writer)?.isPresent ?? false
    }

    /// Entries of writers who were there when this node rejoined: it has read them again by now, or the writer is gone
    /// and perhaps nobody else has them.
    package mutating func advanceBackups(_ reaction: inout Reaction) {
        guard !backupEntries.isEmpty else { return }
        guard backupDue.map({ reaction.now >= $0 }) ?? true, journal?.takesMore ?? true else { return }
        backupDue = reaction.now.advanced(milliseconds: settings.profile.probeIntervalMs)
        let (list, replica) = (backupEntries, settings.replica)
        backupEntries.removeAll()
        for entry in list {
            guard case .event(let json, let stamp, let backup?) = entry else { continue }
            if cluster.log.hasRead(stamp.replica, backup) { continue }
            if isPresent(stamp.replica) {
                backupEntries.append(entry)
            } else {
                submit(json, &reaction)
                // Another reset keeps what is here; the rest of the list it has not seen.
                guard settings.replica == replica else { return backupEntries += list }
            }
        }
        if backupEntries.isEmpty {
            backupDue = nil
            journal?.note(.resumed) { _ in }
        }
    }

    private mutating func submit(
        _ changes: [DocumentMap.Change], to document: String, _ reaction: inout Reaction
    ) {
        guard !changes.isEmpty else { return }
        scratch.removeAll(keepingCapacity: true)
        DocumentMap.encode(document, changes, into: &scratch)
        guard scratch.count <= LogEntry.maximumBodyBytes else {
            // A put made of several that were smaller: one at a time.
            for change in changes where changes.count > 1 { submit([change], to: document, &reaction) }
            return
        }
        _ = write(.put, time: cluster.nextStamp(now: reaction.now).time, &reaction)
        applyNewEntries(&reaction)
    }

    /// Submits a stored event again, under the id and with the signals it has; not if the id is known by now.
    private mutating func submit(_ json: [UInt8], _ reaction: inout Reaction) {
        guard let view = EventView(json.span.bytes), index.newest(view.id, log: cluster.log) == nil else { return }
        acceptAgain(StoredEvent(json: json, view: view), &reaction)
    }
}

extension Cluster {
    /// The cluster layer of a node with these settings. `nonce` names this start of its log.
    package init(
        _ settings: NodeSettings, nonce: UInt64, remembered: [Member] = [], wallMs: UInt64, now: Instant, dice: Dice
    ) {
        self.init(
            Cluster.Settings(settings, nonce: nonce, remembered: remembered), wallMs: wallMs, now: now, dice: dice)
    }
}

extension Cluster.Settings {
    /// What a node with these settings tells its cluster layer.
    package init(_ settings: NodeSettings, nonce: UInt64, remembered: [Member] = []) {
        let me = Member(
            replica: settings.replica, name: settings.name, gossip: settings.advertise, http: settings.httpAddress,
            incarnation: Incarnation(epoch: settings.epoch), isDurable: settings.isDurable, nonce: nonce)
        self.init(
            me: me, name: settings.cluster, seeds: settings.seeds, profile: settings.profile,
            replication: settings.replication, limits: settings.limits)
        self.remembered = remembered
        (secrets, searchesNetwork) = (settings.secrets, settings.searchesNetwork)
        meshLimit = settings.meshLimit
    }
}
