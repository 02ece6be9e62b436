import CRDT
import Gossip
import JSON

/// The part of a resuming client's missed events that comes from the archive.
struct ArchiveReplay: Sendable {
    /// The client has every entry up to this vector once the replay is complete.
    let end: VersionVector
    /// The entries to read.
    let entries: EntrySet
    /// The positions of matching events in memory that the archive may lack, because they are pending beyond the limits of their
    /// policy, or among `unarchived`. The oldest is last.
    var inMemory: [StampOrder.Key]
    /// Those of `entries` that the archive lacked when it read the last page.
    var unarchived = EntrySet()
    /// The stamp after which the next read starts.
    var next: HybridTimestamp?
    /// The unfinished read, or the time to repeat a failed one.
    var ticket: UInt64?
    var retryAt: Instant?
    /// The events of the last page that are left to send; nil once it is finished.
    var unsent: ArraySlice<ArchivedEvent>?
}
