import CRDT
import Gossip
import JSON

/// The part of a node that keeps and replicates state: the log, the documents, events and signals made from it, the
/// clients that listen, snapshots, and the disk.
///
/// The engine never calls a service. It lists what it has applied (`Change`) and what happened to clients and peers
/// (`Occurrence`), and the core lets the services follow.
package struct Engine: ~Copyable, Sendable {
    /// The version that `/health` and `hypha --version` show.
    package static let version = "0.2.0-dev"

    package var settings: NodeSettings
    /// What the services declare: which topics are theirs, and which conflicts are worth a report.
    package let declarations: Declarations
    package let startedAt: Instant
    /// When the node started, or last resumed from a long pause.
    var awakeSince: Instant
    /// The node's name as canonical JSON text, written into each event as its origin.
    let origin: [UInt8]
    package var dice: Dice
    /// The members, the links and the replicated log.
    package var cluster: Cluster
    /// Finds events in the log.
    package internal(set) var index = EventIndex()
    package internal(set) var signals: SignalMap
    package internal(set) var documents = DocumentMap()
    /// The clients that listen at this node.
    package internal(set) var sessions = Sessions()
    /// The clients that are connected anywhere in the cluster.
    var presence: Presence
    package var counters = Counters()
    var departure = Departure.staying
    /// What bus events have to be like, where somebody wants that: by topic and type, as canonical texts.
    var payloadRules: [PayloadRule: PayloadSchema] = [:]
    package var news = News()

    /// Requests that wait until this node has read what their clients have seen elsewhere.
    var waits = TokenWaits()
    /// Writes that wait until enough nodes have them.
    var acks = AckWaits()
    /// What the answers to requests need that are answered later.
    var deferrals: [RequestID: Deferral] = [:]
    /// Members that were lost, and what both sides did meanwhile.
    var partitions = PartitionTracker()
    /// How far this node has read, and the text of that.
    var reading = ReadPosition()
    var delivery = DeliveryState()
    var fanOut = FanOut()
    var signalFeed = SignalFeed()
    /// Where the body of an entry is put together.
    var scratch: [UInt8] = []
    /// What the last event that was written here shares with others of its millisecond.
    var opening: Acceptance.Opening?
    package var currentRequest = RequestState()
    package let meter = Meter()
    let skills = SkillCache()
    var signalGrowth = SignalGrowth()
    /// The names of the documents that no service may decide. The service `Quarantine` keeps it.
    var quarantined: Set<[UInt8]> = []
    /// Set while the writes of a request are tried.
    var rehearsal: Rehearsal?

    var clusterEffects: [Cluster.Effect] = []
    private var spareEffects: [Cluster.Effect] = []
    var transfers = SnapshotTransfers()
    var recovering: Recovering?
    var lag = ReplicationLag()
    var staleness = Staleness()
    var diskWatch = DiskWatch()
    var lease = MajorityLease()
    /// The put that is being applied changes the roster.
    var hasNewRemovals = false
    /// `isCatchingUp` as it was at the end of the last input.
    private var wasCatchingUp = false
    /// Removals stamped up to here may be forgotten.
    var tombstonesThrough: UInt64 = 0

    /// What a durable node writes to its disk; nil for a node in memory.
    var journal: Journal?
    var store = StoreState()
    var wakes = WakeTimes()
    /// A value with an existential in it is passed by address. Without one, the compiler takes an engine apart into its
    /// hundreds of fields in each function that borrows it, and compiling takes a minute longer.
    private let staysInPlace: (any Sendable)? = nil

    /// A node that starts now. `dice` must be seeded with 256 random bits: event ids come from it.
    package init(
        _ settings: NodeSettings, _ declarations: Declarations, wallMilliseconds: UInt64, now: Instant, dice: Dice
    ) {
        var dice = dice
        self.settings = settings
        self.declarations = declarations
        startedAt = now
        awakeSince = now
        origin = JSONText.canonical(settings.name)
        signals = SignalMap(lambda: settings.decay)
        presence = Presence(me: settings.replica, profile: settings.profile)
        cluster = Cluster(
            settings, nonce: dice.next(), wallMs: wallMilliseconds, now: now, dice: Dice(seed: dice.next()))
        self.dice = dice
        staleness.until = settledAt
    }

    /// This node's id as a member. Its logs have ids of their own (`cluster.log.me`), except for the first one.
    package var replica: ReplicaID { settings.replica }
    /// Snapshots of peers that were read to the end.
    package var snapshotsRead: Int { cluster.replication.counters.adoptions }
    /// Entries of all logs that are held here.
    package var entryCount: Int { cluster.log.end - cluster.log.start }
    /// The wall time, in milliseconds since the Unix epoch.
    func nowMs(_ reaction: borrowing Reaction) -> UInt64 { cluster.nowMs(reaction.now) }
    /// The names of the quarantined documents, in order.
    var quarantinedNames: [String] { quarantined.map { String(decoding: $0, as: UTF8.self) }.sorted() }
    /// A new random id.
    mutating func newID() -> UUID { UUID(random: dice.next(), dice.next()) }

    /// Stops the process if the state is inconsistent. It holds between inputs, and the simulator calls it after each.
    package func checkInvariants() {
        let end = cluster.log.end
        precondition(index.end <= end, "the index ends at \(index.end), after the log's end \(end)")
        if let noted = journal?.noted {
            precondition(noted <= end, "the journal has noted \(noted) entries, and the log ends at \(end)")
        }
        precondition(rehearsal == nil, "a dry run of \(rehearsal?.bytes ?? 0) bytes has outlived its request")
        precondition(!cluster.hasWrittenInRequest, "a request that wrote before position \(end) is still open")
        currentRequest.checkInvariants()
        cluster.checkInvariants()
        transfers.checkInvariants()
        sessions.checkInvariants()
    }

    // MARK: - What services follow

    /// Lets the services learn of something that the core has found.
    package mutating func note(_ occurrence: Occurrence) { news.occurrences.append(occurrence) }

    mutating func note(_ change: Change) { news.add(change) }

    /// A snapshot has changed documents or events: services read everything again.
    package mutating func noteEverything() {
        skills.follow(.everything)
        readRemovals()
        news.addEverything()
    }

    // MARK: - Inputs

    /// The moment has come that `Effect.wake` asked for, or any other.
    package mutating func tick(_ reaction: inout Reaction) {
        // All parts say again when they want to be woken.
        wakes.noteTick()
        receive(.tick, RawSpan(), &reaction)
        wakes.chores = compact(now: reaction.now) ? reaction.now.advanced(milliseconds: 2) : nil
        signalGrowth.advance(to: reaction.now)
        if journal != nil { tickStore(&reaction) }
        renewLease(&reaction)
        declareStanding(&reaction)
    }

    /// Hands an input to the cluster layer, and applies what came with it.
    package mutating func receive(_ input: Cluster.Input, _ bytes: RawSpan, _ reaction: inout Reaction) {
        cluster.handle(input, bytes, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        flushCluster(bytes, &reaction)
        applyNewEntries(&reaction)
        if recovering != nil { advanceRecovery(&reaction) }
        if transfers.merge != nil, transfers.mergeTurn != reaction.now {
            transfers.mergeTurn = reaction.now
            advanceMerge(&reaction)
        }
    }

    /// Answers writes that have reached their level, and follows the members. Called once for every input.
    package mutating func advance(_ reaction: inout Reaction) {
        if !acks.isEmpty { advanceAcks(&reaction) }
        // A new node votes as soon as it has its links, not only at the next tick.
        if news.hasOccurrences || presence.seenMembers != cluster.memberChanges { declareStanding(&reaction) }
        if lease.lastUse != nil { advanceLease(at: reaction.now) }
        if staleness.until != nil { advanceStaleness(&reaction) }
        advancePresence(&reaction)
        advancePartitions(&reaction)
        if wasCatchingUp != isCatchingUp {
            wasCatchingUp.toggle()
            if !wasCatchingUp { news.occurrences.append(.caughtUp) }
        }
    }

    /// Serves clients that are behind, watch signals or are quiet. Everything applied must have been shown by now.
    package mutating func advanceSessions(_ reaction: inout Reaction) {
        fanOut.wake = nil
        if fanOut.steps > 0 { finishDelivery(&reaction) }
        if !sessions.readyToResume.isEmpty { advanceResumes(&reaction) }
        if signalFeed.hasWork { sendSignals(&reaction) }
        if sessions.needsHeartbeat || delivery.heartbeatDue != nil { sendHeartbeats(&reaction) }
    }

    /// Ends an input: tells the peers which clients are connected here, and sets one wake-up for all parts, never in the
    /// past. `wake` is the services' own.
    package mutating func finish(_ wake: Instant?, _ reaction: inout Reaction) {
        if presence.hasDelta { sendPresence(&reaction) }
        cluster.sendWaiting(into: &clusterEffects, &reaction.bytes)
        if !clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
        // No array of them: this ends every input.
        var due = wakes.cluster
        func consider(_ wake: Instant?) { if let wake { due = min(due ?? wake, wake) } }
        consider(wakes.chores)
        if !postponesClients { consider(waits.wake(reaction.now)) }
        consider(acks.wake)
        consider(storeWake)
        if transfers.merge != nil, journal?.takesMore ?? true { consider(reaction.now.advanced(milliseconds: 1)) }
        if staleness.isStale, let until = staleness.heldUntil ?? staleness.until, until > reaction.now {
            consider(until)
        }
        consider(delivery.heartbeatDue)
        consider(fanOut.stoppedAt == nil ? fanOut.wake : reaction.now)
        consider(presence.wake)
        consider(lease.wake)
        consider(partitions.due)
        consider(leaveDue)
        consider(wake)
        if let due, let at = wakes.request(due, now: reaction.now) { reaction.effects.append(.wake(at: at)) }
    }

    // MARK: - Leaving

    /// Whether the node has begun to leave. Writes are refused from then on.
    package var isLeaving: Bool { if case .leaving = departure { true } else { false } }

    /// When the node has to begin leaving; nil unless that was requested and has not begun.
    package var leaveDue: Instant? { if case .requested(let due) = departure { due } else { nil } }

    /// The operator wants this node to leave.
    package mutating func askToLeave(_ reaction: inout Reaction) {
        // A second request does not wait.
        if !isLeaving { departure = .requested(due: reaction.now) }
        news.occurrences.append(.leaving)
    }

    /// Leaves the cluster, and sends every client away.
    package mutating func leave(_ reaction: inout Reaction) {
        departure = .leaving
        releaseSessionAcks(&reaction)
        // A node that is alone has left at once, and sends nothing afterwards.
        dismissSessions(&reaction)
        receive(.leave, RawSpan(), &reaction)
        reaction.effects.append(.leaving)
    }

    // MARK: - Cluster

    /// Hands on what the cluster wants done. `bytes` are those of the input.
    mutating func flushCluster(_ bytes: RawSpan, _ reaction: inout Reaction) {
        while !clusterEffects.isEmpty {
            // Two buffers by turns, so that neither is allocated anew.
            var list = spareEffects
            spareEffects = []
            swap(&list, &clusterEffects)
            defer {
                list.removeAll(keepingCapacity: true)
                spareEffects = list
            }
            for effect in list {
                switch effect {
                case .datagram(let to, let range): reaction.effects.append(.datagram(to: to, range))
                case .dial(let address): reaction.effects.append(.dial(address))
                case .seek: reaction.effects.append(.seek)
                case .write(let link, let range): reaction.effects.append(.write(link, range))
                case .hangUp(let link, let flush): reaction.effects.append(.hangUp(link, flush: flush))
                case .keys(let secrets):
                    settings.secrets = secrets
                    store.recordSeal?.use(secrets)
                    reaction.effects.append(.keys(secrets))
                    news.occurrences.append(.keysChanged)
                case .wake(let at): wakes.cluster = at
                case .log(let severity, let text): reaction.effects.append(.log(severity, text))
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
                case .told(let peer, let type, let body):
                    receiveFrame(type, from: peer, body.span.bytes, &reaction)
                case .frame(let peer, let type, let range):
                    receiveFrame(type, from: peer, bytes.extracting(range), &reaction)
                case .compare(let link): compareState(with: link, &reaction)
                case .forked(let log): noteFork(of: log, &reaction)
                case .resumed:
                    beginLog(&reaction)
                    awakeSince = reaction.now
                    staleness = Staleness(until: reaction.now.advanced(milliseconds: settlingMs), isStale: true)
                    // A clone has the same links, and only a handshake announces a log.
                    for link in cluster.mesh.linkIDs { close(link, &reaction) }
                case .cloned(let other): return takeNewID(besides: other, &reaction)
                }
            }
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

    /// The work of writing, applying and sending an entry, apart from its bytes.
    private static let stepsPerEntry = 16

    /// Writes an own entry under a stamp just given out; the body is `scratch`. Returns its position.
    package mutating func write(_ kind: EntryKind, time: UInt64, _ reaction: inout Reaction) -> Int {
        precondition(rehearsal == nil, "a rehearsal writes nothing")
        // Moving the buffer out and back avoids a retain and a release.
        let body = exchange(&scratch, with: [])
        meter.charge(steps: Self.stepsPerEntry, bytes: 4 * body.count)
        let position = cluster.write(
            kind, time: time, body: body.span.bytes, by: currentRequest.caller.rights.account,
            now: reaction.now, into: &clusterEffects, &reaction.bytes)
        scratch = consume body
        // Before the next one makes room for itself.
        noteEntries()
        trimIndex()
        if !clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
        return position
    }

    /// The log may have dropped its oldest entries to make room. The index must forget them before anything reads.
    private mutating func trimIndex() { index.drop(held: cluster.log.start, remembered: cluster.log.remembered) }

    /// Applies the new entries of the log, in order. The journal gets them first, because the next write may drop
    /// them from memory.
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
            if kind == .writer { documents.leads = cluster.log.leads }
            if partitions.isWatching, !isInSnapshot(position) { watch(position, kind, body, at: stamp) }
            if EventKind(kind) != nil {
                if isInSnapshot(position) {
                    indexOnly(position, body, at: stamp)
                } else {
                    apply(event: position, body, at: stamp, &reaction)
                }
            } else {
                if kind == .put, !isInSnapshot(position) { apply(put: position, body, at: stamp) }
                index.skip()
            }
        }
        if documents.leads.own.leadMs != cluster.leadMs { documents.leads = cluster.log.leads }
    }

    /// The kind of an entry, and where its body lies in it.
    func head(of position: Int) -> (kind: EntryKind, body: Range<Int>) {
        cluster.log.read(position) { entry in
            (try? LogEntry(entry)).map { ($0.kind, $0.body) } ?? (EntryKind(rawValue: 0), 0..<0)
        }
    }

    /// Whether an entry is in the state already, which came as a snapshot.
    func isInSnapshot(_ position: Int) -> Bool {
        let record = cluster.log.record(at: position)
        return cluster.log.isHistory(cluster.log.replica(in: Int(record.slot)), record.sequence)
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
        if exchange(&hasNewRemovals, with: false) { readRemovals() }
    }

    /// Applies entries that were read from the disk. No client is connected yet.
    mutating func replayNewEntries() {
        trimIndex()
        for position in index.end..<max(index.end, cluster.log.end) {
            if cluster.log.holds(position) {
                let (stamp, (kind, body)) = (cluster.log.stamp(at: position), head(of: position))
                if EventKind(kind) == nil {
                    if kind == .put, !isInSnapshot(position) { apply(put: position, body, at: stamp) }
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
        // The entries that precede it are about the logs only.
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

    /// What is written until `endRequest` belongs together: every node applies all of it, or nothing.
    package mutating func beginRequest() { cluster.beginRequest() }

    /// Sends the peers what the request has written.
    package mutating func endRequest(_ reaction: inout Reaction) {
        cluster.endRequest(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        if !clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
    }

    /// The requests until `endBurst` came together, and their entries go to the peers together.
    package mutating func beginBurst() {
        cluster.beginBurst()
        trimIndex()
    }

    /// Sends the peers what the requests of a burst have written.
    package mutating func endBurst(_ reaction: inout Reaction) {
        cluster.endBurst(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        flushCluster(RawSpan(), &reaction)
    }

    /// Whether this node can act for peers: it has read everything, keeps what it writes, and does not leave.
    package var canServe: Bool { !isCatchingUp && !isLeaving && journal?.takesMore ?? true }

    /// Tells the client of a stream that it cannot begin now, and ends the stream. A browser's `EventSource` tries again after
    /// that, and never after another status than 200 (HTML standard, section 9.2.3).
    package mutating func postpone(_ id: RequestID, _ error: NodeError, _ reaction: inout Reaction) {
        counters.refused += 1
        let start = reaction.bytes.count
        reaction.bytes.append(constant: "retry: 1000\nevent: unavailable\ndata: ")
        reaction.bytes += JSONValue.object([("type", .string("unavailable")), ("message", .string(error.message))])
            .encoded()
        EventFrame.escapeSeparators(from: start, into: &reaction.bytes)
        reaction.bytes.append(constant: "\n\n")
        let session = SessionID(id.rawValue)
        reaction.effects += [
            .stream(id), .send(session, start..<reaction.bytes.count),
            .close(session, code: 1_013, reason: "retry in a moment"),
        ]
    }

    /// Answers a request with an error.
    package mutating func refuse(_ id: RequestID, _ error: NodeError, _ reaction: inout Reaction) {
        counters.refused += 1
        reaction.reply(id, Reply(status: error.status, retrySeconds: error.retrySeconds), error.json)
    }

    /// Refuses writes while the node leaves, merges a state, or has no room for them.
    package func checkWritable() throws(NodeError) {
        guard !isLeaving else { throw NodeError(status: 503, message: HealthProblem.leaving.reason) }
        guard !isRemoved else { throw NodeError(status: 503, message: HealthProblem.removed.reason) }
        guard !cluster.isLockedOut else { throw NodeError(status: 503, message: HealthProblem.lockedOut.reason) }
        guard transfers.merge == nil, recovering == nil else { throw .catchingUp }
        try checkDisk()
    }
}
