import CRDT
import Engine
import Events
import Gossip
import JSON
import NodeCore
import ServiceKit

/// Connects durable nodes to their virtual disks, and checks that no write becomes visible before it is synced.
extension Cluster {
    /// Records that a durable node has received a post. The event must not be visible anywhere until the node has
    /// synced `commit`.
    struct Due {
        let node: Int
        let life: Int
        let replica: UInt64
        /// The first commit that can contain the event.
        let commit: Int
    }

    // MARK: Turns and jobs

    /// Ends the loop iteration of a durable node after an input: either now, or a little later so that several inputs
    /// share a commit.
    func inputTaken(_ input: NodeCore.Input, _ node: Node) {
        if case .turnEnded = input { return }
        guard node.isRunning, !node.turnEndIsScheduled else { return }
        guard let wait = node.disk!.turnUs() else { return feed(node, .turnEnded) }
        node.turnEndIsScheduled = true
        eventQueue.add(.turnEnds(node: node.index, life: node.life), at: now + wait)
    }

    func turnEnds(_ node: Node, _ life: Int) {
        guard node.life == life else { return }
        node.turnEndIsScheduled = false
        feed(node, .turnEnded)
    }

    func takeJob(_ job: DiskJob, _ node: Node) {
        guard node.disk != nil else {
            return fail("an in-memory node issues no disk jobs", "node \(node.index): \(job.summary)")
        }
        saveKeys(of: node)
        switch job {
        case .commit(let bytes), .segment(_, let bytes):
            node.commitsRequested += 1
            trace.fold(bytes.span.bytes)
        case .probeSpace, .snapshot, .finishSnapshot, .dropSnapshot, .remove: break
        }
        node.disk!.take(job)
        beginJob(node)
    }

    private func beginJob(_ node: Node) {
        guard let wait = node.disk!.begin(at: now) else { return }
        eventQueue.add(.diskIsDone(node: node.index, life: node.life, turn: node.disk!.turn), at: now + wait)
    }

    func diskIsDone(_ node: Node, _ life: Int, _ turn: Int) {
        guard node.isRunning, node.life == life, node.disk!.isBusy, node.disk!.turn == turn else { return }
        if now < node.disk!.stuckUntil {
            return eventQueue.add(.diskIsDone(node: node.index, life: life, turn: turn), at: node.disk!.stuckUntil)
        }
        // A paused process does not see the result until it resumes.
        node.hasPendingDiskResult = node.isPaused
        if node.isPaused { return }
        let number = node.commitsRequested - node.disk!.commitsWaiting + 1
        let result = node.disk!.complete()
        switch result {
        case .committed(let hasCapacity):
            node.commitsSynced = number
            // A successful commit shows that the node has recovered from any earlier damage.
            node.diskDamage = .init(wasEverDamaged: node.diskDamage.wasEverDamaged)
            statistics.add(.commits)
            if !hasCapacity { statistics.add(.commitsLowOnSpace) }
        case .full: statistics.add(.commitsFull)
        case .room, .snapshotSaved, .snapshotLost, .measured, .fileMissing, .failed: break
        }
        feed(node, .disk(result))
        guard node.isRunning, node.life == life else { return }
        if case .failed(let why) = result {
            statistics.add(.diskFailures)
            trace.line(at: now, "n\(node.index) exits after a disk failure: \(why)")
            recorder?.note(.killed(node.index), at: now)
            end(node, as: .down)
            return eventQueue.add(.boot(node: node.index, life: life), at: now + node.failureDownMs * 1_000)
        }
        beginJob(node)
    }

    // MARK: Durability before visibility

    /// Records a node's state at the moment when it receives an agent's request. Requests of checkers are ignored.
    func received(_ call: Int, _ node: Node) {
        guard clientPool.calls.indices.contains(call) else { return }
        clientPool.calls[call].wasReceived = true
        clientPool.calls[call].commit = node.commitsRequested + 1
        clientPool.calls[call].lastStamp = node.core!.engine.kernel.cluster.hybrid.last
        switch clientPool.calls[call].purpose {
        case .event(let place, _):
            writeHistory[place].offers += 1
            // Track only events that are new to a durable node. An event that it already has is on its disk, and may be
            // visible at once.
            guard node.disk != nil, !node.missesHistory, node.observer.place[place] == nil else { return }
            let due = Due(
                node: node.index, life: node.life, replica: node.core!.engine.kernel.cluster.log.me.rawValue,
                commit: node.commitsRequested + 1)
            // Keep an earlier record for the same node and log. The node may have accepted the event before a restart,
            // in which case this request is only a duplicate.
            let isKnown = dues[place]?.contains { $0.node == due.node && $0.replica == due.replica }
            if isKnown != true { dues[place, default: []].append(due) }
        case .graph(let place):
            node.openWrites.insert(call)
            writeHistory.graph.asked(place)
        case .social(let place):
            if case .addParticipant = collaboration.acts[place].operation,
                collaboration.membershipViews[place]?[node.index] == nil
            {
                collaboration.membershipViews[place, default: [:]][node.index] = node.read
            }
            guard case .take(let agent, _) = collaboration.acts[place].operation else { return }
            collaboration.mail.begin(call, agent, at: now)
        case .read: break
        }
    }

    /// Returns a violation if a durable node emits an effect before the state that it depends on is synced.
    func unsyncedEffectViolation(_ effect: Effect, _ node: Node) -> Violation? {
        switch effect {
        case .datagram, .write, .dial, .send, .relay, .message, .broadcast, .stream:
            if node.commitsSynced > 0 { return nil }
            return Violation(
                "a durable node sends nothing before its start is synced", "node \(node.index): \(effect.summary)"
            )
        case .reply(let id, let reply, _):
            let call = Int(id.rawValue) - 1
            guard clientPool.calls.indices.contains(call), 200...201 ~= reply.status else { return nil }
            let isNew: Bool
            switch clientPool.calls[call].purpose {
            case .event: isNew = reply.status == 201
            // A graph write is new only if its timestamp is this node's and later than the request. The response to a
            // repeated write carries the timestamp of the first one.
            case .graph:
                isNew =
                    reply.stamp.map {
                        node.logs.contains($0.replica.rawValue) && $0.time > clientPool.calls[call].lastStamp
                    } ?? false
            // Reads write nothing, and an agent's action may have been decided by another node, so neither has to be on
            // this node's disk.
            case .read, .social: isNew = false
            }
            guard isNew, node.commitsSynced < clientPool.calls[call].commit else { return nil }
            return Violation(
                "no write is acknowledged before it is synced",
                "request \(call + 1) at node \(node.index), which needs commit \(clientPool.calls[call].commit) of "
                    + "\(node.commitsRequested), \(node.commitsSynced) are synced")
        case .notify, .close, .setChannel, .closeChannel, .resolveSeeds, .hangUp, .wake, .keys, .tenants, .removed,
            .log, .spans, .disk, .archive, .blob, .requireVersion,
            .leaving,
            .left:
            return nil
        }
    }

    /// Returns a violation if an event is delivered before the node that accepted it has synced it.
    func unsyncedDeliveryViolation(_ place: Int, _ observed: ObservedEvent, at viewer: Node) -> Violation? {
        for due in dues[place] ?? [] where due.replica == observed.replica {
            let node = nodes[due.node]
            guard node.life == due.life, node.isRunning, node.commitsSynced < due.commit else { continue }
            if viewer !== node, due.commit <= node.commitsCloned { continue }
            return Violation(
                "no event is delivered before its origin has synced it",
                "\(observed.key.text) of node \(due.node) is delivered, but needs commit \(due.commit) and "
                    + "only \(node.commitsSynced) are synced")
        }
        return nil
    }

    /// Advances time until all disks are synced, for at most 5 s, so that the following reads need no simulated time.
    func settleDisks() throws(Violation) {
        let timeoutLimit = now + 5_000_000
        while now < timeoutLimit, running.contains(where: { $0.core?.engine.kernel.isSynced == false }) {
            try run(until: now + 500)
        }
    }

    // MARK: Recovery

    /// Starts a durable node from its disk. Records a violation and returns false if the node refuses without good
    /// reason.
    func open(_ node: Node, _ settings: NodeSettings, _ rng: SeededRandom) -> Bool {
        let wall = UInt64(Int64(startMs) + node.elapsedMs(at: now) + node.skewMs)
        var opening = DataOpening(freshReplica: node.replica)
        opening.source = node.diskDamage.source
        opening.requiredVersion = node.disk!.requiredVersion
        opening.acceptsLoss = node.diskDamage.isAccepted
        var settings = settings
        node.disk!.mount()
        while true {
            do throws(StoreError) {
                node.core = try NodeCore.open(
                    settings, &node.disk!, opening, wallMilliseconds: wall, now: node.clock(at: now), rng: rng,
                    progress: { _, _ in })
                node.replica = node.core!.engine.kernel.replica
                return true
            } catch {
                trace.line(at: now, "n\(node.index) does not start: \(error.message)")
                // Act as an operator who reads the error and retries with `--join`, or with `--accept-loss` if no
                // other machine can have the data.
                let mayRefuse = error.cause == .damaged && node.diskDamage.wasEverDamaged && settings.seeds.isEmpty
                guard mayRefuse, !opening.acceptsLoss else {
                    fail("a node starts from its disk", "node \(node.index): \(error.message)")
                    node.state = .down
                    return false
                }
                if inService.count > 1 {
                    node.seeding = .all
                    (settings.seeds, settings.joins) = (seeds(of: node), true)
                    continue
                }
                statistics.add(.refusedStarts)
                opening.acceptsLoss = true
            }
        }
    }

    /// Lists the events of a node that has just started, in stamp order, without changing its state. Returns nil if the
    /// node does not serve reads yet. An event may be listed twice.
    func recoveredEvents(_ node: Node) -> [(place: Int, observed: ObservedEvent)]? {
        guard node.isRunning else { return nil }
        var recovered: [(place: Int, observed: ObservedEvent)] = []
        var before: String?
        var busLists = clientPool.usedTopics.map { Request.get("/api/events/topic/\($0)?limit=100000") }
        // A node may begin an execution during its start or just before it stops, on a topic that no client has seen.
        busLists.append(Request.get("/api/events?limit=100000", query: ["topic": "hypha.executions.>"]))
        while true {
            let page = Request.get("/api/events?limit=500", query: ["before": before])
            let busList = busLists.isEmpty ? nil : busLists.removeFirst()
            let response = node.look(busList ?? page, at: now)
            guard response.status == 200 else { return nil }
            let events = (try? JSONReader.parse(response.body))?.array ?? []
            for event in events {
                guard let observed = ObservedEvent(event),
                    let place = writeHistory.place(of: observed.key) ?? announced(observed, event)
                else {
                    fail("only posted events are delivered", "\(event) at node \(node.index), which just started")
                    return nil
                }
                recovered.append((place, observed))
            }
            if busList != nil { continue }
            guard let last = events.last?["id"]?.text, last != before else { break }
            before = last
        }
        return recovered.sorted { ($0.observed.stamp, $0.observed.replica) < ($1.observed.stamp, $1.observed.replica) }
    }

    /// Carries the observer's history over a restart. If the disk is undamaged and retention is unlimited, also checks
    /// that the node has recovered every event that it had delivered or acknowledged.
    func recall(
        _ node: Node, _ recovered: [(place: Int, observed: ObservedEvent)]?, after previous: Session?,
        _ diskDamage: Node.DiskDamage,
        was last: ReplicaID?
    ) {
        let isComplete = !diskDamage.isDamaged
        if isComplete, options.keptEntries == 0, let recovered {
            let places = Set(recovered.map(\.place))
            let lost =
                previous?.shown.first { !places.contains($0) && !deliveries.deletable.contains($0) }
                ?? writeHistory.postings.indices.first { place in
                    !places.contains(place)
                        && writeHistory[place].acknowledgements.contains {
                            $0.node == node.index && $0.history == node.history
                        }
                }
            if let lost {
                return fail(
                    "a durable node recovers every event that it had delivered or acknowledged",
                    "\(writeHistory[lost].key.text) is not at node \(node.index), which has \(places.count) of "
                        + "\(previous?.shown.count ?? 0) events")
            }
        }
        if let recovered, !recovered.isEmpty { statistics.add(.recoveries) }
        for (place, observed) in recovered ?? [] {
            deliveries.note(EntryName(replica: observed.replica, sequence: observed.sequence), of: place)
        }
        node.observer.recover(recovered ?? [], after: isComplete ? previous : nil)
        // Keep the inherited positions of logs that were retired since, and are in no version vector.
        if options.keptEntries > 0 { node.observer.readBefore.merge(readPositions(node)) { _, current in current } }
        node.missesHistory = !isComplete || recovered == nil || (previous?.missesHistory ?? diskDamage.wasEverDamaged)
        node.observer.missesHistory = node.missesHistory
        // Assume recovered state after any restart, even if no events were recovered: the node may have recovered only
        // documents.
        node.hasRecovered = last != nil || recovered?.isEmpty != true
    }
}

extension DiskJob {
    var summary: String {
        switch self {
        case .commit(let bytes): "commit \(bytes.count) B"
        case .segment(let number, let bytes): "segment \(number), \(bytes.count) B"
        case .probeSpace: "probe for space"
        case .snapshot(let number, let bytes): "snapshot \(number), \(bytes.count) B more"
        case .finishSnapshot(let number): "snapshot \(number) is complete"
        case .dropSnapshot(let number): "drop snapshot \(number)"
        case .remove(let files): "remove \(files.map(\.name).joined(separator: " "))"
        }
    }
}

extension ObservedEvent {
    /// Parses a listed event; returns nil if a field is missing.
    init?(_ event: JSON) {
        guard let key = event["id"]?.text.flatMap(PostedID.init(text:)),
            let replica = event["replica"]?.text.flatMap({ UInt64($0, radix: 16) }),
            let sequence = event["seq"]?.number.flatMap({ UInt64(exactly: $0) }),
            let stamp = event["stamp"]?.text.flatMap({ UInt64($0.prefix(16), radix: 16) })
        else { return nil }
        self.init(key: key, replica: replica, sequence: sequence, stamp: stamp)
    }
}
