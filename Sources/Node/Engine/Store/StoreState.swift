import Gossip

/// A durable node's work in progress on its data directory, apart from the `WriteAheadLog`.
struct StoreState: Sendable {
    /// Encrypts confidential records; nil for a cluster without a key.
    var recordSeal: RecordSeal?
    /// Holds back responses and other effects until the writes that caused them are on the disk.
    var barrier = CommitBarrier()
    /// The digest of the logs at the time when the commit in flight was submitted.
    var launchedDigest: UInt64?
    /// This node's admission, as the commit in flight records it.
    var launchedAdmission: Admission?
    /// The admission with which the node would restart. A node without a disk has nothing to wait for.
    var syncedAdmission = Admission.voter
    /// The snapshot that is being written.
    var saving: Engine.SavingState?
    /// Nil until the disk has been measured.
    var budget: DiskBudget?
    /// The level of `budget`, which every write checks.
    var level = DiskBudget.Level.ample
    var shortening = HistoryShortening()
    var unfitSnapshot: UnfitSnapshot?
    /// How often the disk has become full.
    var timesFull = 0
    /// No snapshot is taken merely to free space before this time.
    var compactsFrom = Instant(microseconds: 0)
    /// The path of a file that has disappeared from the data directory.
    var missingFile: String?
    /// Log lines about opening the data directory, written with the first effects.
    var openingLog: [(LogLevel, String)] = []
    /// Damaged snapshots, to be deleted once the first segment of this run is on the disk.
    var leftovers: [DataFile] = []
}
