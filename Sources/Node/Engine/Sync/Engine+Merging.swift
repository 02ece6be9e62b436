import CRDT
import Gossip
import JSON

/// A complete snapshot that is being joined with this node's state (docs/internals/replication.md, "Merging states").
///
/// A merge needs nothing more from the sender, so it always finishes. A large one takes several event loop iterations,
/// during which requests and peers' entries wait. It applies the documents and signals first, then the causal context
/// (`Heads`), and finally the history: the log entries whose effects the snapshot includes.
struct Merge: Sendable {
    /// The parts still to be applied, in reverse order.
    var parts: [SnapshotPart]
    /// The snapshot's causal context: how far it covers each log. Nil once this node has adopted it, and for parts from
    /// this node's own disk.
    var heads: Heads?
    var documents: DocumentMap.Join
    var signals: SignalMap.Join
    let gaps: Cluster.Gaps
    /// The entries that this node had applied before the merge.
    var known = VersionVector()

    /// Prepares the merge of a peer's snapshot. `log` provides this node's causal context.
    init(_ parts: [SnapshotPart], _ heads: Heads, into log: ReplicatedLog) {
        (self.parts, self.heads, gaps) = (parts.reversed(), heads, .block)
        let own = log.heads
        let (mine, theirs) = (own.context(forJoinWith: heads), heads.context(forJoinWith: own))
        (documents, signals) = (
            DocumentMap.Join(mine: mine, theirs: theirs), SignalMap.Join(mine: mine, theirs: theirs)
        )
        known = log.everKnown
    }

    /// Prepares a merge of parts from this node's own disk. Such a merge never deletes anything.
    init(own parts: [SnapshotPart], gaps: Cluster.Gaps) {
        (self.parts, self.gaps) = (parts.reversed(), gaps)
        (documents, signals) = (DocumentMap.Join(), SignalMap.Join())
    }
}

extension Engine {
    /// The maximum number of fields that one step of a merge checks for deletions.
    private static let fieldsPerStep = 16_384

    /// Continues the merge until its budget for this event loop iteration is used up.
    mutating func advanceMerge(_ reaction: inout Reaction) {
        let slice = meter.slice(steps: Meter.stepsPerPage / 2)
        while !meter.isOver(slice), appliesEntries, var current = transfers.merge.take() {
            var isDone = false
            do throws(DecodeError) {
                isDone = try step(&current, now: reaction.now) { $0.applyNewEntries(&reaction) }
            } catch {
                counters.malformedStates += 1
                reaction.log(.warning, "skipping a malformed part of a snapshot (\(error))")
            }
            if isDone { finish(current, &reaction) } else { transfers.merge = current }
        }
    }

    /// Does the next step of a merge. `read` must apply the entries that were appended. Returns true if nothing is
    /// left.
    mutating func step(_ merge: inout Merge, now: Instant, read: (inout Engine) -> Void) throws(DecodeError) -> Bool {
        if let kind = merge.parts.last?.kind, kind != .entries && kind != .unserved || merge.heads == nil,
            let part = merge.parts.popLast()
        {
            meter.charge(steps: 16, bytes: 8 * part.bytes.count)
            defer { read(&self) }
            try apply(part, &merge, now: now)
            return false
        }
        guard let heads = merge.heads else { return true }
        meter.charge(steps: min(Self.fieldsPerStep, documents.byteCount / 64))
        guard documents.finish(&merge.documents, atMost: Self.fieldsPerStep) else { return false }
        signals.map.finish(&merge.signals)
        merge.heads = nil
        noteEverything()
        try cluster.cover(heads, unserved: SnapshotPart.unservedLogs(in: merge.parts), now: now)
        return false
    }

    private mutating func apply(_ part: SnapshotPart, _ merge: inout Merge, now: Instant) throws(DecodeError) {
        let bytes = part.bytes.span.bytes
        var cursor = ByteCursor(bytes)
        switch part.kind {
        case .begin: break
        case .documents: try documents.merge(chunk: bytes, &merge.documents)
        case .signals: try signals.map.merge(chunk: bytes, &merge.signals)
        case .signalGrowth: try signals.growth.merge(rows: bytes)
        case .rankings: try rankings.merge(chunk: bytes)
        case .ids:
            while cursor.remaining > 0 {
                let id = UUID(high: try cursor.u64(bytes), low: try cursor.u64(bytes))
                let key = EventKey(id, addressHash: try cursor.u64(bytes))
                let (replica, sequence) = (try cursor.replica(bytes), try cursor.varint(bytes))
                let stamp = HybridTimestamp(time: try cursor.u64(bytes), replica: replica)
                guard !index.positions(of: key).contains(where: { cluster.log.stamp(at: $0) == stamp }),
                    try cluster.remember(replica, sequence: sequence, time: stamp.time)
                else { continue }
                index.remember(key, stamp: stamp, log: cluster.log)
            }
        case .unserved:
            var reader = EntryReader()
            while let (replica, sequence, range) = try reader.next(&cursor, bytes) {
                if sequence > merge.known[replica] {
                    try cluster.restoreUnserved(replica, sequence, bytes.extracting(range))
                }
            }
        case .entries:
            cluster.applyRetention()
            var reader = EntryReader()
            while let (replica, sequence, range) = try reader.next(&cursor, bytes) {
                _ = try cluster.restore(replica, sequence, bytes.extracting(range), gaps: merge.gaps, now: now)
            }
        }
    }

    /// Records that no more of the log entries that a snapshot covers will arrive, and makes the services reload their
    /// state.
    mutating func settleHistory() {
        cluster.settleHistory()
        documents.leads = cluster.log.leads
        retractCopies()
        noteEverything()
    }

    private mutating func finish(_ done: Merge, _ reaction: inout Reaction) {
        // Mark the snapshot's log entries as complete, unless this node is recovering from disk damage. It may then
        // still have some of the missing entries among those that it could not apply yet.
        if recovering == nil {
            settleHistory()
            noteEntries()
            let applied = cluster.log.vector
            wal?.note(.settled) { applied.encode(into: &$0) }
        }
        transfers.isMergingIntoState = false
        counters.droppedByMerges += done.documents.dropped + done.signals.dropped
        noteConflicts(done.documents.conflicts)
        disconnectReaders(&reaction)
        reaction.log(
            .info,
            "the state is merged; \(done.documents.dropped) fields and \(done.signals.dropped) signal operations had been "
                + "deleted elsewhere")
        cluster.endMerge(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
        applyNewEntries(&reaction)
    }

    // MARK: - New logs and ids

    /// Handles a forked log: a clone of a running process has written different entries to it.
    mutating func noteFork(of log: ReplicaID, _ reaction: inout Reaction) {
        applyNewEntries(&reaction)
        wal?.note(.forked) { $0.append(replica: log) }
        if log == cluster.log.me { beginLog(&reaction) }
    }

    /// Starts a new log, because a clone of this process may continue the current one.
    mutating func beginLog(_ reaction: inout Reaction) {
        // Mix the clock into the new log's id. A clone of this process has the same random generator state, but is
        // unlikely to have the same clock reading.
        cluster.beginLog(ReplicaID(rng.next() ^ reaction.now.microseconds << 1 | 1))
        notifications.occurrences.append(.membersChanged)
    }

    /// Continues with the whole state as a new node, because an older process at this address has this node's id.
    /// `other` is nil if the reason is that another node has replaced this one.
    mutating func takeNewID(besides other: Address?, _ reaction: inout Reaction) {
        guard !isLeaving else { return }
        releaseAcks(.renamed, &reaction)
        notifications.occurrences.append(.stopping(why: "this node takes a new id"))
        deferrals.removeAll()
        endSessions(code: 1_012, reason: "this node takes a new id; connect again", &reaction)
        let (old, replica) = (settings.replica, ReplicaID(rng.next() | 1))
        (settings.replica, settings.epoch) = (replica, 1)
        wal?.note(.renewed) { $0.append(replica: replica) }
        if let other {
            if !settings.seeds.contains(other) { settings.seeds.append(other) }
            settings.joins = true
        }
        let remembered = cluster.roster.members.filter { $0.replica != old }
        let affiliation = Affiliation(cluster.id, admission == .voter ? .pending : admission)
        restartMembership(affiliation, nonce: rng.next(), remembered: remembered, &reaction)
        cluster.beginLog(replica)
        noteEverything()
        if let other {
            reaction.log(
                .error,
                "\(other) has been running under the id \(old) since before this node started, so this data directory is a "
                    + "copy; this node keeps its data and continues as \(replica)")
        } else {
            reaction.log(
                .warning,
                "another node has replaced \(old) since this data directory was last used; this node keeps its data, "
                    + "continues as \(replica), and votes once a majority has admitted it")
        }
        receive(.tick, RawSpan(), &reaction)
    }
}

extension Cluster.Settings {
    /// The settings of a node's cluster layer. `nonce` identifies this start of the node.
    init(_ settings: NodeSettings, _ affiliation: Affiliation, nonce: UInt64, remembered: [Member] = []) {
        var me = Member(
            replica: settings.replica, name: settings.name, gossip: settings.advertise, http: settings.httpAddress,
            incarnation: Incarnation(epoch: settings.epoch), isDurable: settings.isDurable, nonce: nonce,
            protocols: settings.supportedVersions)
        (me.version, me.release) = (settings.version, settings.release)
        (me.admission, me.isImpaired) = (
            affiliation.admission, !affiliation.admission.isComplete || settings.isSafeMode
        )
        self.init(
            me: me, name: settings.cluster, seeds: settings.seeds, profile: settings.profile,
            replication: settings.replication, limits: settings.limits)
        (id, joins, self.remembered) = (affiliation.id, settings.joins, remembered)
        (secrets, searchesNetwork) = (settings.secrets, settings.searchesNetwork)
        // A tenant's majorities must also hold for its hosts, so the operator decides only once, for the cluster.
        keepsSeats = settings.tenant == nil
        // A tenant runs on all nodes that the cluster has admitted.
        if settings.tenant != nil { limits.roster = .max }
    }
}
