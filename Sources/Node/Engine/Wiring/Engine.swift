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
/// This type only wires a `Kernel` and its parts together. A part has the state and the rules of one subject, and gets the
/// kernel and any other part that it needs as a parameter (docs/internals/architecture.md, "The engine").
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
    package var kernel: Kernel
    package var health = HealthMonitor()
    var intake = EventIntake()
    package var responses = Responses()
    package var acks = Acknowledgements()
    var delivery = Delivery()
    var compaction = Compaction()
    package var learning: Learning
    /// The clients subscribed at this node.
    package var sessions = Sessions()
    /// The clients that are connected anywhere in the cluster.
    var presence: Presence
    var heartbeats: Heartbeats
    var live = LiveTopics()

    /// Requests that wait until this node has caught up with their causal tokens.
    package var clockWaits = TokenWaits()
    /// Tracks unreachable members and the writes of both sides during a partition.
    var partitions = PartitionTracker()
    var lostWrites = LostWrites()
    /// A cache of this node's version vector and its encoded form.
    package var reading = ReadPosition()
    package var quotas = QuotaState()

    private var spareEffects: [Cluster.Effect] = []
    package var transfers = SnapshotTransfers()
    var pace = Pace()
    package var staleness: Staleness
    var joining = JoinProgress()
    package var lease = MajorityLease()
    package var peerWaits = PeerWaits()
    package var systemTime = SystemTime()
    package var handover: Handover
    package var removalState = RemovalState()
    /// Whether the mode allowed reads at the end of the last input.
    private var wasReadable = true

    package var store = StoreState()
    var retained = RetainedEvents()
    package var history: History
    package var blobs: BlobStore

    /// Creates the engine of a starting node. `rng` generates event ids, so it must be seeded with 256 random bits.
    package init(
        _ settings: NodeSettings, _ declarations: Declarations, wallMilliseconds: UInt64, now: Instant,
        rng: SeededRandom
    ) {
        blobs = BlobStore(
            hasFiles: settings.isDurable, seed: XXH64.avalanche(wallMilliseconds ^ settings.epoch << 48),
            startedMs: wallMilliseconds)
        learning = Learning(SignalState(decay: settings.decay))
        presence = Presence(me: settings.replica, profile: settings.profile)
        heartbeats = Heartbeats(startedMs: wallMilliseconds)
        handover = Handover(settings.profile)
        kernel = Kernel(settings, declarations, wallMs: wallMilliseconds, now: now, rng: rng)
        staleness = Staleness(until: kernel.settledAt)
        history = History(hasArchive: kernel.index.hasArchive)
    }

    /// Stops the process if the state is inconsistent. The invariants hold between inputs; the simulator checks them
    /// after each one.
    package func checkInvariants() {
        let end = kernel.cluster.log.end
        precondition(kernel.index.end <= end, "the index ends at \(kernel.index.end), after the log's end \(end)")
        if let noted = kernel.wal?.noted {
            precondition(noted <= end, "the write-ahead log has noted \(noted) entries, and the log ends at \(end)")
        }
        precondition(kernel.dryRun == nil, "a dry run of \(kernel.dryRun?.bytes ?? 0) bytes has outlived its request")
        precondition(!kernel.cluster.hasWrittenInRequest, "a request that wrote before position \(end) is still open")
        precondition(
            kernel.clusterEffects.isEmpty,
            "\(kernel.clusterEffects.count) effects of the cluster have outlived their input")
        kernel.currentRequest.checkInvariants()
        kernel.cluster.checkInvariants()
        acks.checkInvariants(kernel)
        transfers.checkInvariants(kernel.conditions)
        history.archive?.checkInvariants()
        sessions.checkInvariants()
        learning.signals.feed.checkInvariants(sessions)
    }

    // MARK: - Notifying services

    /// Makes the services reload their state after a snapshot has changed documents or events.
    package mutating func noteEverything() {
        kernel.skills.follow(.everything, kernel.documents)
        blobs.countDocumentReferences(&kernel)
        removalState.read(&kernel)
        retained.readRules(history, &blobs, &kernel)
        history.restartCopying()
        retained.doubtHolds()
        kernel.notifications.addEverything()
    }

    // MARK: - Inputs

    /// Runs timed work. Call it at the time requested by `Effect.wake`; extra calls are harmless.
    package mutating func tick(_ reaction: inout Reaction) {
        // Forget the scheduled wake-up. Every component requests its next one again.
        kernel.wakes.noteTick()
        receive(.tick, RawSpan(), &reaction)
        kernel.wakes.compaction =
            compaction.compact(now: reaction.now, &learning, &kernel) ? reaction.now.advanced(milliseconds: 2) : nil
        if compaction.beginSweep(now: reaction.now, kernel) { sweep(&reaction) }
        if !kernel.declarations.evictsBlocks { retained.releaseBlobs(droppedFrom: kernel.cluster.log, in: &blobs) }
        blobs.countDocumentReferences(&kernel)
        learning.advance(toMs: kernel.cluster.stampMs(reaction.now))
        if kernel.wal != nil { store.tick(&kernel, &reaction) }
        history.tickSearches(retained, &kernel, &reaction)
        lease.renew(&peerWaits, &kernel, &reaction)
        pace.measure(&kernel, &reaction)
        systemTime.compare(&kernel, &reaction)
        KeyCommands.confirmDroppedKeys(&kernel)
        KeyCommands.createKeysetIfNeeded(&kernel, &reaction)
        announceStatus(&reaction)
    }

    /// Passes an input to the cluster layer, and applies the entries that it delivers.
    package mutating func receive(_ input: Cluster.Input, _ bytes: RawSpan, _ reaction: inout Reaction) {
        if case .linkFrame(let link) = input, let peer = kernel.cluster.mesh.peer(on: link) {
            pace.noteFrame(from: peer)
        }
        kernel.cluster.handle(input, bytes, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        flushCluster(bytes, &reaction)
        handover.followMembers(now: reaction.now, kernel)
        applyNewEntries(&reaction)
        blobs.noteEntries(now: reaction.now, kernel)
        if kernel.conditions.recovery.isUnderWay { transfers.advanceRecovery(&kernel, &reaction) }
        if transfers.beginMergeTurn(now: reaction.now) { advanceMerge(&reaction) }
    }

    /// Responds to writes that have reached their ack level, and tracks membership. Called once for every input.
    package mutating func advance(_ reaction: inout Reaction) {
        if let due = blobs.wake, due <= reaction.now {
            blobs.advance(knowsArchive: history.knowsArchivedReferences(kernel), &kernel, &reaction)
        }
        if !acks.isEmpty {
            acks.advance(sessions, &blobs, &kernel, &reaction)
            stopRequestingIfIdle()
        }
        if pace.hasNewClocks { pace.updateBaseDelays(now: reaction.now) }
        // Announce membership changes immediately, so that a new node can vote without waiting for the next tick.
        if kernel.notifications.hasOccurrences || presence.seenMembers != kernel.cluster.memberChanges {
            announceStatus(&reaction)
        }
        if handover.wake != nil { handover.advance(&kernel, &reaction) }
        if peerWaits.awaitsCopies {
            peerWaits.countCopies(&kernel)
            stopRequestingIfIdle()
        }
        if lease.lastUse != nil { lease.advance(at: reaction.now, &kernel) }
        if staleness.until != nil { staleness.advance(&kernel, &reaction) }
        if presence.advance(&kernel, &reaction) { live.forgetFormerMembers(kernel) }
        if let report = partitions.advance(removalState, kernel, &reaction) {
            publish(report: "cluster.healed", report, &reaction)
        }
        if !lostWrites.isEmpty {
            for write in lostWrites.takeDue(kernel, &reaction) {
                publish(report: Conflict.eventType, id: write.id, readers: write.readers, write.json, &reaction)
            }
        }
        if kernel.settings.isDurable, history.archive != nil { history.advance(retained, &kernel, &reaction) }
        if !kernel.admission.isComplete { announceStatus(&reaction) }
        // The services learn in this input of links that were closed during it.
        if !kernel.clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
        if kernel.cluster.log.overdueBlock != nil, evictableBlock != nil { kernel.note(.evictionDue) }
        if wasReadable != kernel.allows(.read) {
            wasReadable.toggle()
            if wasReadable { kernel.notifications.occurrences.append(.caughtUp) }
        }
    }

    /// Ends an input: sends presence changes to the peers, and sets one wake-up for all parts, never in the past.
    /// `wake` is the deadline of the services.
    package mutating func finish(_ wake: Instant?, _ reaction: inout Reaction) {
        if presence.hasDelta { for body in presence.takeDelta() { kernel.broadcast(.presence, body, &reaction) } }
        if heartbeats.hasUnsent {
            for body in heartbeats.takeUnsent() { kernel.broadcast(.heartbeats, body, &reaction) }
        }
        if sessions.topicInterests.hasChanges || !live.uninformedPeers.isEmpty {
            live.sendInterests(&sessions, &kernel, &reaction)
        }
        if !kernel.clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
        // Compute the minimum without allocating an array of deadlines, because this runs after every input.
        var due = kernel.wakes.cluster
        func consider(_ wake: Instant?) { if let wake { due = min(due ?? wake, wake) } }
        consider(kernel.wakes.compaction)
        if !transfers.postponesClients(kernel) { consider(clockWaits.wake(reaction.now)) }
        consider(acks.wake)
        consider(blobs.wake)
        consider(store.wake(kernel))
        if kernel.settings.isDurable { consider(history.archive?.wake) }
        if kernel.conditions.isMerging, kernel.appliesEntries { consider(reaction.now.advanced(milliseconds: 1)) }
        if kernel.conditions.isStale, let until = staleness.wake, until > reaction.now {
            consider(until)
        }
        consider(delivery.cursors.heartbeatDue)
        consider(delivery.fanOut.stoppedAt == nil ? delivery.fanOut.wake : reaction.now)
        consider(presence.wake)
        consider(presence.reconnections.wake)
        consider(lease.wake)
        pace.noteTraffic(bytes: exchange(&kernel.trafficBytes, with: 0))
        consider(pace.wake)
        if !kernel.isLeaving { consider(joining.linksUntil) }
        consider(handover.wake)
        consider(partitions.due)
        consider(kernel.leaveDue)
        consider(wake)
        if let due, let at = kernel.wakes.request(due, now: reaction.now) { reaction.effects.append(.wake(at: at)) }
    }

    /// Ends an input of a batch. Its frames for peers point into this reaction's bytes, so they cannot wait for `finish`.
    package mutating func finishInBatch(_ reaction: inout Reaction) {
        if !kernel.clusterEffects.isEmpty { flushCluster(RawSpan(), &reaction) }
    }

    // MARK: - Leaving

    /// Starts the departure that the operator has requested.
    package mutating func requestLeave(_ reaction: inout Reaction) {
        // The departure is due now. A repeated request therefore cancels any postponement.
        if !kernel.isLeaving { kernel.departure = .requested(at: reaction.now) }
        blobs.handOver(now: reaction.now, &kernel)
        kernel.notifications.occurrences.append(.leaving)
    }

    /// Leaves the cluster and disconnects all clients.
    package mutating func leave(_ reaction: inout Reaction) {
        kernel.departure = .leaving
        acks.releaseSessions(sessions, blobs, kernel, &reaction)
        // Sessions go first: a node without peers leaves immediately and sends nothing afterwards.
        delivery.sendFarewells(to: sessions, kernel, &reaction)
        endSessions(code: 1_001, reason: "this node is shutting down; connect to another one", &reaction)
        receive(.leave, RawSpan(), &reaction)
        reaction.effects.append(.leaving)
    }

    // MARK: - Cluster

    /// Handles all effects of the cluster layer, in order. `bytes` is the data of the current input. No part may call this.
    private mutating func flushCluster(_ bytes: RawSpan, _ reaction: inout Reaction) {
        while !kernel.clusterEffects.isEmpty {
            // Alternates between two buffers to avoid allocations.
            var list = spareEffects
            spareEffects = []
            swap(&list, &kernel.clusterEffects)
            defer {
                list.removeAll(keepingCapacity: true)
                spareEffects = list
            }
            var found: (id: ClusterID, address: Address)?
            for effect in list {
                switch effect {
                case .datagram, .dial, .resolveSeeds, .write, .hangUp, .keys, .version, .wake, .log, .clockCorrected:
                    _ = kernel.carryOut(effect, &reaction)
                case .left:
                    acks.releaseAll(.leaving, sessions, blobs, kernel, &reaction)
                    stopRequestingIfIdle()
                    reaction.effects.append(.left)
                case .snapshotBegins(let link), .snapshotEnded(let link): transfers.endSnapshot(on: link)
                case .chunkDue(let link):
                    if transfers.beginsSnapshot(on: link, kernel) { applyNewEntries(&reaction) }
                    transfers.sendChunk(link, learning, &kernel, &reaction)
                case .state(let link, let type, let range):
                    transfers.receiveState(link, type, bytes.extracting(range), &learning, &store, &kernel, &reaction)
                case .snapshotArrived(let link, let heads):
                    guard let snapshot = transfers.takeArrived(on: link, &kernel, &reaction) else { break }
                    applyNewEntries(&reaction)
                    transfers.startMerge(of: snapshot, heads, &kernel)
                case .gaveUp(let link): transfers.gaveUp(link, &kernel, &reaction)
                case .linkLost(let link): transfers.lost(link, &kernel, &reaction)
                case .linked(let peer, let nonce): linked(peer, nonce: nonce, &reaction)
                case .unlinked(let peer): unlinked(peer)
                case .frame(let peer, let type, let range):
                    receiveFrame(type, from: peer, bytes.extracting(range), &reaction)
                case .compare(let link):
                    guard kernel.allows(.read) else { break }
                    applyNewEntries(&reaction)
                    transfers.compareState(with: link, &learning, &kernel, &reaction)
                case .forked(let log): noteFork(of: log, &reaction)
                case .resumed:
                    kernel.beginLog(&reaction)
                    kernel.awakeSince = reaction.now
                    staleness.beginSearch(hasPeers: true, wasLongAway: false, now: reaction.now, &kernel)
                    // The process was suspended, and may have been cloned meanwhile, so it has started a new log above.
                    // Peers learn of a new log only in a handshake, and a clone would share the open links, so close
                    // all links and reconnect.
                    for link in kernel.cluster.mesh.linkIDs { kernel.close(link, &reaction) }
                case .clusterFound(let id, let address): found = (id, address)
                case .cloned(let other): return takeNewID(besides: other, &reaction)
                case .replaced: return takeNewID(besides: nil, &reaction)
                }
            }
            // This comes last, because the other effects belong to the membership that it replaces.
            if let found { join(found.id, at: found.address, &reaction) }
        }
    }

    /// Applies the new entries of the log, in order. The write-ahead log gets them first, because the next write may
    /// drop them from memory.
    mutating func applyNewEntries(_ reaction: inout Reaction) {
        kernel.noteEntries()
        kernel.trimIndex()
        while kernel.index.end < kernel.cluster.log.end {
            let position = kernel.index.end
            guard kernel.cluster.log.holds(position) else {
                kernel.index.skip()
                continue
            }
            let stamp = kernel.cluster.log.stamp(at: position)
            kernel.cluster.observe(stamp.time, now: reaction.now)
            let (kind, body) = kernel.head(of: position)
            kernel.trafficBytes &+= body.count
            if kind == .writer { kernel.documents.leads = kernel.cluster.log.leads }
            if partitions.isWatching, !kernel.isInSnapshot(position) {
                partitions.watch(position, kind, body, at: stamp, &kernel)
            }
            if kind == .put, stamp.replica != kernel.cluster.log.me, !kernel.isInSnapshot(position) {
                lostWrites.watch(put: position, body, at: stamp, partitions, kernel)
            }
            if EventKind(kind) != nil {
                if kernel.isInSnapshot(position) {
                    retained.indexOnly(position, body, at: stamp, &learning, &blobs, &kernel)
                } else {
                    apply(event: position, body, at: stamp, &reaction)
                }
            } else {
                apply(kind, position, body, at: stamp)
                kernel.index.skip()
            }
        }
        if kernel.documents.leads.own.leadMs != kernel.cluster.leadMs {
            kernel.documents.leads = kernel.cluster.log.leads
        }
    }

    /// Applies an entry that is not an event.
    private mutating func apply(_ kind: EntryKind, _ position: Int, _ body: Range<Int>, at stamp: HybridTimestamp) {
        if kind == .put, !kernel.isInSnapshot(position) { apply(put: position, body, at: stamp) }
        if kind == .ranking, !kernel.isInSnapshot(position) {
            learning.apply(ranking: position, body, at: stamp, &kernel)
        }
        if kind == .deletion { retained.apply(deletion: position, body, &history, &blobs, &kernel) }
        if kind == .blobErasure { blobs.apply(blobErasure: position, body, at: stamp, &kernel) }
    }

    private mutating func apply(put position: Int, _ body: Range<Int>, at stamp: HybridTimestamp) {
        do throws(DecodeError) {
            try kernel.cluster.log.read(position) { (entry) throws(DecodeError) in
                try kernel.documents.apply(entry.extracting(body), at: stamp)
                let kind = kernel.note(put: entry.extracting(body))
                if kind == .roster { removalState.noteChange() }
                if kind == .retention { retained.noteNewRules() }
            }
        } catch {
            kernel.counters.malformedPuts += 1
        }
        blobs.countDocumentReferences(&kernel)
        if removalState.hasChanged { removalState.read(&kernel) }
        if retained.hasNewRules { retained.readRules(history, &blobs, &kernel) }
    }

    /// Applies entries that were read from the disk. No client is connected yet.
    mutating func replayNewEntries() {
        kernel.trimIndex()
        for position in kernel.index.end..<max(kernel.index.end, kernel.cluster.log.end) {
            if kernel.cluster.log.holds(position) {
                let (stamp, (kind, body)) = (kernel.cluster.log.stamp(at: position), kernel.head(of: position))
                if EventKind(kind) == nil {
                    apply(kind, position, body, at: stamp)
                } else if kernel.isInSnapshot(position) {
                    retained.indexOnly(position, body, at: stamp, &learning, &blobs, &kernel)
                } else {
                    retained.indexAndFold(position, body, at: stamp, &learning, &blobs, &kernel)
                }
            }
            if kernel.index.end == position { kernel.index.skip() }
        }
    }

    // MARK: - Requests

    /// Sends the entries of a burst to the peers.
    package mutating func endBurst(_ reaction: inout Reaction) {
        kernel.cluster.endBurst(now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        flushCluster(RawSpan(), &reaction)
    }

    /// Ends the requests for immediate reports once no write waits for them.
    mutating func stopRequestingIfIdle() {
        if acks.isEmpty, !peerWaits.awaitsCopies { kernel.cluster.cancelConfirmations() }
    }

    /// Appends a local entry that is no event, and applies it.
    @discardableResult mutating func append(_ kind: EntryKind, _ body: [UInt8], _ reaction: inout Reaction)
        -> HybridTimestamp
    {
        let stamp = kernel.nextStamp(now: reaction.now)
        _ = kernel.write(kind, time: stamp.time, body: body.span.bytes, by: nil, &reaction)
        applyNewEntries(&reaction)
        return stamp
    }

    /// Takes the result of an `Effect.archive`.
    package mutating func receive(archive result: ArchiveResult, _ reaction: inout Reaction) {
        if let session = history.finishJob(result, &retained, &blobs, &kernel, &reaction) {
            Replays.replayed(result, to: session, &sessions, retained, history, &kernel, &reaction)
        }
    }

    /// Notifies the cluster when this node's admission or health has changed.
    mutating func announceStatus(_ reaction: inout Reaction) {
        transfers.announceRecovery(&kernel, &reaction)
        vetoRemovals(&reaction)
        health.check(isLagging: pace.isLagging, now: reaction.now, &kernel)
        advanceAdmission(&reaction)
        guard let isImpaired = health.changedImpairment(transfers, joining, store, history, blobs, kernel, &reaction)
        else { return }
        receive(.declare(kernel.admission, isImpaired: isImpaired), RawSpan(), &reaction)
    }

    /// Does one unit of work for a caller outside its request. Its writes reach the peers together.
    package mutating func work(
        for caller: Caller, _ reaction: inout Reaction, _ work: (inout Engine, inout Reaction) -> Void
    ) {
        let before = exchange(&kernel.currentRequest.caller, with: caller)
        kernel.meter.beginUnit()
        kernel.currentRequest.beginWrite()
        kernel.beginRequest()
        work(&self, &reaction)
        kernel.endRequest(&reaction)
        kernel.currentRequest.caller = before
    }

    /// The positions of the block that the log must evict now; nil if there is none, it is not archived yet, or one
    /// of its writes waits for its ack level.
    var evictableBlock: Range<Int>? {
        guard let block = kernel.cluster.log.overdueBlock, kernel.allows(.read), block.upperBound <= kernel.index.end,
            block.upperBound <= history.archive?.storedThrough ?? .max, !acks.hasWaiter(in: block)
        else { return nil }
        return block
    }
}
