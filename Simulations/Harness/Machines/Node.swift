import CRDT
import Engine
import Gossip
import NodeCore

/// A simulated machine with its clocks, its optional disk, and the node process while one is running.
///
/// Two counters describe its past. `life` counts process starts, and invalidates the scheduled events of earlier
/// processes. `history` counts losses of state, and tells the checkers whether an earlier acknowledgement still binds
/// this machine.
final class Node {
    enum State {
        case down
        case up
        /// The node is shutting down gracefully.
        case leaving
        /// The node has completed a graceful shutdown.
        case left
    }

    /// Whether a machine has the cluster's state, according to the faults and to the reads that it has served.
    enum Standing {
        /// The machine is new, wiped or restored, or its node without a disk has stopped.
        case newcomer(Newcomer)
        /// The disk is damaged or outdated, or the node has stopped just after it joined.
        case unknown
        case member
    }

    /// The addresses in `--join`.
    enum Seeding: Equatable {
        /// As `Options.knowsAll` says.
        case usual
        /// All other machines.
        case all
        /// One machine, which has no seed itself.
        case only(Int)
        /// None, until the next process ends.
        case none
    }

    let index: Int
    /// The number of times that the machine was replaced under a new name and address, and the time of the last one.
    private(set) var moves = 0
    private(set) var movedAt: UInt64?
    var name: String { "n\(index)" + (moves == 0 ? "" : "-\(moves)") }
    var address: Address { address(afterMoves: moves) }
    var seeding = Seeding.usual
    /// The cluster versions that the installed release supports.
    var versions = Frame.protocols
    /// Whether the machine is gone for good.
    var isRetired = false
    var standing = Standing.newcomer(Newcomer())
    var isMember: Bool { if case .member = standing { true } else { false } }
    var newcomer: Newcomer? { if case .newcomer(let newcomer) = standing { newcomer } else { nil } }
    /// Whether the machine was a member at any time in the run.
    var hasEverJoined = false
    /// The last time at which the machine became a member, in microseconds.
    var joinedAt: UInt64 = 0
    /// The last time at which the machine became a member with the data of a removed one, in microseconds.
    var readmittedAt: UInt64?
    /// The value of `commitsRequested` when the current process joined; nil if it has not.
    var commitsAtJoin: Int?
    /// The cluster to which the machine's data belong.
    var clusterID: ClusterID?
    /// The index in `Cluster.losses` that this node is repairing, and the number of faults when it began.
    var repair: (loss: Int, faults: Int)?
    var state = State.down
    /// The production node; nil while no process is running.
    var core: NodeCore?
    /// The number of process starts on this machine.
    var life = 0
    /// The simulated time of the last start.
    var startedAt: UInt64 = 0
    /// The node's member id.
    var replica = ReplicaID(0)
    /// The id under which the machine was last a member, followed by those of its later nodes that have not joined.
    private(set) var idsSinceMembership: [ReplicaID] = []
    /// The addresses from which the machine has received frames, since it last started as a newcomer. A disk image
    /// replaces them with its own.
    var contacts: Set<Address> = []
    /// The contacts at the last moment when the node was a member and had synced all its records. A copy of the disk
    /// may lack later ones.
    var syncedContacts: Set<Address> = []
    /// The logs that the current process has written, with the current log last.
    var logs: [UInt64] = []
    /// The number of snapshots that the current process has merged.
    var snapshots = 0
    /// The error of the wall clock, in milliseconds, and the drift of the monotonic clock.
    var skewMs: Int64
    private(set) var driftPpm: Int64
    /// The error of the wall clock when the last process read it.
    var skewAtStartMs: Int64 = 0
    /// The reading of the monotonic clock at the start of the run. `anchor` is its reading at the last change of rate.
    private let clockBase: UInt64
    private var anchor: (world: UInt64, clock: UInt64)

    /// The wake-up time that the node has requested, and the time of the wake-up that is in the event queue.
    var wakeAt: UInt64?
    var scheduledAt: UInt64?
    /// Whether the machine starts its node with `--safe-mode`.
    var isInSafeMode = false
    /// Whether the process is paused. Its inputs then accumulate in `backlog`.
    var isPaused = false
    /// Whether the whole machine is suspended, so that client requests are lost.
    var isAsleep = false
    var backlog: [(NodeCore.Input, [UInt8])] = []
    /// The sessions of the current process. The first one is the `observer`.
    var sessions: [Session] = []
    /// The requests whose response has not reached the agent yet.
    var openCalls: [Int] = []
    /// The graph writes that the current process has received and not yet answered.
    var openWrites: Set<Int> = []

    /// The node's cluster keys. They survive a restart if the machine has a disk.
    var secrets: Gossip.Cluster.Secrets?
    /// The keys that the running process has written to the file `keys`. They may be newer than `secrets`.
    var savedSecrets: Gossip.Cluster.Secrets?
    /// Nil for a machine whose nodes run in memory.
    var disk: Disk?
    /// The machine's disk while its node runs without it.
    var unmounted: UnmountedDisk?
    /// The copy of the disk from which the machine's successor is restored.
    var backup: DiskImage?
    var archiveRunner = ArchiveRunner()
    var blobRunner = BlobRunner()
    /// The number of entries that this node keeps, if it differs from `Options.keptEntries`.
    var keptEntries: Int?
    /// The number of evicted entries whose ids this node remembers, if it differs from the default.
    var rememberedEntries: Int?
    /// Whether this node runs with `--history-bytes 0`, whatever `Options.archiveBytes` is.
    var isArchiveDisabled = false
    /// Increases whenever the machine loses state: at each start of an in-memory node, and when a disk is damaged.
    var history = 0
    /// The version vector of the entries that the last process left on the disk.
    var readAtEnd = VersionVector()
    /// The version vector of the entries that this machine has applied, whether or not its node is running.
    var read: VersionVector { core?.engine.kernel.cluster.log.everKnown ?? readAtEnd }
    /// Whether the node may hold events that `observer`, its session for all events, has not received.
    var missesHistory = false
    /// The damage to the disk since a node last recovered from it.
    var diskDamage = DiskDamage()
    /// The numbers of commits and segments that the current process has issued, and that the disk has synced.
    var commitsRequested = 0
    var commitsSynced = 0
    /// The number of the last commit that a clone of this disk may contain. A copy can include the commit that was
    /// being written when it was taken.
    var commitsCloned = 0
    /// When another machine was started from an image of its disk, under the same id.
    var clonedAt: UInt64?
    /// The previous process's session for all events. A restarted durable node must still have every event that this
    /// session received.
    var lastObserver: Session?
    /// Whether the current process may have started with earlier state.
    var hasRecovered = false
    /// Whether the node accepts new clients.
    var takesClients: Bool { isRunning && state == .up && !isPaused && core?.engine.kernel.replica == replica }
    /// Whether the end of the loop iteration is scheduled.
    var turnEndIsScheduled = false
    /// Whether a disk job completed while the process was paused.
    var hasPendingDiskResult = false
    /// The last time at which the disk recovered or the process resumed.
    var calmSince: UInt64 = 0
    /// The number of times that the disk was filled.
    var fillings = 0
    /// The downtime after a failed sync.
    var failureDownMs: UInt64 = 0

    /// Changes to a disk that its node did not make.
    struct DiskDamage {
        /// Whether data was lost or corrupted.
        var isDamaged = false
        /// Whether the disk is a backup, and the node is started as a restore.
        var source = DataOpening.Source.own
        /// If the disk is a copy: the version vector of the entries on the original.
        var copied = VersionVector()
        var isAccepted = false
        /// Whether the disk was damaged at any time in the run.
        var wasEverDamaged = false
    }

    init(index: Int, skewMs: Int64, driftPpm: Int64, clockBase: UInt64) {
        self.index = index
        self.skewMs = skewMs
        self.driftPpm = driftPpm
        self.clockBase = clockBase
        anchor = (0, clockBase)
    }

    /// Machine 0 is 10.0.0.1 at first, and 10.0.1.1 after one move.
    func address(afterMoves moves: Int) -> Address {
        Address(ipv4: 0x0a00_0001 + UInt32(moves << 8 + index), port: 7946)
    }

    /// Gives the machine a new name and address. No peer knows them, so it needs all peers as seeds.
    func move(at now: UInt64) { (moves, movedAt, seeding) = (moves + 1, now, .all) }

    /// Updates `idsSinceMembership`. Call it after each input.
    func noteID() {
        if idsSinceMembership.last != replica { idsSinceMembership.append(replica) }
        if isMember, idsSinceMembership.count > 1 { idsSinceMembership = [replica] }
    }

    var isRunning: Bool { core != nil }
    /// The log in which this node has accepted an event: the event's log if the current process wrote it, or otherwise
    /// the current log.
    func log(of observed: ObservedEvent) -> UInt64 {
        logs.contains(observed.replica) ? observed.replica : logs.last ?? 0
    }
    /// A session that subscribes to all events. The checkers take its history as the node's delivery order.
    var observer: Session { sessions[0] }

    /// The reading of this machine's monotonic clock at the simulated time `world`.
    func clock(at world: UInt64) -> Instant {
        let elapsed = Int64(world - anchor.world)
        let drift = elapsed / 1_000 * driftPpm / 1_000
        return Instant(microseconds: anchor.clock &+ UInt64(elapsed + drift))
    }

    /// The time since the start of the run according to this machine's monotonic clock.
    func elapsedMs(at world: UInt64) -> Int64 {
        Int64(clock(at: world).microseconds / 1_000) - Int64(clockBase / 1_000)
    }

    /// Advances the monotonic clock instantly.
    func jump(milliseconds: UInt64) { anchor.clock += milliseconds * 1_000 }

    /// Changes the rate of the monotonic clock without changing its current reading.
    func drift(_ ppm: Int64, at world: UInt64) {
        anchor = (world, clock(at: world).microseconds)
        driftPpm = ppm
    }

    /// The earliest simulated time at which this machine's clock reads at least `instant`.
    func world(at instant: Instant) -> UInt64 {
        guard instant.microseconds > anchor.clock else { return anchor.world }
        let elapsed = Int64(instant.microseconds - anchor.clock)
        var world = anchor.world + UInt64(max(0, elapsed - elapsed / 1_000_000 * driftPpm))
        while clock(at: world) < instant { world += 1 }
        return world
    }
}

/// A subscriber's session at one node, with the history of the events that it has received.
final class Session {
    /// The offset of the ids of event streams. A stream has the id of its request, so the offset keeps those ids apart
    /// from all other request ids.
    static let streams: UInt64 = 1 << 41

    /// The index of a session in `Cluster.sessions`.
    static func place(_ id: SessionID) -> Int { Int(id.rawValue & (streams - 1)) - 1 }

    let id: SessionID
    let node: Int
    let life: Int
    /// The subscribed scope, which may end in `.>`; nil for all SEMP events.
    let filter: String?
    /// The subscribed filters. They replace `filter` if present.
    let interests: [Interest]?
    /// The resuming client that owns this session, if any.
    let client: Client?
    /// The worker that owns this session, if any.
    let worker: Worker?
    /// Whether this is a subscriber without a cursor or a queue group.
    var isPlain: Bool { client == nil && worker == nil }
    var channel: ChannelID?
    var isOpen = true
    /// Whether the core had this session after the last input. Kept only for a node's observer.
    var isInCore = false
    /// Whether the node has events that it never delivered, for example from a merged snapshot.
    var missesHistory = false
    /// Whether the machine has restarted while it was joining and had no entries. `undeliveredEvent` does not wait for
    /// such an observer, because a longer wait would change the traces of pinned seeds. All other checks apply to it.
    var followsEmptyRestart = false
    /// The number of events that the node had delivered to its observer session when this subscription took effect.
    /// This session must receive all matching events after those.
    private(set) var openedAfter: Int
    private var tunes = 0
    /// Whether the subscription has taken effect.
    var hasChannel: Bool { worker == nil && (client != nil || tunes > (filter == nil && interests == nil ? 0 : 1)) }
    /// The places of the received events, in delivery order.
    var shown: [Int] = []
    /// The position of each event in `shown`, by place.
    var place: [Int: Int] = [:]
    /// The stamp of the first copy that was received or recovered of each event, by place.
    private(set) var firstStamp: [Int: UInt64] = [:]
    /// The highest sequence number received from each log.
    var lastSequence: [UInt64: UInt64] = [:]
    /// An order-independent hash of the received events.
    var fingerprint: UInt64 = 0
    /// The highest stamp received.
    var youngest: UInt64 = 0
    /// Recovered events that no observer had received. Their position in the node's delivery order is unknown.
    var unordered: Set<Int> = []
    /// The last sequence number that the node had applied from each log when the process started. Earlier events that
    /// it no longer lists were dropped by retention.
    var readBefore: [UInt64: UInt64] = [:]
    /// For each log: how many of the events that its writer's node has delivered were already checked as causes for
    /// this session. The next causality check continues from there.
    var verified: [UInt64: Int] = [:]

    init(
        id: SessionID, node: Int, life: Int, filter: String?, interests: [Interest]? = nil, client: Client? = nil,
        worker: Worker? = nil, openedAfter: Int
    ) {
        self.id = id
        self.node = node
        self.life = life
        self.filter = filter
        self.interests = interests
        self.client = client
        self.worker = worker
        self.openedAfter = openedAfter
    }

    /// Moves the session to a channel. `shown` is the current length of the observer's history.
    func setChannel(_ channel: ChannelID?, after shown: Int) {
        self.channel = channel
        let hadChannel = hasChannel
        tunes += 1
        if hasChannel, !hadChannel { openedAfter = shown }
    }

    /// Appends a delivered or recovered event to the history.
    func add(_ place: Int, _ observed: ObservedEvent) {
        self.place[place] = shown.count
        shown.append(place)
        firstStamp[place] = observed.stamp
        lastSequence[observed.replica] = max(lastSequence[observed.replica] ?? 0, observed.sequence)
        fingerprint ^= Session.mixed(UInt64(place))
        youngest = max(youngest, observed.stamp)
    }

    private static func mixed(_ number: UInt64) -> UInt64 {
        let spread = (number &+ 1) &* 0x9e37_79b9_7f4a_7c15
        return (spread ^ spread >> 29) &* 0xbf58_476d_1ce4_e5b9
    }

    /// Initializes the observer of a restarted node: it inherits the history of `previous`, and appends the other
    /// recovered events as `unordered`.
    func recover(_ recovered: [(place: Int, observed: ObservedEvent)], after previous: Session?) {
        if let previous {
            (shown, place, fingerprint) = (previous.shown, previous.place, previous.fingerprint)
            (lastSequence, youngest, firstStamp) = (previous.lastSequence, previous.youngest, previous.firstStamp)
            (verified, unordered, readBefore) = (previous.verified, previous.unordered, previous.readBefore)
            followsEmptyRestart = previous.followsEmptyRestart
        }
        for (place, observed) in recovered where self.place[place] == nil {
            add(place, observed)
            unordered.insert(place)
        }
    }

    /// Whether the subscription matches the event with this place.
    func wants(_ place: Int, _ writeHistory: WriteHistory) -> Bool {
        let traits = writeHistory.traits(of: place)
        if let interests { return interests.contains { $0.wants(traits) } }
        return !traits.isBus && wants(writeHistory.scope(of: place))
    }

    /// Whether `filter` matches a scope.
    func wants(_ scope: String) -> Bool {
        guard let filter else { return true }
        guard filter.hasSuffix(".>") else { return scope == filter }
        return scope.hasPrefix(filter.dropLast(1)) && scope.utf8.count > filter.utf8.count - 1
    }
}
