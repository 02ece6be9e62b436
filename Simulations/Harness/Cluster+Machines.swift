import CRDT
import Engine
import Events
import Gossip
import NodeCore

/// Starts, stops and ends nodes.
extension Cluster {
    /// What a machine had that no other need have is gone.
    struct Loss {
        /// In microseconds since the world began.
        let at: UInt64
        let node: Int
    }

    /// Starts the nodes that do not run, in order.
    func startAll() {
        for node in nodes where !node.isRunning { start(node.index) }
    }

    /// Starts a node. In memory, nothing of an earlier life is left but the address; a durable one goes on with what its
    /// disk holds.
    func start(_ index: Int) {
        let node = nodes[index]
        precondition(!node.isRunning, "node \(index) runs already")
        if node.life > 0 { tally.add(.restarts) }
        // What a node tells in its first moment never was, if that does not reach its disk.
        if node.disk == nil || node.commitsSynced > 1 { node.lastWitness = node.sessions.first }
        node.isUnexpected = node.life == 0 || node.disk == nil && node.state == .left
        // A node without memory founds a second cluster if it reaches nobody, or is the only seed.
        let isAlone = index == 0 && !options.knowsAll || running.allSatisfy { network.isCut($0.index, index) }
        let isFounder = isAlone && (node.disk == nil || node.harm.isHarmed)
        if node.isUnexpected || isFounder, !network.cuts.isEmpty { startedAmongStrangers = true }
        // The only seed has no address to ask, so it cannot know of a cluster that is left only on disks either.
        let isOnDisks = index == 0 && !options.knowsAll && nodes.dropFirst().contains { $0.disk != nil && $0.life > 0 }
        if isFounder, node.life > 0, !running.isEmpty || isOnDisks { wasFoundedAgain = true }
        noteReturn(of: node)
        node.startedAt = now
        let (previous, last) = (node.lastWitness, node.life > 0 ? node.replica : nil)
        node.begin(as: ReplicaID(starts.next() | 1))
        if node.disk == nil { node.history += 1 }
        if node.skewMs.magnitude > Replication.Settings().maxSkewMs { tally.add(.wrongStarts) }
        let dice = Dice(seed: (starts.next(), starts.next(), starts.next(), starts.next()))
        let settings = settings(of: node)
        recorder?.note(.started(index, wrongMs: node.skewMs), at: now)
        var recovered: [(place: Int, sighting: Sighting)]?
        if node.disk == nil {
            let wall = UInt64(Int64(dawnMs) + node.elapsedMs(at: now) + node.skewMs)
            node.core = NodeCore(settings, wallMilliseconds: wall, now: node.clock(at: now), dice: dice)
        } else {
            guard open(node, settings, dice) else { return }
        }
        trace.line(at: now, "n\(index) starts as \(node.replica)")
        noteLateJoins()
        let harm = node.harm
        feed(node, .tick)
        guard node.isRunning else { return }
        // What the node tells in its first moment, nobody can have subscribed to.
        if node.disk != nil { recovered = recoveredEvents(node) }
        openSession(at: node, filter: nil, interests: [.events, .bus])
        if node.disk != nil { recall(node, recovered, after: previous, harm, was: last) }
        // The earlier witness has seen events that are lost, and this one may list some that are not on the disk yet.
        if harm.isHarmed { node.lastWitness = nil }
        for log in node.logs { always.begins(log, witness: node.witness) }
        for _ in 0..<options.subscribersPerNode { openPlainSession(at: node) }
    }

    func settings(of node: Node) -> NodeSettings {
        let others = nodes.filter { $0.index != node.index }.map(\.address)
        var settings = NodeSettings(
            name: "n\(node.index)", replica: node.replica, advertise: node.address,
            httpAddress: "10.0.0.\(node.index + 1):5000",
            seeds: options.knowsAll ? others : node.index == 0 ? [] : [nodes[0].address], profile: options.profile)
        if options.keptEntries > 0 {
            settings.replication.retention = ReplicatedLog.Retention(bytes: 4 << 20, entries: options.keptEntries)
            settings.replication.retention.entries = node.keptEntries ?? options.keptEntries
            settings.replication.retention.memoryMs = options.memoryMs
        }
        node.secrets = secrets(of: node)
        settings.secrets = node.secrets
        settings.replication.operationsMs = options.operationsMs
        settings.replication.tombstonesMs = options.tombstonesMs
        if let bytes = options.documentsBytes { settings.documentsBytes = bytes }
        settings.limits.forgetVolatileAfterMs = options.forgetMs
        if options.forgetMs < Options().forgetMs { settings.limits.forgetAfterMs = options.forgetMs }
        settings.meshLimit = Int(options.meshLimit)
        settings.clockWaitMs = Cluster.clockWaitMs
        settings.segmentBytes = options.segmentBytes
        if options.statesSize { settings.clusterSize = nodes.count }
        settings.ackTimeoutMs = Cluster.ackTimeoutMs
        return settings
    }

    /// kill -9: everything in memory is gone, and the kernel resets the connections. What was written to the disk stays.
    func crash(_ index: Int) {
        guard nodes[index].isRunning else { return }
        tally.add(.crashes)
        trace.line(at: now, "n\(index) is killed")
        recorder?.note(.killed(index), at: now)
        nodes[index].disk?.kill()
        end(nodes[index], as: .down)
    }

    /// Asks a node to leave in good order; it runs until it says that it has left.
    func leave(_ index: Int) {
        guard nodes[index].state == .up else { return }
        tally.add(.leaves)
        nodes[index].state = .leaving
        recorder?.note(.leaving(index), at: now)
        feed(nodes[index], .leave)
    }

    /// Stops a process for so long: it gets nothing, then everything at once. If its machine sleeps, what clients ask meanwhile
    /// does not arrive at all.
    func pause(_ index: Int, milliseconds: UInt64, isAsleep: Bool = false) {
        let node = nodes[index]
        guard node.isRunning, !node.isPaused else { return }
        tally.add(.pauses)
        trace.line(at: now, "n\(index) is stopped for \(milliseconds) ms")
        noteLateJoins(stopping: node)
        node.isPaused = true
        node.isAsleep = isAsleep
        recorder?.note(.stopped(index, ms: milliseconds), at: now)
        agenda.add(.unpause(node: index, life: node.life), at: now + milliseconds * 1_000)
    }

    func unpause(_ node: Node, _ life: Int) {
        guard node.life == life, node.isPaused else { return }
        noteReturn(of: node)
        node.isPaused = false
        node.calmSince = now
        let backlog = node.backlog
        node.backlog = []
        // As in a real turn of the loop, plain posts are collected, and come last in one burst.
        var (posts, bodies) = ([NodeCore.BurstItem](), [UInt8]())
        for (input, bytes) in backlog {
            guard case .request(let id, let request, Claim.local, nil, .local) = input, request === Request.postEvent
            else {
                feed(node, input, bytes)
                continue
            }
            posts.append((id, bodies.count..<bodies.count + bytes.count))
            bodies += bytes
        }
        tally.add(.burstPosts, posts.count)
        if !posts.isEmpty { feed(node, .burst(.postEvent, by: .local, posts), bodies) }
        if node.owesDiskAnswer, let turn = node.disk?.turn { diskIsDone(node, life, turn) }
    }

    /// The process is gone.
    func end(_ node: Node, as state: Node.State) {
        forgetRepairedDamage()
        noteLateJoins(stopping: node)
        node.readAtEnd = node.disk == nil ? VersionVector() : node.read
        pastApproximations += node.core?.engine.signals.approximations ?? 0
        node.core = nil
        node.state = state
        node.isPaused = false
        node.backlog = []
        if node.disk == nil {
            losses.append(Loss(at: now, node: node.index))
        } else {
            // The end of a process ends what it had asked for: jobs are carried out by a thread of it.
            node.disk!.kill()
            forgetRecentProgress(of: node)
        }
        for session in node.sessions {
            session.isOpen = false
            if let client = session.client { lostNode(client) }
            if let worker = session.worker { lostNode(worker) }
        }
        for call in node.openCalls { agenda.add(.broken(call: call), at: now + crowd.delay()) }
        node.openCalls = []
        for call in node.openWrites.sorted() {
            guard case .graph(let place) = crowd.calls[call].errand else { continue }
            ledger.graph.ended(place)
            // In memory, only what waits for others is done before it is answered.
            if node.disk != nil || crowd.calls[call].level != .local { ledger.graph.neverAnswered(place) }
        }
        node.openWrites = []
        breakWires(of: node)
    }

    // MARK: Logs and ids

    /// A node may have merged a snapshot. Its subscribers are not shown the events that came with it.
    func noticeSnapshots(_ node: Node) {
        guard let count = node.core?.engine.snapshotsRead, count != node.snapshots else { return }
        node.snapshots = count
        for session in node.sessions { session.missesHistory = true }
    }

    /// A node may have begun a new log.
    func noticeLog(_ node: Node) {
        guard let log = node.core?.engine.cluster.log.me.rawValue, log != node.logs.last else { return }
        node.logs.append(log)
        if let witness = node.sessions.first { always.begins(log, witness: witness) }
    }

    /// A node continues under another id. It closes its sessions: at once in memory, and otherwise once its disk knows.
    func rename(_ node: Node, as replica: ReplicaID) {
        guard node.sessions.first?.isOpen != true else { return }
        tally.add(.renewals)
        trace.line(at: now, "n\(node.index) continues as \(replica)")
        node.replica = replica
        node.missesHistory = true
        node.sessions = []
        openSession(at: node, filter: nil, interests: [.events, .bus])
        always.begins(replica.rawValue, witness: node.witness)
        for _ in 0..<options.subscribersPerNode { openPlainSession(at: node) }
    }
}

extension Node {
    /// A new life begins on this machine.
    func begin(as replica: ReplicaID) {
        life += 1
        state = .up
        self.replica = replica
        snapshots = 0
        missesHistory = false
        isPaused = false
        backlog = []
        wakeAt = nil
        scheduledAt = nil
        sessions = []
        logs = []
        (commitsAsked, commitsSynced, commitsCloned) = (0, 0, 0)
        (turnIsDue, owesDiskAnswer, hasRecovered) = (false, false, false)
    }
}
