import CRDT
import Engine
import Events
import Gossip
import NodeCore

/// Starts, pauses and stops nodes.
extension Cluster {
    /// Records that a machine has lost state, with its memory or through damage to its disk.
    struct Loss {
        /// In microseconds since the start of the run.
        let at: UInt64
        let node: Int
        /// The number of processes that the machine had started.
        let life: Int
        /// Whether the machine's next node has become healthy while it could reach all other machines. It must then
        /// have every write that they had (see `beginRepair`).
        var isRepaired = false
    }

    /// The index of the machine that has this address now.
    func machine(at address: Address) -> Int? {
        guard let ipv4 = address.ipv4 else { return nil }
        let index = Int(ipv4 & 255) - 1
        return nodes.indices.contains(index) && nodes[index].address == address ? index : nil
    }

    /// Starts all nodes that are not running, in index order.
    func startAll() {
        for node in nodes where !node.isRunning { start(node.index) }
    }

    /// Starts a node. An in-memory node keeps only the address of its predecessor, and a durable node recovers from its
    /// disk. A machine that was removed stays off.
    func start(_ index: Int) {
        let node = nodes[index]
        precondition(!node.isRunning, "node \(index) is already running")
        guard !node.isRetired else { return }
        convertForeignDisk(of: node)
        if node.life > 0 { statistics.add(.restarts) }
        // Save the last process's observer session, against which the recovered events are checked. If that process
        // stopped before it had synced anything but its own start, keep the observer of the process before it.
        if node.disk == nil || node.commitsSynced > 1 { node.lastObserver = node.sessions.first }
        (node.startedAt, node.skewAtStartMs) = (now, node.skewMs)
        let (previous, last) = (node.lastObserver, node.life > 0 ? node.replica : nil)
        node.begin(as: ReplicaID(starts.next() | 1))
        if node.disk == nil { node.history += 1 }
        if node.skewMs.magnitude > Replication.Settings().maxSkewMs { statistics.add(.wrongStarts) }
        let rng = SeededRandom(seed: (starts.next(), starts.next(), starts.next(), starts.next()))
        let settings = settings(of: node)
        recorder?.note(.started(index, wrongMs: node.skewMs), at: now)
        var recovered: [(place: Int, observed: ObservedEvent)]?
        if node.disk == nil {
            let wall = UInt64(Int64(startMs) + node.elapsedMs(at: now) + node.skewMs)
            node.core = NodeCore(settings, wallMilliseconds: wall, now: node.clock(at: now), rng: rng)
        } else {
            guard open(node, settings, rng) else { return }
            // Damage can outlast a process. The next one then takes a new id again, and joins if it finds no peer's
            // record.
            let isStillDamaged = node.diskDamage.wasEverDamaged && node.replica != last
            if node.isMember, isStillDamaged, !node.core!.engine.kernel.admission.hasState { node.standing = .unknown }
        }
        // A new id alone is no excuse for forgetting a member, because a damaged disk still has its roster.
        if node.replica != last, node.newcomer != nil { node.contacts = [] }
        trace.line(at: now, "n\(index) starts as \(node.replica)")
        beginRepair(by: node)
        let diskDamage = node.diskDamage
        feed(node, .tick)
        guard node.isRunning else { return }
        // A node publishes some events during its start, before any client can subscribe. A joining node lists no
        // events, so its observer is complete only if the node cannot have any: it is the machine's first, or has
        // recovered no entry from an intact disk.
        if node.disk != nil { recovered = recoveredEvents(node) ?? (last == nil ? [] : nil) }
        let isEmptyRestart =
            node.disk != nil && recovered == nil && !diskDamage.wasEverDamaged && node.read.entries.isEmpty
        if isEmptyRestart { recovered = [] }
        openSession(at: node, filter: nil, interests: [.events, .bus])
        if node.disk != nil { recall(node, recovered, after: previous, diskDamage, was: last) }
        if isEmptyRestart { node.observer.followsEmptyRestart = true }
        // After disk damage, no observer session is a valid reference for the next recovery: the earlier one has seen
        // events that are now lost, and the new one may list events that are not synced yet.
        if diskDamage.isDamaged { node.lastObserver = nil }
        for log in node.logs { deliveries.begins(log, observer: node.observer) }
        for _ in 0..<options.subscribersPerNode { openPlainSession(at: node) }
        noteSources()
        summonOperator()
        // Found at once, so that a scenario can use its first node without waiting.
        let isFirst = node.life == 1 && nodes.count { $0.life > 0 } == 1
        if isFirst, operatorState.clusterSize == 1, operatorState.isAutomatic { found(at: node) }
    }

    func seeds(of node: Node) -> [Address] {
        switch node.seeding {
        case .none: []
        case .only(let seed): node.index == seed ? [] : [nodes[seed].address]
        case .usual where !options.knowsAll: node.index == 0 ? [] : [nodes[0].address]
        case .usual, .all: nodes.filter { $0 !== node }.map(\.address)
        }
    }

    func settings(of node: Node) -> NodeSettings {
        var settings = NodeSettings(
            name: node.name, replica: node.replica, advertise: node.address,
            httpAddress: "10.0.0.\(node.index + 1):5000", seeds: seeds(of: node), profile: options.profile)
        settings.founding = .onRequest
        settings.supportedVersions = node.versions
        // As long as votes are kept, so that the same jumps in time end both.
        settings.keepFinishedMs = 7 * 86_400_000
        if options.keptEntries > 0 {
            settings.replication.retention = ReplicatedLog.Retention(bytes: 4 << 20, entries: options.keptEntries)
            settings.replication.retention.entries = node.keptEntries ?? options.keptEntries
            settings.replication.retention.memoryMs = options.memoryMs
            if let count = node.rememberedEntries { settings.replication.retention.remembered = count }
        }
        node.secrets = secrets(of: node)
        settings.secrets = node.secrets
        settings.isSafeMode = node.isInSafeMode
        settings.replication.operationsMs = options.operationsMs
        settings.replication.tombstonesMs = options.tombstonesMs
        if let bytes = options.documentsBytes { settings.documentsBytes = bytes }
        settings.limits.forgetVolatileAfterMs = options.forgetMs
        if options.forgetMs < Options().forgetMs { settings.limits.forgetAfterMs = options.forgetMs }
        settings.clockWaitMs = Cluster.clockWaitMs
        settings.segmentBytes = options.segmentBytes
        if hasArchive(node) { settings.archiveBytes = options.archiveBytes }
        if options[runs: .blobs] { settings.blobs.graceMs = options.blobGraceMs }
        if let bytes = options.blobBytes { settings.blobs.totalBytes = bytes }
        settings.clusterSize = operatorState.clusterSize
        settings.ackTimeoutMs = Cluster.ackTimeoutMs
        return settings
    }

    /// Simulates `kill -9`: the node's memory is lost and the kernel closes its connections. Written data stays on the
    /// disk.
    func crash(_ index: Int) {
        guard nodes[index].isRunning else { return }
        statistics.add(.crashes)
        trace.line(at: now, "n\(index) is killed")
        recorder?.note(.killed(index), at: now)
        nodes[index].disk?.kill()
        end(nodes[index], as: .down)
    }

    /// Begins a graceful shutdown. The node keeps running until it reports that it has left.
    func leave(_ index: Int) {
        guard nodes[index].state == .up else { return }
        statistics.add(.leaves)
        nodes[index].state = .leaving
        if !nodes.contains(where: { $0.state == .up && $0.startedAt + 1_000_000 <= now }) {
            leavesWithoutSuccessor += 1
        }
        recorder?.note(.leaving(index), at: now)
        feed(nodes[index], .leave)
    }

    /// Pauses a process. Its inputs are queued and delivered together when it resumes. With `isAsleep`, the whole
    /// machine is suspended and client requests are lost.
    func pause(_ index: Int, milliseconds: UInt64, isAsleep: Bool = false) {
        let node = nodes[index]
        guard node.isRunning, !node.isPaused else { return }
        statistics.add(.pauses)
        trace.line(at: now, "n\(index) is stopped for \(milliseconds) ms")
        node.isPaused = true
        node.isAsleep = isAsleep
        recorder?.note(.stopped(index, ms: milliseconds), at: now)
        eventQueue.add(.unpause(node: index, life: node.life), at: now + milliseconds * 1_000)
    }

    func unpause(_ node: Node, _ life: Int) {
        guard node.life == life, node.isPaused else { return }
        node.isPaused = false
        node.calmSince = now
        let backlog: [(input: NodeCore.Input, bytes: [UInt8])] = node.backlog
        node.backlog = []
        // As in the server's event loop, the clients' sockets are read together, so their requests and messages share
        // batches.
        func isClients(_ item: (input: NodeCore.Input, bytes: [UInt8])) -> Bool {
            switch item.input {
            case .sessionEmptied, .sessionOverran: true
            default: item.input.connection != nil
            }
        }
        let first = backlog.firstIndex(where: isClients) ?? backlog.count
        let (before, rest) = (Array(backlog[..<first]), backlog[first...])
        let (clients, others) = (rest.filter(isClients), rest.filter { !isClients($0) })
        for (input, bytes) in before + clients + others { feed(node, input, bytes, isFollowed: true) }
        endBatch(node)
        if node.hasPendingDiskResult, let turn = node.disk?.turn { diskIsDone(node, life, turn) }
        if node.archiveRunner.isOverdue { archiveIsDone(node, life) }
    }

    /// Cleans up after a process has ended, and breaks its connections.
    func end(_ node: Node, as state: Node.State) {
        forgetRepairedDamage()
        if node.seeding == .none { node.seeding = .usual }
        // The record of a join is in the next commit, which a new segment may precede.
        if let commits = node.commitsAtJoin, node.commitsSynced < commits + 2,
            node.core?.engine.kernel.isSynced == false
        {
            node.standing = .unknown
        }
        node.readAtEnd = node.disk == nil ? VersionVector() : node.read
        pastApproximations += node.core?.engine.learning.signals.map.approximations ?? 0
        interruptBlobJobs(node)
        node.secrets = node.savedSecrets.take() ?? node.secrets
        node.core = nil
        node.state = state
        node.isPaused = false
        node.backlog = []
        if node.disk == nil {
            losses.append(Loss(at: now, node: node.index, life: node.life))
            (node.standing, node.clusterID) = (.newcomer(Newcomer()), nil)
            // A graceful stop takes a node without a disk off the roster.
            if state == .left { for other in nodes { other.contacts.remove(node.address) } }
        } else {
            // Pending disk jobs end with the process, because one of its threads runs them.
            interruptArchive(node)
            node.disk!.kill()
            forgetRecentProgress(of: node)
        }
        for session in node.sessions {
            session.isOpen = false
            if let client = session.client { lostNode(client) }
            if let worker = session.worker { lostNode(worker) }
        }
        for call in node.openCalls { eventQueue.add(.broken(call: call), at: now + clientPool.delay()) }
        node.openCalls = []
        for call in node.openWrites.sorted() {
            guard case .graph(let place) = clientPool.calls[call].purpose else { continue }
            writeHistory.graph.ended(place)
            // The write may have been applied without a response if it waited for a disk or for replicas.
            if node.disk != nil || clientPool.calls[call].level != .local { writeHistory.graph.neverAnswered(place) }
        }
        node.openWrites = []
        breakWires(of: node)
    }

    // MARK: Logs and ids

    /// Detects that a node has merged a snapshot. Its subscribers do not receive the events that came with the
    /// snapshot.
    func noticeSnapshots(_ node: Node) {
        guard let count = node.core?.engine.kernel.snapshotsRead, count != node.snapshots else { return }
        node.snapshots = count
        for session in node.sessions { session.missesHistory = true }
    }

    /// Subscribes again after a node has disconnected its subscribers because of a snapshot. The observer keeps its history,
    /// and does not wait for the notice, which a durable node holds back until its next sync.
    func reconnectSubscribers(at node: Node) {
        guard node.state == .up, let observer = node.sessions.first, observer.isOpen else { return }
        let wasInCore = observer.isInCore
        observer.isInCore = node.core?.engine.sessions[observer.id] != nil
        guard wasInCore, !observer.isInCore else { return }
        observer.missesHistory = true
        feed(node, .sessionOpened(observer.id, by: .local), isFollowed: true)
        subscribe(observer, at: node)
        for _ in 0..<options.subscribersPerNode { openPlainSession(at: node) }
    }

    /// Detects that a node has started a new log.
    func noticeLog(_ node: Node) {
        guard let log = node.core?.engine.kernel.cluster.log.me.rawValue, log != node.logs.last else { return }
        node.logs.append(log)
        if let observer = node.sessions.first { deliveries.begins(log, observer: observer) }
    }

    /// Opens new sessions after a node has changed its id. An in-memory node closes its old sessions immediately, and a
    /// durable node once the new id is synced.
    func rename(_ node: Node, as replica: ReplicaID) {
        guard node.sessions.first?.isOpen != true else { return }
        statistics.add(.renewals)
        trace.line(at: now, "n\(node.index) continues as \(replica)")
        node.replica = replica
        node.missesHistory = true
        node.sessions = []
        openSession(at: node, filter: nil, interests: [.events, .bus])
        deliveries.begins(replica.rawValue, observer: node.observer)
        for _ in 0..<options.subscribersPerNode { openPlainSession(at: node) }
    }
}

extension Node {
    /// Resets the per-process state for a new start.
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
        archiveRunner = ArchiveRunner(fault: archiveRunner.fault)
        (commitsRequested, commitsSynced, commitsCloned) = (0, 0, 0)
        (commitsAtJoin, repair) = (nil, nil)
        (turnEndIsScheduled, hasPendingDiskResult, hasRecovered) = (false, false, false)
    }
}
