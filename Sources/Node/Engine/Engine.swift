import CRDT
import Gossip
import JSON

/// The part of a node that stores and replicates state: the log; the documents, events and signals derived from it; the
/// subscribed clients; snapshots; and the disk.
///
/// The replicated log is the source of truth. Local writes and entries from peers take the same path: they are appended
/// to the log, and then applied in log order to the event index, the documents and the signals. The engine performs no
/// I/O. Its methods read the time from a `Reaction` and append their effects to it.
///
/// The engine never calls a service. It lists applied entries (`Change`) and notifications about clients and peers
/// (`Occurrence`), and the core passes them to the services.
///
/// Terms used throughout this module:
/// - A *stamp* is a hybrid logical timestamp, which orders writes across the cluster.
/// - A *position* is an entry's index in this node's merged view of all logs. It means nothing to other nodes.
/// - A node has *read* an entry once it has received and applied it, and *holds* it until retention drops it.
/// - A member is *present* if it is alive or suspect. The *roster* lists the members that majorities are computed from,
///   including absent ones that may return.
/// - A *signal* is a score that decays over time. SEMP events reward or penalize it (`SignalState`). The same events
///   count as successes and failures in the *ranking* of their scope (`RankingTable`).
package struct Engine: ~Copyable, Sendable {
    package var settings: NodeSettings
    /// The topics that services reserve, and the conflicts that they want reported.
    package let declarations: Declarations
    package let startedAt: Instant
    /// When the node started, or last resumed from a long pause.
    var awakeSince: Instant
    /// The node's name as canonical JSON text, written into each event as its origin.
    let origin: [UInt8]
    package var rng: SeededRandom
    /// The members, the links and the replicated log.
    package var cluster: Cluster
    package internal(set) var index = EventIndex()
    package internal(set) var signals: SignalState
    var rankings = RankingTable()
    package internal(set) var documents: DocumentMap
    /// The clients subscribed at this node.
    package internal(set) var sessions = Sessions()
    /// The clients that are connected anywhere in the cluster.
    var presence: Presence
    var heartbeats: Heartbeats
    var live = LiveTopics()
    package var counters = Counters()
    var departure = Departure.staying
    /// The optional schemas of bus events, by topic and type as canonical JSON text.
    var payloadRules: [PayloadRule: PayloadSchema] = [:]
    package var notifications = Notifications()

    /// Requests that wait until this node has caught up with their causal tokens.
    var waits = TokenWaits()
    /// Writes that wait until enough nodes have them.
    var acks = AckWaits()
    var pipelinedReplies = PipelinedReplies()
    /// The state needed to complete deferred responses.
    var deferrals: [RequestID: Deferral] = [:]
    /// Tracks unreachable members and the writes of both sides during a partition.
    var partitions = PartitionTracker()
    /// A cache of this node's version vector and its encoded form.
    var reading = ReadPosition()
    var cursors = Cursors()
    var fanOut = FanOut()
    /// The buffer in which the body of an entry is built.
    var scratch: [UInt8] = []
    /// The cached JSON of the fields that all local events of the same millisecond have in common.
    var opening: Acceptance.Opening?
    package var currentRequest = RequestState()
    package let meter = Meter()
    let skills = SkillCache()
    var quotas = QuotaState()
    /// The names of documents that have crashed nodes, and that services must therefore not process. The `Quarantine`
    /// service maintains the set.
    var quarantined: Set<[UInt8]> = []
    /// Set during a dry run of a request's writes.
    var dryRun: DryRun?

    var clusterEffects: [Cluster.Effect] = []
    private var spareEffects: [Cluster.Effect] = []
    var transfers = SnapshotTransfers()
    var recovering: Recovering?
    var lag = ReplicationLag()
    var pace = Pace()
    var staleness = Staleness()
    var joining = JoinProgress()
    var diskWatch = DiskWatch()
    var lease = MajorityLease()
    var peerWaits = PeerWaits()
    var systemTime = SystemTime()
    var handover: Handover
    /// Set when a put changes a roster document, so that the list of removed nodes is reloaded afterwards.
    var hasNewRemovals = false
    var removalState = RemovalState()
    /// Whether the mode allowed reads at the end of the last input.
    private var wasReadable = true
    /// Tombstones whose hybrid timestamp is at most this value may be garbage-collected.
    var tombstonesThrough: UInt64 = 0
    /// When to search for orphaned fields and expired rankings again.
    var sweepDue = Instant(microseconds: 0)

    /// The write-ahead log of a durable node; nil for an in-memory node.
    var wal: WriteAheadLog?
    var store = StoreState()
    var history = History()
    package var blobs: BlobStore
    var wakes = WakeTimes()
    /// A value that contains an existential is passed by address. Without this field, the compiler splits the engine
    /// into its hundreds of fields in each function that borrows it, and compiling takes a minute longer.
    private let staysInPlace: (any Sendable)? = nil

    /// Creates the engine of a starting node. `rng` generates event ids, so it must be seeded with 256 random bits.
    package init(
        _ settings: NodeSettings, _ declarations: Declarations, wallMilliseconds: UInt64, now: Instant,
        rng: SeededRandom
    ) {
        var (settings, rng) = (settings, rng)
        let affiliation = Affiliation(settings)
        settings.version = ClusterVersion(active: settings.startingVersion(isFounder: affiliation.admission == .voter))
        self.settings = settings
        self.declarations = declarations
        documents = DocumentMap(containers: declarations.containerKinds.map(\.prefix))
        documents.referenceChanges = []
        blobs = BlobStore(hasFiles: settings.isDurable, seed: XXH64.avalanche(wallMilliseconds ^ settings.epoch << 48))
        blobs.comparison.startedMs = wallMilliseconds
        startedAt = now
        awakeSince = now
        origin = JSONText.canonical(settings.name)
        signals = SignalState(decay: settings.decay)
        presence = Presence(me: settings.replica, profile: settings.profile)
        heartbeats = Heartbeats(startedMs: wallMilliseconds)
        handover = Handover(settings.profile)
        cluster = Cluster(
            Cluster.Settings(settings, affiliation, nonce: rng.next()), wallMs: wallMilliseconds, now: now,
            rng: SeededRandom(seed: rng.next()))
        self.rng = rng
        joining.isProvisional = affiliation.isProvisional
        staleness.until = settledAt
        if declarations.evictsBlocks { cluster.evictOnRequest() }
        if !allows(.delete) { cluster.suspendExpiry() }
        if settings.isDurable, settings.archiveBytes > 0 { history.archive = ArchiveClient() }
        index.hasArchive = history.archive != nil
        if index.hasArchive { cluster.noteMissingHistory(EntrySet()) }
    }

    /// This node's member id. Its first log has the same id; later logs have their own (`cluster.log.me`).
    package var replica: ReplicaID { settings.replica }
    /// `NodeSettings.pubSubAddress`, with the host at which peers reach this node in place of a wildcard.
    package var pubSubAddress: String {
        let (address, gossip) = (settings.pubSubAddress, cluster.membership.me.gossip)
        guard let port = address.dropping(prefix: "0.0.0.0:") ?? address.dropping(prefix: "[::]:") else {
            return address
        }
        return "\(gossip.isSpecific ? gossip.host : "127.0.0.1"):\(port)"
    }
    /// The number of peer snapshots that were received completely.
    package var snapshotsRead: Int { cluster.replication.counters.adoptions }
    /// The number of entries held here, across all logs.
    package var entryCount: Int { cluster.log.end - cluster.log.start }
    /// The wall time, in milliseconds since the Unix epoch.
    func nowMs(_ reaction: borrowing Reaction) -> UInt64 { cluster.nowMs(reaction.now) }
    /// The names of the quarantined documents, in order.
    var quarantinedNames: [String] { quarantined.map { String(decoding: $0, as: UTF8.self) }.sorted() }
    mutating func newID() -> UUID { UUID(random: rng.next(), rng.next()) }

    /// Stops the process if the state is inconsistent. The invariants hold between inputs; the simulator checks them
    /// after each one.
    package func checkInvariants() {
        let end = cluster.log.end
        precondition(index.end <= end, "the index ends at \(index.end), after the log's end \(end)")
        if let noted = wal?.noted {
            precondition(noted <= end, "the write-ahead log has noted \(noted) entries, and the log ends at \(end)")
        }
        precondition(dryRun == nil, "a dry run of \(dryRun?.bytes ?? 0) bytes has outlived its request")
        precondition(!cluster.hasWrittenInRequest, "a request that wrote before position \(end) is still open")
        precondition(clusterEffects.isEmpty, "\(clusterEffects.count) effects of the cluster have outlived their input")
        currentRequest.checkInvariants()
        cluster.checkInvariants()
        acks.tally?.checkInvariants(cluster, settings.hosts)
        transfers.checkInvariants()
        history.archive?.checkInvariants()
        sessions.checkInvariants()
        signals.feed.checkInvariants(sessions)
    }

    // MARK: - Notifying services

    /// Queues an occurrence for the services.
    package mutating func note(_ occurrence: Occurrence) { notifications.occurrences.append(occurrence) }

    mutating func note(_ change: Change) { notifications.add(change) }

    /// Makes the services reload their state after a snapshot has changed documents or events.
    package mutating func noteEverything() {
        skills.follow(.everything, documents)
        countDocumentReferences()
        readRemovals()
        readRetentionRules()
        history.archive?.copying.restart()
        history.hasHolds = false
        notifications.addEverything()
    }

    // MARK: - Inputs

    /// Runs timed work. Call it at the time requested by `Effect.wake`; extra calls are harmless.
    package mutating func tick(_ reaction: inout Reaction) {
        // Forget the scheduled wake-up. Every component requests its next one again.
        wakes.noteTick()
        receive(.tick, RawSpan(), &reaction)
        wakes.compaction = compact(now: reaction.now) ? reaction.now.advanced(milliseconds: 2) : nil
        sweep(&reaction)
        if !declarations.evictsBlocks { history.blobs.follow(cluster.log, in: &blobs) }
        countDocumentReferences()
        signals.growth.advance(toMs: cluster.stampMs(reaction.now))
        if wal != nil { tickStore(&reaction) }
        tickSearches(&reaction)
        renewLease(&reaction)
        measurePace(&reaction)
        compareSystemTime(&reaction)
        confirmDroppedKeys()
        createKeysetIfNeeded(&reaction)
        announceStatus(&reaction)
    }

    /// Passes an input to the cluster layer, and applies the entries that it delivers.
    package mutating func receive(_ input: Cluster.Input, _ bytes: RawSpan, _ reaction: inout Reaction) {
        if case .linkFrame(let link) = input, let peer = cluster.mesh.peer(on: link) {
            pace.noteFrame(from: peer)
        }
        cluster.handle(input, bytes, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        flushCluster(bytes, &reaction)
        if handover.seenMembers != cluster.memberChanges { followCoordinators(now: reaction.now) }
        applyNewEntries(&reaction)
        noteEntriesForBlobs(now: reaction.now)
        if recovering != nil { advanceRecovery(&reaction) }
        if transfers.merge != nil, transfers.mergeTurn != reaction.now {
            transfers.mergeTurn = reaction.now
            advanceMerge(&reaction)
        }
    }

    /// Responds to writes that have reached their ack level, and tracks membership. Called once for every input.
    package mutating func advance(_ reaction: inout Reaction) {
        if let due = blobs.wake, due <= reaction.now { advanceBlobs(&reaction) }
        if !acks.isEmpty { advanceAcks(&reaction) }
        if pace.hasNewClocks { pace.updateBaseDelays(now: reaction.now) }
        // Announce membership changes immediately, so that a new node can vote without waiting for the next tick.
        if notifications.hasOccurrences || presence.seenMembers != cluster.memberChanges { announceStatus(&reaction) }
        if handover.wake != nil { advanceHandover(&reaction) }
        if peerWaits.awaitsCopies { countAwaitedCopies() }
        if lease.lastUse != nil { advanceLease(at: reaction.now) }
        if staleness.until != nil { advanceStaleness(&reaction) }
        advancePresence(&reaction)
        advancePartitions(&reaction)
        if settings.isDurable, history.archive != nil { advanceArchive(&reaction) }
        if !admission.isComplete { announceStatus(&reaction) }
        // The services learn in this input of links that were closed during it.
        if !clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
        if cluster.log.overdueBlock != nil, evictableBlock != nil { note(.evictionDue) }
        if wasReadable != allows(.read) {
            wasReadable.toggle()
            if wasReadable { notifications.occurrences.append(.caughtUp) }
        }
    }

    /// Resumes lagging sessions, and sends signal updates and heartbeats. All applied events must have been delivered
    /// before this call.
    package mutating func advanceSessions(_ reaction: inout Reaction) {
        fanOut.wake = nil
        if !fanOut.readersWithGaps.isEmpty { disconnectReadersWithGaps(&reaction) }
        if fanOut.steps > 0 { finishDelivery(&reaction) }
        if !sessions.readyToResume.isEmpty { advanceResumes(&reaction) }
        if signals.feed.hasWork { sendSignals(&reaction) }
        if cursors.takeHeartbeat(now: reaction.now, areNeeded: sessions.needsHeartbeat) {
            cursors.sendHeartbeats(to: sessions, cluster.log, mark: UInt64(index.end), &reaction)
        }
    }

    /// Ends an input: sends presence changes to the peers, and sets one wake-up for all parts, never in the past.
    /// `wake` is the deadline of the services.
    package mutating func finish(_ wake: Instant?, _ reaction: inout Reaction) {
        if presence.hasDelta || heartbeats.hasUnsent { sendPresence(&reaction) }
        if sessions.topicInterests.hasChanges || !live.uninformedPeers.isEmpty { sendInterests(&reaction) }
        if !clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
        // Compute the minimum without allocating an array of deadlines, because this runs after every input.
        var due = wakes.cluster
        func consider(_ wake: Instant?) { if let wake { due = min(due ?? wake, wake) } }
        consider(wakes.compaction)
        if !postponesClients { consider(waits.wake(reaction.now)) }
        consider(acks.wake)
        consider(blobs.wake)
        consider(storeWake)
        if settings.isDurable { consider(history.archive?.wake) }
        if transfers.merge != nil, appliesEntries { consider(reaction.now.advanced(milliseconds: 1)) }
        if staleness.isStale, let until = staleness.wake, until > reaction.now {
            consider(until)
        }
        consider(cursors.heartbeatDue)
        consider(fanOut.stoppedAt == nil ? fanOut.wake : reaction.now)
        consider(presence.wake)
        consider(presence.reconnections.wake)
        consider(lease.wake)
        consider(pace.wake)
        if !isLeaving { consider(joining.linksUntil) }
        consider(handover.wake)
        consider(partitions.due)
        consider(leaveDue)
        consider(wake)
        if let due, let at = wakes.request(due, now: reaction.now) { reaction.effects.append(.wake(at: at)) }
    }

    /// Ends an input of a batch. Its frames for peers point into this reaction's bytes, so they cannot wait for `finish`.
    package mutating func finishInBatch(_ reaction: inout Reaction) {
        if !clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
    }

    // MARK: - Leaving

    /// Whether the node has begun to leave. Writes are refused from then on.
    package var isLeaving: Bool { if case .leaving = departure { true } else { false } }

    /// When the node has to begin leaving; nil unless that was requested and has not begun.
    package var leaveDue: Instant? { departure.due }

    /// Starts the departure that the operator has requested.
    package mutating func requestLeave(_ reaction: inout Reaction) {
        // The departure is due now. A repeated request therefore cancels any postponement.
        if !isLeaving { departure = .requested(at: reaction.now) }
        handOverBlobs(now: reaction.now)
        notifications.occurrences.append(.leaving)
    }

    /// Leaves the cluster and disconnects all clients.
    package mutating func leave(_ reaction: inout Reaction) {
        departure = .leaving
        releaseSessionAcks(&reaction)
        // Sessions go first: a node without peers leaves immediately and sends nothing afterwards.
        disconnectSessions(&reaction)
        receive(.leave, RawSpan(), &reaction)
        reaction.effects.append(.leaving)
    }

    // MARK: - Cluster

    /// Carries out the cluster layer's effects up to the first that concerns a part. That one and all later ones wait for
    /// `flushCluster`, so a part that sends or writes is never re-entered.
    @inline(__always) mutating func forward(_ reaction: inout Reaction) {
        var count = 0
        while count < clusterEffects.count, carryOut(clusterEffects[count], &reaction) { count += 1 }
        if count > 0 { clusterEffects.removeFirst(count) }
    }

    /// Returns false for an effect that concerns a part.
    private mutating func carryOut(_ effect: Cluster.Effect, _ reaction: inout Reaction) -> Bool {
        switch effect {
        case .datagram(let to, let range): reaction.effects.append(.datagram(to: to, range))
        case .dial(let address): reaction.effects.append(.dial(address))
        case .resolveSeeds: reaction.effects.append(.resolveSeeds)
        case .write(let link, let range): reaction.effects.append(.write(link, range))
        case .hangUp(let link, let flush): reaction.effects.append(.hangUp(link, flush: flush))
        case .keys(let secrets):
            settings.secrets = secrets
            store.recordSeal?.use(secrets)
            reaction.effects.append(.keys(secrets))
            notifications.occurrences.append(.keysChanged)
        case .version(let version): storeVersion(version, &reaction)
        case .wake(let at): wakes.cluster = at
        case .log(let severity, let text): reaction.effects.append(.log(severity, text))
        case .clockCorrected: notifications.occurrences.append(.clockCorrected)
        default: return false
        }
        return true
    }

    /// Handles all effects of the cluster layer, in order. `bytes` is the data of the current input. No part may call this.
    private mutating func flushCluster(_ bytes: RawSpan, _ reaction: inout Reaction) {
        while !clusterEffects.isEmpty {
            // Alternates between two buffers to avoid allocations.
            var list = spareEffects
            spareEffects = []
            swap(&list, &clusterEffects)
            defer {
                list.removeAll(keepingCapacity: true)
                spareEffects = list
            }
            var found: (id: ClusterID, address: Address)?
            for effect in list {
                switch effect {
                case .datagram, .dial, .resolveSeeds, .write, .hangUp, .keys, .version, .wake, .log, .clockCorrected:
                    _ = carryOut(effect, &reaction)
                case .left:
                    releaseAcks(.leaving, &reaction)
                    reaction.effects.append(.left)
                case .snapshotBegins(let link), .snapshotEnded(let link): transfers.outgoing[link] = nil
                case .chunkDue(let link): sendChunk(link, &reaction)
                case .state(let link, let type, let range):
                    receiveState(link, type, bytes.extracting(range), &reaction)
                case .snapshotArrived(let link, let heads): snapshotArrived(on: link, heads, &reaction)
                case .gaveUp(let link): gaveUp(link, &reaction)
                case .linkLost(let link): lost(link, &reaction)
                case .linked(let peer, let nonce): linked(peer, nonce: nonce, &reaction)
                case .unlinked(let peer): unlinked(peer)
                case .frame(let peer, let type, let range):
                    receiveFrame(type, from: peer, bytes.extracting(range), &reaction)
                case .compare(let link): compareState(with: link, &reaction)
                case .forked(let log): noteFork(of: log, &reaction)
                case .resumed:
                    beginLog(&reaction)
                    awakeSince = reaction.now
                    staleness = Staleness(until: reaction.now.advanced(milliseconds: settlingMs), isStale: true)
                    // The process was suspended, and may have been cloned meanwhile, so it has started a new log above.
                    // Peers learn of a new log only in a handshake, and a clone would share the open links, so close
                    // all links and reconnect.
                    for link in cluster.mesh.linkIDs { close(link, &reaction) }
                case .clusterFound(let id, let address): found = (id, address)
                case .cloned(let other): return takeNewID(besides: other, &reaction)
                case .replaced: return takeNewID(besides: nil, &reaction)
                }
            }
            // This comes last, because the other effects belong to the membership that it replaces.
            if let found { join(found.id, at: found.address, &reaction) }
        }
    }

    private mutating func receiveState(
        _ link: LinkID, _ type: Frame.FrameType, _ bytes: RawSpan, _ reaction: inout Reaction
    ) {
        do throws(DecodeError) {
            if type == .snapshot {
                try receivePart(link, bytes, &reaction)
            } else {
                try receiveHashes(link, bytes, &reaction)
            }
        } catch {
            counters.malformedStates += 1
            reaction.effects.append(.log(.warning, "link \(link.rawValue): bad state (\(error)); closing the link"))
            close(link, &reaction)
        }
    }

    mutating func close(_ link: LinkID, _ reaction: inout Reaction) {
        cluster.handle(.linkClosed(link), RawSpan(), now: reaction.now, into: &clusterEffects, &reaction.bytes)
        reaction.effects.append(.hangUp(link, flush: false))
    }

    /// The fixed cost in work units (`Meter` steps) of writing, applying and sending an entry. Its bytes are charged
    /// separately.
    private static let stepsPerEntry = 16

    /// Appends a local entry whose body is `scratch`, with a stamp that was just issued. Returns its position.
    package mutating func write(_ kind: EntryKind, time: UInt64, _ reaction: inout Reaction) -> Int {
        let body = scratch
        return write(kind, time: time, body: body.span.bytes, by: nil, &reaction)
    }

    /// The entry records `writer`, or else the caller's name.
    @inline(__always) mutating func write(
        _ kind: EntryKind, time: UInt64, body: RawSpan, by writer: String?, _ reaction: inout Reaction
    ) -> Int {
        precondition(dryRun == nil, "a dry run writes nothing")
        meter.charge(steps: Self.stepsPerEntry, bytes: 4 * body.byteCount)
        pace.noteTraffic(bytes: body.byteCount)
        let position = cluster.write(
            kind, time: time, body: body, by: writer ?? currentRequest.caller.rights.account,
            now: reaction.now, into: &clusterEffects, &reaction.bytes)
        // Record the entry before the next write can evict it.
        noteEntries()
        trimIndex()
        forward(&reaction)
        return position
    }

    /// Removes from the event index the entries that retention has evicted from the log. Call it before reading the
    /// index after a write.
    private mutating func trimIndex() { index.drop(held: cluster.log.start, remembered: cluster.log.remembered) }

    /// Applies the new entries of the log, in order. The write-ahead log gets them first, because the next write may
    /// drop them from memory.
    mutating func applyNewEntries(_ reaction: inout Reaction) {
        noteEntries()
        trimIndex()
        while index.end < cluster.log.end {
            let position = index.end
            guard cluster.log.holds(position) else {
                index.skip()
                continue
            }
            let stamp = cluster.log.stamp(at: position)
            cluster.observe(stamp.time, now: reaction.now)
            let (kind, body) = head(of: position)
            pace.noteTraffic(bytes: body.count)
            if kind == .writer { documents.leads = cluster.log.leads }
            if partitions.isWatching, !isInSnapshot(position) { watch(position, kind, body, at: stamp) }
            if EventKind(kind) != nil {
                if isInSnapshot(position) {
                    indexOnly(position, body, at: stamp)
                } else {
                    apply(event: position, body, at: stamp, &reaction)
                }
            } else {
                apply(kind, position, body, at: stamp)
                index.skip()
            }
        }
        if documents.leads.own.leadMs != cluster.leadMs { documents.leads = cluster.log.leads }
    }

    /// The kind of an entry and the range of its body.
    func head(of position: Int) -> (kind: EntryKind, body: Range<Int>) {
        cluster.log.read(position) { entry in
            guard let header = try? LogEntry(entry) else { return (EntryKind(rawValue: 0), 0..<0) }
            return header.content(in: entry)
        }
    }

    /// Whether a snapshot has already added the entry's effect to the state.
    func isInSnapshot(_ position: Int) -> Bool {
        let record = cluster.log.record(at: position)
        return cluster.log.isHistory(cluster.log.replica(in: Int(record.slot)), record.sequence)
    }

    /// Applies an entry that is not an event.
    private mutating func apply(_ kind: EntryKind, _ position: Int, _ body: Range<Int>, at stamp: HybridTimestamp) {
        if kind == .put, !isInSnapshot(position) { apply(put: position, body, at: stamp) }
        if kind == .ranking, !isInSnapshot(position) { apply(ranking: position, body, at: stamp) }
        if kind == .deletion { apply(deletion: position, body) }
        if kind == .blobErasure { apply(blobErasure: position, body, at: stamp) }
    }

    private mutating func apply(put position: Int, _ body: Range<Int>, at stamp: HybridTimestamp) {
        do throws(DecodeError) {
            try cluster.log.read(position) { (entry) throws(DecodeError) in
                try documents.apply(entry.extracting(body), at: stamp)
                note(put: entry.extracting(body))
            }
        } catch {
            counters.malformedPuts += 1
        }
        countDocumentReferences()
        if exchange(&hasNewRemovals, with: false) { readRemovals() }
        if history.hasNewRules { readRetentionRules() }
    }

    /// Applies entries that were read from the disk. No client is connected yet.
    mutating func replayNewEntries() {
        trimIndex()
        for position in index.end..<max(index.end, cluster.log.end) {
            if cluster.log.holds(position) {
                let (stamp, (kind, body)) = (cluster.log.stamp(at: position), head(of: position))
                if EventKind(kind) == nil {
                    apply(kind, position, body, at: stamp)
                } else if isInSnapshot(position) {
                    indexOnly(position, body, at: stamp)
                } else {
                    indexAndFold(position, body, at: stamp)
                }
            }
            if index.end == position { index.skip() }
        }
    }

    /// Returns the stamp for this node's next entry.
    mutating func nextStamp(now: Instant) -> HybridTimestamp {
        let end = cluster.log.end
        let stamp = cluster.nextStamp(now: now)
        guard cluster.log.end > end else { return stamp }
        // The cluster layer has appended entries of its own while issuing the timestamp. They contain only log metadata
        // and no events, so the event index skips them.
        for position in end..<cluster.log.end where index.end == position { index.skip() }
        documents.leads = cluster.log.leads
        return stamp
    }

    /// The time that the writer's wall clock showed at a stamp, in milliseconds since the Unix epoch.
    package func wallMs(of stamp: HybridTimestamp) -> UInt64 { cluster.log.leads.wallMs(of: stamp) }

    /// Whether a node is a member that is alive or suspect.
    package func isPresent(_ node: ReplicaID) -> Bool { cluster.membership.member(node)?.isPresent ?? false }

    /// The node that wrote a stamp.
    func writer(of stamp: HybridTimestamp) -> ReplicaID { cluster.log.node(of: stamp.replica) }

    // MARK: - Requests

    /// Starts an atomic group: every node applies either all entries written until `endRequest`, or none.
    package mutating func beginRequest() { cluster.beginRequest() }

    /// Sends the request's entries to the peers.
    package mutating func endRequest(_ reaction: inout Reaction) {
        cluster.endRequest(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    /// Starts a burst: requests whose entries and confirmation requests are sent to the peers together, at `endBurst`.
    /// No input of a peer may be handled until then.
    package mutating func beginBurst() {
        cluster.beginBurst()
        trimIndex()
    }

    /// Sends the entries of a burst to the peers.
    package mutating func endBurst(_ reaction: inout Reaction) {
        cluster.endBurst(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        flushCluster(RawSpan(), &reaction)
    }

    /// Notifies the client that its stream cannot start yet, and ends the stream. A browser's `EventSource` reconnects
    /// after that, but never after a status other than 200 (HTML standard, section 9.2.3).
    package mutating func postpone(_ id: RequestID, _ error: NodeError, _ reaction: inout Reaction) {
        counters.refused += 1
        let start = reaction.bytes.count
        reaction.bytes.append(constant: "retry: 1000\nevent: unavailable\ndata: ")
        reaction.bytes.append(constant: "{\"type\":\"unavailable\"")
        error.appendFields(to: &reaction.bytes)
        reaction.bytes.append(UInt8(ascii: "}"))
        EventFrame.escapeSeparators(from: start, into: &reaction.bytes)
        reaction.bytes.append(constant: "\n\n")
        let session = SessionID(id.rawValue)
        reaction.effects += [
            .stream(id), .send(session, start..<reaction.bytes.count),
            .close(session, code: 1_013, reason: "retry in a moment"),
        ]
    }

    /// Responds with an error.
    package mutating func refuse(_ id: RequestID, _ error: NodeError, _ reaction: inout Reaction) {
        counters.refused += 1
        reaction.reply(id, Reply(status: error.status, retrySeconds: error.retrySeconds), error.json)
    }
}
