import CRDT
import Gossip
import JSON

/// The engine's state for retention and for the archive.
///
/// An event lives in up to three places. The *log* has the newest entries in memory. When it evicts a block, the service
/// `Retention` chooses events to *keep* in memory, because a consumer still waits for them or their policy protects
/// them. A durable node first writes the block to its *archive*, which serves older history from the disk.
struct History: Sendable {
    var rules = RetentionRules()
    /// Set when a put has changed a document of `rules`.
    var hasNewRules = false
    /// The backlogs at their limits.
    var backlogs: [FullBacklog] = []
    /// By rule: how its `max_bytes` is used in memory. Empty if unknown.
    var usage: [RuleUsage] = []
    /// By `EventKind`: increases whenever events stop being readable in memory.
    var removals = [Int](repeating: 0, count: EventKind.allCases.count)
    var refused = 0
    /// By queue group. Without an archive, only those with spilled events.
    var holds: [String: BacklogHold] = [:]
    /// By queue group: the logs that may have unfinished events outside the memory.
    var pagedLogs: [String: Set<ReplicaID>] = [:]
    /// False from a change of the whole state until the queue groups have renewed `holds` and `pagedLogs`.
    var hasHolds = false
    /// The holds when the latest purge or erasure arrived. Groups may pass its events before the archive has counted them.
    var holdsAtErasure: [String: BacklogHold]?
    /// Nil for a node without an archive.
    var archive: ArchiveClient?
    var searches = BackgroundSearches()
    var blobs = EventBlobs()
}

/// A consumer that is too far behind, so that new events for it are refused.
package struct FullBacklog: Sendable {
    let filter: Filter
    /// The index of the rule whose `max_bytes` is reached; nil if it is the node's limit for pinned events.
    let rule: Int?
    /// The only `Rights.sender` that is refused; nil for all publishers.
    let sender: Owner?
    let message: String

    package init(_ filter: Filter, rule: Int?, sender: Owner?, _ message: String) {
        (self.filter, self.rule, self.sender, self.message) = (filter, rule, sender, message)
    }
}

/// The share of one rule's `max_bytes` that is used in memory, which the archive needs to enforce the same limit.
package struct RuleUsage: Equatable, Sendable {
    /// The size of the rule's events that are not archived yet.
    package var unarchivedBytes = 0
    /// Events up to this hybrid time exceed the limit.
    package var deletedThrough: UInt64 = 0

    package init() {}
}
