import CRDT
import Gossip
import JSON

/// The state that all parts of the engine share: the cluster with its log, the documents, the index of events, the
/// current request and the write-ahead log.
///
/// The kernel calls no part, so a part may use it at any point of its own work. Effects for parts wait in
/// `clusterEffects` or `notifications`. The kernel appends entries to the log, and leaves applying them to the wiring.
package struct Kernel: ~Copyable, Sendable {
    /// Each kind of data kept for absent members may fill `--documents-bytes` divided by this number.
    private static let absentShare = 16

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

    package internal(set) var documents: DocumentMap

    package var counters = NodeCounters()

    var departure = Departure.staying

    package var notifications = Notifications()

    /// The buffer in which the body of an entry is built.
    var scratch: [UInt8] = []

    package var currentRequest = RequestState()

    package let meter = Meter()

    let skills = SkillCache()

    /// The names of documents that have crashed nodes, and that services must therefore not process. The `Quarantine`
    /// service maintains the set.
    var quarantined: Set<[UInt8]> = []

    /// Set during a dry run of a request's writes.
    var dryRun: DryRun?

    var clusterEffects: [Cluster.Effect] = []

    /// The write-ahead log of a durable node; nil for an in-memory node.
    var wal: WriteAheadLog?

    /// Encrypts confidential records; nil for a cluster without a key.
    var recordSeal: RecordSeal?

    /// Holds back responses and other effects until the writes that caused them are on the disk.
    var barrier = CommitBarrier()

    /// Nil until the disk has been measured.
    var diskBudget: DiskBudget?

    /// The level of `diskBudget`, which every write checks.
    var diskLevel = DiskBudget.Level.ample

    var conditions = Conditions()

    /// The bytes of the entries and live events that were sent or received since `Pace` has last taken them.
    var trafficBytes = 0

    var wakes = WakeTimes()

    /// A value that contains an existential is passed by address. Without this field, the compiler splits the kernel
    /// into its hundreds of fields in each function that borrows it, and compiling takes a minute longer.
    private let staysInPlace: (any Sendable)? = nil

    /// `rng` generates event ids, so it must be seeded with 256 random bits.
    init(_ settings: NodeSettings, _ declarations: Declarations, wallMs: UInt64, now: Instant, rng: SeededRandom) {
        var (settings, rng) = (settings, rng)
        let affiliation = Affiliation(settings)
        settings.version = ClusterVersion(active: settings.startingVersion(isFounder: affiliation.admission == .voter))
        (self.settings, self.declarations) = (settings, declarations)
        documents = DocumentMap(containers: declarations.containerKinds.map(\.prefix))
        documents.referenceChanges = []
        (startedAt, awakeSince) = (now, now)
        origin = JSONText.canonical(settings.name)
        cluster = Cluster(
            Cluster.Settings(settings, affiliation, nonce: rng.next()), wallMs: wallMs, now: now,
            rng: SeededRandom(seed: rng.next()))
        self.rng = rng
        conditions.isProvisional = affiliation.isProvisional
        if declarations.evictsBlocks { cluster.evictOnRequest() }
        if !allows(.delete) { cluster.suspendExpiry() }
        index.hasArchive = settings.isDurable && settings.archiveBytes > 0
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

    /// Queues an occurrence for the services.
    package mutating func note(_ occurrence: Occurrence) { notifications.occurrences.append(occurrence) }

    mutating func note(_ change: Change) { notifications.add(change) }

    /// Whether the node has begun to leave. Writes are refused from then on.
    package var isLeaving: Bool { if case .leaving = departure { true } else { false } }

    /// When the node has to begin leaving; nil unless that was requested and has not begun.
    package var leaveDue: Instant? { departure.due }

    /// Responds with an error.
    package mutating func refuse(_ id: RequestID, _ error: NodeError, _ reaction: inout Reaction) {
        counters.refused += 1
        reaction.reply(id, Reply(status: error.status, retrySeconds: error.retrySeconds), error.json)
    }

    /// The time by which a newly started node and its cluster should have found each other.
    package var settledAt: Instant { startedAt.advanced(milliseconds: settlingMs) }

    var settlingMs: UInt64 { settings.profile.dialIntervalMs * 3 / 2 }

    /// Whether all records are on the disk, so that a response is sent immediately.
    package var isSynced: Bool { wal?.isUnsynced != true }

    // Reading `wal` costs as much as copying it, so an in-memory node checks the setting first.
    package var isDurable: Bool { settings.isDurable && wal != nil }

    /// The memory limit for data that is retained only because a member is absent. It applies separately to signal
    /// operations, to tombstones and to each kind of finished work.
    var bytesForAbsent: Int { settings.documentsBytes / Self.absentShare }
}
