/// A durable node's work in progress on its data directory, apart from the `Journal`.
struct StoreState: Sendable {
    /// Encrypts confidential records; nil for a cluster without a key.
    var recordSeal: RecordSeal?
    /// Effects that must not leave before their causes are on the disk.
    var barrier = CommitBarrier()
    /// The digest of the logs when the commit in flight was submitted.
    var launchedDigest: UInt64?
    /// The same for the hash of the roster.
    var launchedRoster: UInt64?
    /// The snapshot that is being written.
    var saving: Engine.SavingState?
    /// Log lines about opening the data directory, written with the first effects.
    var openingLog: [(LogLevel, String)] = []
    /// Damaged snapshots that newer ones have replaced.
    var leftovers: [DataFile] = []
}
