import CRDT
import Gossip

/// A lightweight deterministic simulation of the gossip layer alone, fast enough for days of simulated time.
///
/// It models a LAN with latency, packet loss, partitions and machines that fail silently. It checks no invariants and
/// only counts. `Cluster` is the thorough counterpart, which runs up to 64 complete nodes.
final class CostWorld {
    struct Network: Sendable {
        /// The minimum one-way latency. A random value of up to `jitterUs` is added.
        var latencyUs: UInt64 = 300
        var jitterUs: UInt64 = 100
        /// The fraction of lost packets. A lost TCP segment is retransmitted after a delay.
        var lossRate = 0.0
        /// The bandwidth that all links of a machine share. 125,000 bytes per millisecond are 1 Gbit/s.
        var bytesPerMs: UInt64 = 125_000
    }

    let settings = CostPeer.Settings()
    var network: Network {
        didSet { lossLimit = UInt64(network.lossRate * 0x1p53) }
    }
    /// Microseconds since the start of the run.
    private(set) var now: UInt64 = 0
    let peers: [CostPeer]
    var meter = CostMeter()
    /// A hash of the time, receiver and size of every input, for tests of determinism.
    private(set) var hash: UInt64 = 0
    /// The partition side of each peer. Peers on different sides cannot communicate.
    private(set) var side: [UInt8]

    var eventQueue = CostEventQueue()
    var pool = BytePool()
    var ends: ContiguousArray<CostLinkEnd> = []
    /// For each machine: the time at which its network card has sent all queued bytes.
    var cardFreeAt: [UInt64]
    private var rng: SeededRandom
    private var lossLimit: UInt64
    private var starts: SeededRandom
    private let startMs: UInt64
    private var indices: [ReplicaID: Int] = [:]
    /// A matrix of member states. Row i is the view of peer i of each machine's latest process; 255 means unknown.
    private var observedStates: [UInt8]
    private var effects: [Gossip.Cluster.Effect] = []
    private var out: [UInt8] = []

    /// Whether the current input may have changed the peer's membership view.
    private var viewMayHaveChanged = false

    private static let unknown: UInt8 = 255

    init(size: Int, seed: UInt64, network: Network = .init()) {
        self.network = network
        lossLimit = UInt64(network.lossRate * 0x1p53)
        peers = (0..<size).map { CostPeer(index: $0) }
        side = [UInt8](repeating: 0, count: size)
        cardFreeAt = [UInt64](repeating: 0, count: size)
        observedStates = [UInt8](repeating: Self.unknown, count: size * size)
        rng = SeededRandom(seed: (seed, 0x636f_7374, 1, 0))
        starts = SeededRandom(seed: (seed, 0x636f_7374, 2, 0))
        startMs = 1_767_225_600_000 + starts.below(600_000)
    }

    // MARK: Time

    /// Advances time by this duration.
    func run(milliseconds: UInt64) { run(until: now + milliseconds * 1_000) }

    private func run(until end: UInt64) {
        while let next = eventQueue.nextTime, next <= end {
            let (time, due) = eventQueue.removeFirst()
            now = time
            happen(due)
        }
        now = end
    }

    /// Advances time in steps of `stepMs` until `condition` holds. Returns false if it does not within `limitMs`.
    func run(limitMs: UInt64, stepMs: UInt64 = 100, until condition: (CostWorld) -> Bool) -> Bool {
        let end = now + limitMs * 1_000
        while !condition(self) {
            guard now < end else { return false }
            run(milliseconds: stepMs)
        }
        return true
    }

    private func happen(_ due: CostEvent) {
        switch due {
        case .wake(let index, let life): wake(peers[Int(index)], life)
        case .datagram(let from, let to, let place):
            let bytes = pool.take(place)
            feed(peers[Int(to)], .datagram(from: peers[Int(from)].address), bytes)
            pool.release(place, bytes)
        case .connectionAttempt(let end): connectionAttempt(end)
        case .opened(let end): opened(end)
        case .refused(let end): refused(end)
        case .arrival(let end, let place): arrival(end, place)
        case .drained(let end): drained(end)
        case .timeoutLimit(let end, let token): giveUp(end, token)
        case .retransmit(let end): retransmit(end)
        case .closed(let end): closed(end)
        case .buried(let end): buried(end)
        }
    }

    private func wake(_ peer: CostPeer, _ life: Int32) {
        guard peer.life == life, peer.scheduledAt == now else { return }
        peer.scheduledAt = nil
        guard let wakeAt = peer.wakeAt else { return }
        guard wakeAt <= now else { return schedule(peer) }
        peer.wakeAt = nil
        feed(peer, .tick, [])
    }

    private func schedule(_ peer: CostPeer) {
        guard let wakeAt = peer.wakeAt, wakeAt < peer.scheduledAt ?? .max else { return }
        peer.scheduledAt = wakeAt
        eventQueue.add(.wake(peer: Int32(peer.index), life: peer.life), at: wakeAt)
    }

    // MARK: Inputs and effects

    /// Gives a running peer an input and carries out the resulting effects.
    func feed(_ peer: CostPeer, _ input: Gossip.Cluster.Input, _ bytes: [UInt8]) {
        guard peer.isRunning else { return }
        meter.inputs += 1
        hash = XXH64.avalanche((hash << 7 | hash >> 57) ^ now << 20 ^ UInt64(peer.index) << 48 ^ UInt64(bytes.count))
        perform(peer) { effects, out in peer.handle(input, bytes, now: now, into: &effects, &out) }
    }

    /// Lets a peer write an entry with this body.
    func write(at index: Int, _ body: [UInt8]) {
        let peer = peers[index]
        perform(peer) { effects, out in peer.write(body, now: now, into: &effects, &out) }
    }

    private func perform(_ peer: CostPeer, _ act: (inout [Gossip.Cluster.Effect], inout [UInt8]) -> Void) {
        // Swap the buffers out and back, which reuses their memory without overlapping accesses.
        var (list, bytes): ([Gossip.Cluster.Effect], [UInt8]) = ([], [])
        swap(&list, &effects)
        swap(&bytes, &out)
        act(&list, &bytes)
        viewMayHaveChanged = false
        for effect in list { carryOut(effect, bytes, peer) }
        if viewMayHaveChanged { for member in peer.members { believe(peer, member) } }
        list.removeAll(keepingCapacity: true)
        bytes.removeAll(keepingCapacity: true)
        swap(&list, &effects)
        swap(&bytes, &out)
    }

    private func carryOut(_ effect: Gossip.Cluster.Effect, _ bytes: borrowing [UInt8], _ peer: CostPeer) {
        switch effect {
        case .datagram(let to, let range): send(bytes, range, from: peer, to: to)
        case .write(let link, let range): write(Int(link.rawValue), bytes, range)
        case .dial(let address): dial(from: peer, to: address)
        case .hangUp(let link, let flush): hangUp(Int(link.rawValue), flush: flush)
        case .wake(let instant):
            peer.wakeAt = max(now + 1, CostPeer.world(instant))
            schedule(peer)
        // No effect reports membership changes, but each one is logged. So a log line triggers a rescan.
        case .log: viewMayHaveChanged = true
        case .forked, .cloned, .replaced:
            preconditionFailure("peer \(peer.index) reports a clone, which the cost simulation never creates")
        case .clusterFound: preconditionFailure("peer \(peer.index) meets another cluster, which the run does not have")
        // Documents and snapshots belong to the node core, which does not run here.
        case .snapshotBegins, .chunkDue, .snapshotEnded, .state, .snapshotArrived, .gaveUp, .linkLost, .compare,
            .resumed, .clockCorrected,
            .linked, .unlinked, .frame, .keys, .version, .resolveSeeds, .left:
            break
        }
    }

    // MARK: Datagrams

    private func send(_ bytes: borrowing [UInt8], _ range: Range<Int>, from peer: CostPeer, to address: Address) {
        meter.datagrams += 1
        meter.datagramBytes += range.count
        let to = CostPeer.index(of: address)
        guard peers.indices.contains(to), side[to] == side[peer.index], !isLost() else { return meter.lost += 1 }
        let place = pool.put(bytes, range)
        eventQueue.add(.datagram(from: Int32(peer.index), to: Int32(to), bytes: place), at: now + delay())
    }

    /// A random one-way latency, in microseconds.
    func delay() -> UInt64 { network.latencyUs + rng.below(network.jitterUs + 1) }

    /// Decides at random whether a packet is lost.
    func isLost() -> Bool { lossLimit > 0 && rng.next() >> 11 < lossLimit }

    func roll(below bound: UInt64) -> UInt64 { rng.below(bound) }

    // MARK: Machines

    /// Starts a stopped peer with a new id and no state.
    func start(_ index: Int) {
        let peer = peers[index]
        precondition(!peer.isRunning, "peer \(index) runs already")
        peer.start(settings, wallMs: startMs + now / 1_000, now: now, rng: &starts)
        indices[peer.replica] = index
        for believer in peers.indices { observedStates[believer * peers.count + index] = Self.unknown }
        for subject in peers.indices { observedStates[index * peers.count + subject] = Self.unknown }
        observedStates[index * peers.count + index] = MemberState.alive.rawValue
        feed(peer, .tick, [])
    }

    /// Stops a machine silently, without resetting its connections.
    func kill(_ index: Int) {
        guard peers[index].isRunning else { return }
        peers[index].kill()
    }

    /// Partitions these peers from all others.
    func cut(off others: some Sequence<Int>) {
        for index in side.indices { side[index] = 0 }
        for index in others { side[index] = 1 }
        retransmitAll()
    }

    func heal() { cut(off: []) }

    // MARK: Beliefs

    private func believe(_ peer: CostPeer, _ member: Member) {
        guard let subject = indices[member.replica] else { return }
        let incarnation = CostMeter.MemberIncarnation(
            replica: member.replica.rawValue, counter: member.incarnation.counter)
        let isCurrent = peers[subject].replica == member.replica
        let lives = isCurrent && peers[subject].isRunning
        if subject == peer.index {
            if isCurrent, member.incarnation.counter > 0 { meter.refutations.insert(incarnation) }
            return
        }
        let place = peer.index * peers.count + subject
        guard !isCurrent || observedStates[place] != member.state.rawValue else { return }
        if member.state == .suspect {
            meter.suspicions.insert(incarnation)
            if lives { meter.falseSuspicions.insert(incarnation) }
        }
        guard isCurrent else { return }
        observedStates[place] = member.state.rawValue
        if lives, member.state == .dead {
            meter.falseBeliefs += 1
            meter.falseDeaths.insert(incarnation)
        }
    }

    /// The state of machine `subject` in the view of peer `believer`; nil if its latest process is unknown there.
    func observedState(of believer: Int, about subject: Int) -> MemberState? {
        MemberState(rawValue: observedStates[believer * peers.count + subject])
    }

    /// Whether all running peers see each other as alive.
    var isUnanimous: Bool {
        peers.allSatisfy { believer in
            !believer.isRunning
                || peers.allSatisfy { subject in
                    !subject.isRunning
                        || observedStates[believer.index * peers.count + subject.index] == MemberState.alive.rawValue
                }
        }
    }

    /// Whether every running peer has declared machine `subject` dead or does not know it.
    func isKnownDead(_ subject: Int) -> Bool {
        peers.allSatisfy { believer in
            let observedState = observedStates[believer.index * peers.count + subject]
            return !believer.isRunning || observedState == MemberState.dead.rawValue || observedState == Self.unknown
        }
    }

    /// Whether some running peer has declared machine `subject` dead.
    func isBelievedDead(_ subject: Int) -> Bool {
        peers.contains { $0.isRunning && observedState(of: $0.index, about: subject) == .dead }
    }

    /// Whether all running peers have applied the same log entries.
    var isConverged: Bool {
        var digest: UInt64?
        for peer in peers where peer.isRunning {
            if let digest, peer.digest != digest { return false }
            digest = peer.digest
        }
        return true
    }

    /// Whether every running peer has a link to all others.
    var isMeshed: Bool {
        let running = peers.filter(\.isRunning)
        return running.allSatisfy { $0.links == running.count - 1 }
    }
}
