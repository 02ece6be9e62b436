import CRDT
import Engine
import Gossip
import JSON
import NodeCore
import ServiceKit

/// One simulated cluster: its machines, the network between them, the clients, and the virtual clock.
///
/// This is a discrete-event simulation on one thread. Time jumps from one event in the queue to the next, and
/// computation takes no time. Each node is the production `NodeCore`. `feed` gives it an input and carries out the
/// resulting effects on the virtual network and disk. The first violated invariant stops the run.
///
/// The seed determines everything. The network, the clients, the faults and the nodes each have their own random
/// generator, so that one extra packet does not change the fault schedule. Unless a name says otherwise, times in the
/// simulator are microseconds since the start of the run.
final class Cluster {
    let seed: UInt64
    let options: Options
    let nodes: [Node]
    /// The simulated time, in microseconds since the start of the run.
    private(set) var now: UInt64 = 0
    /// The true time at the start of the run, in milliseconds since the Unix epoch.
    let startMs: UInt64
    /// The total length of all time jumps, and the simulated time of the last one.
    var jumped = (ms: UInt64(0), at: UInt64(0))
    var eventQueue = EventQueue()
    var network: Network
    var wires: [Connection] = []
    var sessions: [Session] = []
    var writeHistory = WriteHistory()
    var deliveries = DeliveryInvariants()
    var outcomes = OutcomeHistory()
    /// Nil unless the scenario installs several releases.
    var upgrade: VersionInvariants?
    var clientPool: ClientPool
    var collaboration: Collaboration
    var workerPool: WorkerPool
    var workloads = Workloads()
    var blobs: BlobRecords
    var gateway = SimulatedGateway()
    var statistics = Statistics()
    /// Whether a node has left while it could not reach all peers. Its last entries may then be lost.
    var hasLeftWhileCutOff = false
    /// The number of nodes that began to leave while no other node had been running for a second.
    var leavesWithoutSuccessor = 0
    var operatorState: OperatorState
    /// The members that an operator has removed at some node.
    var removedByOperator: Set<ReplicaID> = []
    var trace = Trace()
    /// The first violation of the run.
    var violation: Violation?
    /// Collects the data for an HTML report; nil if none was requested.
    var recorder: Recorder?
    /// Receives every frame and datagram that a node sends.
    var wiretap: ((_ message: [UInt8], _ isDatagram: Bool) -> Void)?
    var traffic = Traffic()
    /// Damaged disks that have not been repaired.
    var damages: [Damage] = []
    var rewinds: [Rewind] = []
    /// The entries that disks had before they were damaged.
    var everWritten = VersionVector()
    /// The total of the signal approximations that were counted by processes that have ended.
    var pastApproximations = 0
    /// Measurements of the scenario, as lines for the report.
    var figures: [String] = []
    /// The states of the sides of a partition, for the report.
    var comparisons: [Comparison] = []
    var charts: [ShareChart] = []
    /// The nodes' timeout for `Hypha-Clock`. It is shorter than the agents' request timeout, so agents see the 503.
    static let clockWaitMs: UInt64 = 800
    /// The nodes' timeout for acknowledgements from replicas.
    static let ackTimeoutMs: UInt64 = 700
    /// The generator for scenarios that choose faults at random.
    var faults: SeededRandom
    /// The generator for the ids and seeds of starting nodes.
    var starts: SeededRandom
    /// Whether all faults have ended.
    var isCalm = false
    /// The start of the fault-free phase (see `runFaultFreePhase`).
    var faultFreeSince = UInt64.max
    var isFaultFree: Bool { now > faultFreeSince }
    var losses: [Loss] = []
    /// Whether a majority of the members' disks had lost data at some time (see `noteLostMajority`).
    var hasLostMajority = false
    var hasRunOldRelease = false
    /// The last time at which the files of some archive exceeded `Options.archiveBytes`.
    var archiveFullAt: UInt64?
    /// The datagrams that the attacker has recorded.
    var recorded: [(from: Int, to: Int, bytes: [UInt8])] = []
    /// Hashes of the datagrams that each machine has accepted.
    var readDatagrams: [Set<UInt64>] = []
    var images: [DiskImage] = []
    /// The time at which the oldest image was taken from which a node has started without being told so.
    var oldestStartedImageAt: UInt64?
    /// Whether a node has reported a log as lost while a machine of which it could not know had that log.
    var hadUnknownHolder = false
    /// The commits that must be synced before an event may be visible, by place.
    var dues: [Int: [Due]] = [:]
    private var spare = Effects()
    private var queries: UInt64 = 1 << 40
    private var queryResponse: (status: UInt16, body: [UInt8])?
    private var ticksNow = (time: UInt64(0), count: 0)
    /// The first 1,000 warnings and errors that nodes have logged.
    private(set) var warnings: [String] = []
    var running: [Node] { nodes.filter(\.isRunning) }

    init(seed: UInt64, options: Options, detail: Trace.Detail = .none) {
        func rng(_ stream: UInt64) -> SeededRandom { SeededRandom(seed: (seed, 0x68_7970_6861, stream, 0)) }
        self.seed = seed
        self.options = options
        var clocks = rng(1)
        nodes = (0..<options.size).map { index in
            func spread(_ limit: UInt64) -> Int64 { Int64(clocks.below(2 * limit + 1)) - Int64(limit) }
            let wrongMs = index == options.size - 1 ? options.brokenClockMs : 0
            return Node(
                index: index, skewMs: spread(options.skewMs) + wrongMs, driftPpm: spread(options.driftPpm),
                clockBase: 1_000_000 + clocks.below(1 << 40))
        }
        startMs = 1_767_225_600_000 + clocks.below(600_000)
        network = Network(options, rng: rng(2))
        clientPool = ClientPool(options, rng: rng(3))
        collaboration = Collaboration(rng: rng(7), market: rng(17))
        workerPool = WorkerPool(rng: rng(8))
        operatorState = OperatorState(clusterSize: options.statesSize ? options.size : 1)
        blobs = BlobRecords(rng: rng(18))
        faults = rng(4)
        starts = rng(5)
        var disks = rng(6)
        for node in nodes where options.hasDisk(node.index) { node.disk = Disk(rng: SeededRandom(seed: disks.next())) }
        trace.detail = detail
    }

    /// The true time, in milliseconds since the Unix epoch.
    var wallMs: UInt64 { startMs + jumped.ms + now / 1_000 }

    // MARK: Time

    /// Advances time by this duration. Throws at the first violation.
    func run(milliseconds: UInt64) throws(Violation) { try run(until: now + milliseconds * 1_000) }

    /// Advances time to `end`. Throws at the first violation.
    func run(until end: UInt64) throws(Violation) {
        while violation == nil, let next = eventQueue.nextTime, next <= end {
            sample(before: next)
            let (time, event) = eventQueue.removeFirst()
            now = time
            happen(event)
        }
        if let violation { throw violation }
        sample(before: end + 1)
        now = max(now, end)
    }

    /// Takes the recorder's samples that are due before `moment`. The state does not change between two events.
    private func sample(before moment: UInt64) {
        guard recorder != nil else { return }
        while let due = recorder?.nextSample, due < moment { recorder?.sample(self, at: due) }
    }

    private func happen(_ event: SimulationEvent) {
        switch event {
        case .wake(let node, let life): wake(nodes[node], life)
        case .unpause(let node, let life): unpause(nodes[node], life)
        case .boot(let node, let life): boot(nodes[node], life)
        case .safeModeEnds(let node): setSafeMode(false, at: nodes[node])
        case .operatorVisit: operatorVisits()
        case .mountDisk(let node): mountDisk(of: nodes[node])
        case .turnEnds(let node, let life): turnEnds(nodes[node], life)
        case .diskIsDone(let node, let life, let turn): diskIsDone(nodes[node], life, turn)
        case .archiveIsDone(let node, let life): archiveIsDone(nodes[node], life)
        case .blobJobIsDue(let node, let life, let job): blobJobIsDue(job, nodes[node], life)
        case .blobResult(let node, let life, let result):
            if nodes[node].life == life { feed(nodes[node], .blob(result)) }
        case .spaceFreed(let node, let filling): if filling == nodes[node].fillings { freeSpace(nodes[node]) }
        case .setBack(let node, let image, let downMs, let isReported):
            setBack(nodes[node], to: image, downMs: downMs, isReported: isReported)
        case .burstEnds(let burst): if burst == network.bursts { network.burst = nil }
        case .restoreSpeed(let a, let b): network.restoreSpeed(a, b)
        case .datagram(let from, let to, let bytes):
            if options.isSealed {
                readOnce(nodes[to], from: nodes[from].address, bytes)
            } else {
                feed(nodes[to], .datagram(from: nodes[from].address), bytes)
            }
        case .connectionAttempt(let from, let life, let to, let began):
            connectionAttempt(from: from, life: life, to: to, began: began)
        case .opened(let wire, let side): opened(wire, side)
        case .refused(let node, let life, let address):
            guard nodes[node].life == life else { return }
            statistics.add(.dialsFailed)
            feed(nodes[node], .dialFailed(address))
        case .arrival(let wire, let side): arrival(wire, side)
        case .drained(let wire, let side): drained(wire, side)
        case .retransmit(let wire, let side): retransmit(wire, side)
        case .timeoutLimit(let wire, let side, let token): giveUp(wire, side, token)
        case .reset(let wire, let side, let tries): reset(wire, side, tries)
        case .agent(let agent): step(agent: agent)
        case .call(let call): arrive(call: call)
        case .response(let call, let response): answered(call: call, response)
        case .broken(let call): retry(call: call)
        case .requestTimeout(let call): retry(call: call)
        case .emptied(let id): emptied(id)
        case .roamer(let roamer): roam(roamer)
        case .client(let client): hop(client)
        case .connect(let client): connect(client)
        case .clientReads(let client, let connection): reads(client, connection: connection)
        case .social(let operation): performAction(operation)
        case .worker(let worker): step(worker: worker)
        case .workerConnects(let worker): connect(worker: worker)
        case .job: postJob()
        case .workloads: stepWorkloads()
        case .gateway(let node, let life, let attempt, let frames): gatewaySends(frames, attempt, to: node, life: life)
        case .worked(let worker, let connection, let place, let nacks):
            finish(worker: worker, connection: connection, place, nacks: nacks)
        case .closed(let id): closed(id)
        case .overran(let id): overran(id)
        }
    }

    private func wake(_ node: Node, _ life: Int) {
        guard node.life == life, node.scheduledAt == now else { return }
        node.scheduledAt = nil
        guard let wakeAt = node.wakeAt else { return }
        guard wakeAt <= now else { return schedule(node) }
        node.wakeAt = nil
        if ticksNow.time == now / 1_000 { ticksNow.count += 1 } else { ticksNow = (now / 1_000, 0) }
        if ticksNow.count > 2_000 {
            fail("a node sleeps between ticks", "node \(node.index) was woken \(ticksNow.count) times in 1 ms")
        }
        feed(node, .tick)
    }

    func schedule(_ node: Node) {
        guard let wakeAt = node.wakeAt, wakeAt < node.scheduledAt ?? .max else { return }
        node.scheduledAt = wakeAt
        eventQueue.add(.wake(node: node.index, life: node.life), at: wakeAt)
    }

    // MARK: Inputs and effects

    /// Gives a node an input and carries out the resulting effects. Inputs for a paused node are queued.
    ///
    /// A client's request or message joins a batch, as in the server. With `isFollowed`, the caller must end that.
    func feed(_ node: Node, _ input: NodeCore.Input, _ bytes: [UInt8] = [], isFollowed: Bool = false) {
        if !input.joinsBatch { endBatch(node) }
        pass(input, bytes, to: node)
        if !isFollowed { endBatch(node) }
    }

    func endBatch(_ node: Node) {
        if !node.isPaused, node.core?.hasOpenBatch == true { pass(.backgroundWork, [], to: node) }
    }

    private func pass(_ input: NodeCore.Input, _ bytes: [UInt8], to node: Node) {
        guard node.isRunning, violation == nil else { return }
        if node.isPaused {
            if node.isAsleep, case .request = input { return }
            if case .datagram = input, node.backlog.count > 512 { return statistics.add(.datagramsLost) }
            return node.backlog.append((input, bytes))
        }
        trace.fold(now << 8 ^ UInt64(node.index) << 4 ^ input.code)
        trace.fold(bytes.span.bytes)
        trace.line(at: now, "n\(node.index) <- \(input.summary) \(bytes.count) B")
        if case .request(let id, _, _, _, _) = input, id.rawValue < 1 << 42 { received(Int(id.rawValue) - 1, node) }
        var effects = Effects()
        swap(&effects, &spare)
        let work = node.core!.engine.kernel.meter.total
        let wasVoter = node.core!.engine.kernel.admission == .voter
        if input.joinsBatch {
            if node.core?.hasOpenBatch == true { statistics.add(.batchedInputs) }
            var input = input
            if case .sessionText(let id, nil) = input {
                input = .sessionText(id, Router.standard.command(for: bytes.span.bytes))
            }
            node.core!.add(input, bytes.span.bytes, now: node.clock(at: now), into: &effects)
        } else {
            node.core!.handle(input, bytes.span.bytes, now: node.clock(at: now), into: &effects)
            node.core!.checkInvariants()
        }
        let steps = node.core!.engine.kernel.meter.total - work
        if steps > Meter.stepsPerInput {
            fail("no input exceeds the work limit", "n\(node.index): \(input.summary) took \(steps) steps")
        }
        let replica = node.core!.engine.kernel.replica
        noticeLog(node)
        noticeSnapshots(node)
        for effect in effects.list { carryOut(effect, effects.bytes, node) }
        effects.removeAll()
        swap(&effects, &spare)
        guard node.core != nil else { return }
        if replica != node.replica { rename(node, as: replica) }
        // A voter that takes a new id or joins another cluster may need the operator, who has left since its start.
        if wasVoter, node.core?.engine.kernel.admission != .voter { summonOperator() }
        if !node.isMember { checkJoining(node) }
        node.noteID()
        if node.disk != nil, node.isMember, node.core?.engine.kernel.isSynced == true {
            node.syncedContacts = node.contacts
        }
        if node.disk != nil, node.core?.hasOpenBatch == false { inputTaken(input, node) }
        if replica == node.replica { reconnectSubscribers(at: node) }
    }

    /// Makes a node's services discard their derived state and rebuild it from the log.
    func rebuild(_ node: Node) {
        var effects = Effects()
        node.core!.rebuild(now: node.clock(at: now), into: &effects)
        for effect in effects.list { carryOut(effect, effects.bytes, node) }
        feed(node, .tick)
    }

    private func carryOut(_ effect: Effect, _ bytes: [UInt8], _ node: Node) {
        trace.fold(effect.code)
        if let range = effect.range { trace.fold(bytes.span.bytes.extracting(range)) }
        if trace.isWritten, !effect.isWake {
            let text = trace.detail == .everything ? effect.text(in: bytes) : ""
            trace.line(at: now, "n\(node.index) -> \(effect.summary)\(text)")
        }
        if node.disk != nil, let broken = unsyncedEffectViolation(effect, node) {
            return fail(broken.invariant, broken.detail)
        }
        if upgrade != nil { checkVersions(in: effect, bytes, of: node) }
        if carryOutForGateway(effect, node) { return }
        switch effect {
        case .relay: break
        case .reply(let id, let reply, let body):
            if !reply.tokens.lost.isEmpty { checkLostClock(reply, bytes, at: node) }
            if id.rawValue == 1 << 42 || respondToWorkload(id, reply, bytes[body]) { return }
            if id.rawValue == queries {
                queryResponse = (reply.status, Array(bytes[body]))
            } else if id.rawValue > Session.streams {
                refusedStream(id, reply.status)
            } else {
                if case .event(let place, _) = clientPool.calls[Int(id.rawValue) - 1].purpose {
                    took(place, reply.status, bytes, body, clientPool.calls[Int(id.rawValue) - 1], node)
                }
                replied(to: Int(id.rawValue) - 1, AgentResponse(reply, bytes, body), reply.stamp, node)
            }
        case .send(let id, let range):
            guard let session = session(id, at: node) else { return }
            if let worker = session.worker { return given(Array(bytes[range]), to: worker, by: node) }
            show(bytes, range, mark: nil, to: [session], of: node)
        case .message(let id, _, _): fail("only NATS clients receive NATS messages", "session \(id.rawValue)")
        case .close(let id, let code, let reason):
            guard let session = session(id, at: node) else { return }
            // A node may close a session when it changes its id (1012), leaves (1001) or has a slow reader (1013).
            let isSlow = code == 1_013 && session.client?.hasOverrun == true
            // A node may also drop the stream of a Soorma client to make it reconnect.
            let isAgain = code == 1_006 && session.worker?.kind == .soorma
            if code != 1_012, code != 1_001 || node.state != .leaving, !isSlow, !isAgain {
                fail("a valid subscriber is not disconnected", "node \(node.index) closed \(id.rawValue): \(reason)")
            }
            // See `reconnectSubscribers`.
            if session === node.observer, reason.contains("snapshot") { return session.channel = nil }
            session.isOpen = false
            if let client = session.client { closedByNode(client) }
            if let worker = session.worker {
                hangUp(session)
                lostNode(worker)
            }
        case .setChannel(let id, let channel):
            guard let session = session(id, at: node) else { return }
            if let client = session.client, session.channel != channel { tuned(client) }
            session.setChannel(channel, after: session === node.observer ? 0 : node.observer.shown.count)
        case .broadcast(let channel, let range, let mark):
            let listeners = node.sessions.filter { $0.isOpen && $0.hasChannel && $0.channel == channel }
            show(bytes, range, mark: mark, to: listeners, of: node)
            for session in node.sessions where session.isOpen && session.channel == channel {
                if let worker = session.worker, worker.readsBroadcasts {
                    given(Array(bytes[range]), to: worker, by: node)
                }
            }
        case .notify(let id):
            guard let session = session(id, at: node) else { return }
            if let client = session.client { return notify(client, id) }
            // All other subscribers read their messages immediately.
            eventQueue.add(.emptied(id), at: now + 1_000)
        case .stream(let id):
            if id.rawValue <= Session.streams {
                fail("a stream opens only for a stream request", "request \(id.rawValue)")
            }
        case .closeChannel(let channel):
            if node.sessions.contains(where: { $0.isOpen && $0.channel == channel }) {
                fail("a channel with listeners stays open", "node \(node.index) closed channel \(channel.rawValue)")
            }
        case .datagram(let to, let range): sendDatagram(from: node, to: to, Array(bytes[range]))
        case .dial(let address): dial(from: node, to: address)
        case .write(let link, let range): write(link, node, Array(bytes[range]))
        case .hangUp(let link, let flush): hangUp(link, node, flush: flush)
        case .wake(let instant):
            node.wakeAt = max(now + 1, node.world(at: instant))
            schedule(node)
        case .requireVersion(let version): node.disk?.requiredVersion = version
        case .keys(let secrets): use(secrets, node)
        case .log(let level, let text):
            if level >= .warning, warnings.count < 1_000 { warnings.append("n\(node.index): \(text)") }
        // A job that follows `Effect.left` must not block the queue of the next process.
        case .disk(let job): if node.isRunning { takeJob(job, node) }
        case .archive(let job): if node.isRunning { takeArchiveJob(job, node) }
        case .blob(let job): if node.isRunning { takeBlobJob(job, node) }
        // Simulated seeds are addresses, so there are no host names to resolve.
        case .leaving, .resolveSeeds: break
        // Tenants are not simulated. Each would be a separate cluster like this one.
        case .tenants, .removed, .spans: break
        case .left:
            // A leaving node waits only a limited time for unreachable peers, so its last entries may be lost if a
            // partition or a pause is active.
            if !network.cuts.isEmpty || nodes.contains(where: { $0.isRunning && $0.isPaused }) {
                hasLeftWhileCutOff = true
            }
            recorder?.note(.left(node.index), at: now)
            end(node, as: .left)
        }
    }

    /// Records a violation, unless there already is one. The run stops at the current event.
    func fail(_ invariant: String, _ detail: String) {
        guard violation == nil else { return }
        violation = Violation(invariant, detail)
        recorder?.note(.broken(invariant), at: now)
        trace.line(at: now, "violated: \(invariant): \(detail)")
    }

    /// Sends a checker's request directly to a node, bypassing the network. The response is normally immediate. If it
    /// has to wait for a disk, a blob, a clock, a coordinator or its next slice, this advances time by up to about two seconds.
    func ask(
        _ node: Node, _ request: Request, by caller: Credential = .local, after clock: CompactVector? = nil,
        _ body: [UInt8] = []
    ) throws(Violation) -> (status: UInt16, body: [UInt8]) {
        queries += 1
        queryResponse = nil
        feed(node, .request(RequestID(queries), request, by: caller, after: clock), body)
        if let violation { throw violation }
        // The reservation of an id begins again if the members change during its second of patience.
        let timeoutLimit = now + (request.mayAwaitCoordinator ? 2_200_000 : 2_000_000)
        let mayWait =
            node.disk != nil || clock != nil || request.mayAwaitCoordinator || node.core?.postponesClients == true
            || node.blobRunner.pendingCount > 0 || request.traits.isList
        while queryResponse == nil, node.isRunning, mayWait, now < timeoutLimit {
            try run(until: now + 500)
        }
        guard let queryResponse else {
            throw Violation(
                "a checker's request gets a prompt response",
                "\(request.endpoint?.operation.path ?? "") at node \(node.index)")
        }
        return queryResponse
    }

    // MARK: Network faults

    /// Replaces the current set of network cuts.
    func cut(_ cuts: [Cut]) {
        network.cuts = cuts
        noteSources()
        recorder?.note(.cut(cuts), at: now)
        trace.line(at: now, cuts.isEmpty ? "the network heals" : "the network is cut: \(cuts)")
        retransmitAll()
    }

    func heal() { cut([]) }

    /// Ends all packet loss, duplication, reordering, slow links and disk faults.
    func calm() {
        network.burst = nil
        network.restoreAllSpeeds()
        network.lossRate = 0
        network.duplicateRate = 0
        network.reorderRate = 0
        isCalm = true
        for node in nodes where node.disk != nil { calm(node) }
    }
}
