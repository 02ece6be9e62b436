import CRDT
import Gossip
import JSON

/// A write of a transaction that has passed all checks.
enum StagedWrite: Sendable {
    /// An encoded put, and the provisional stamp that `put` has returned.
    case put([UInt8], HybridTimestamp)
    case event(any EventDraft, [UInt8], UUID)
}

/// A dry run validates all writes of a request before any of them is written.
///
/// In a dry run, `put`, `create`, `post` and `publish` perform their usual checks, and later writes see the document
/// changes of earlier ones. Nothing is appended to the log, and the documents are restored afterwards. They are
/// copy-on-write, so the cost depends only on the changes.
///
/// A transaction is a dry run that stages its writes. Committing appends exactly those to the log. It repeats no check
/// and cannot throw, so a validated request is written completely, regardless of how its own writes affect the disk
/// backlog or the log.
struct DryRun: Sendable {
    /// The documents and metrics to restore afterwards.
    let documents: DocumentMap
    let counters: NodeCounters
    /// The bytes of log entries that would be written.
    var bytes = 0
    /// The ids that clients gave to new events.
    var events: Set<EventKey> = []
    /// The signal patterns that the new events update.
    var patterns: Set<[UInt8]> = []
    /// The writes so far; nil unless this is a transaction.
    var staged: [StagedWrite]?
}
