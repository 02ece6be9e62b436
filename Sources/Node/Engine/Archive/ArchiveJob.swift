import CRDT
import Gossip
import JSON

/// The files of an archive. Each is a segment, identified by its number, and never changes once it is written.
package protocol ArchiveFiles {
    /// The numbers and sizes of all segments.
    mutating func list() throws(StoreError) -> [(number: UInt64, size: Int)]
    /// Returns fewer bytes at the end of the file, and none if the file does not exist.
    mutating func read(_ number: UInt64, from offset: Int, count: Int) throws(StoreError) -> [UInt8]
    /// Creates a file and syncs it. After a crash or an error, it exists completely or not at all.
    mutating func write(_ number: UInt64, _ bytes: [UInt8]) throws(StoreError)
    /// Removes a file. A crash may undo that.
    mutating func remove(_ number: UInt64)
    /// Takes an unreadable file out of the list, and keeps it for inspection.
    mutating func quarantine(_ number: UInt64)
}

/// A search in the archive. It finds only the canonical copy of each event.
package struct ArchiveQuery: Hashable, Sendable {
    let key: SearchKey
    /// The stamp after which the search starts, in its direction.
    let start: HybridTimestamp?
    let isAscending: Bool
    let most: Int
    /// The entries to skip.
    package var seen = VersionVector()

    /// A search for the newest events before a stamp.
    package init(_ key: SearchKey, before: HybridTimestamp?, most: Int) {
        (self.key, start, isAscending, self.most) = (key, before, false, most)
    }

    /// A search for the oldest events after a stamp.
    package init(_ key: SearchKey, after: HybridTimestamp, most: Int) {
        (self.key, start, isAscending, self.most) = (key, after, true, most)
    }

    func matches(_ event: ArchivedEvent) -> Bool { event.name.sequence > seen[event.name.log] && event.matches(key) }

    /// Whether the search reaches `a` before `b`.
    func isOrdered(_ a: HybridTimestamp, _ b: HybridTimestamp) -> Bool { isAscending ? a < b : b < a }
}

/// The events that one read has found, in the order of the search.
package struct ArchivePage: Sendable {
    package var events: [ArchivedEvent] = []
    /// The stamp after which the search continues; nil if it is complete.
    package var next: HybridTimestamp?

    package init() {}
}

/// Work for a node's `Archive`. Jobs run one at a time, in order, and each has one `ArchiveResult`.
package struct ArchiveJob: Sendable {
    package enum Work: Sendable {
        /// Add entries to the archive. `events` has those among them that are events (`ArchivedEvent.encode`). Of the entries in
        /// `dropped`, a peer's size limit has left only the held events.
        case store(EntrySet, dropped: EntrySet = EntrySet(), events: [UInt8])
        case search(ArchiveQuery)
        /// Read the oldest events after a stamp that are among these entries and match a filter.
        case replay(EntrySet, [Filter], after: HybridTimestamp?)
        /// Read the oldest events among these entries, for a peer that lacks them.
        case copy(EntrySet)
        /// Read the oldest events among these entries that match a queue group's filter.
        case backlog(EntrySet, Filter)
        /// Find out which of these events are stored, and held by a queue group.
        case confirm(EntrySet)
        /// Do one step of repair, retention or merging. With `scrubs`, also verify the next segment.
        case maintain(scrubs: Bool)
    }

    /// The core's number for the job, which the result repeats.
    package let ticket: UInt64
    package let work: Work
    package let context: ArchiveContext

    package init(ticket: UInt64, _ work: Work, _ context: ArchiveContext) {
        (self.ticket, self.work, self.context) = (ticket, work, context)
    }
}

/// The node's state that decides which events the archive may show and keep.
package struct ArchiveContext: Sendable {
    struct Duplicate: Equatable, Sendable {
        let id: UUID
        /// The canonical copy.
        let original: EntryName
    }

    /// Events that may have been archived as canonical before a copy with a lower stamp was known.
    var duplicates: [EntryName: Duplicate] = [:]
    var rules = RetentionRules()
    /// By group. Nil while the node has not loaded its queue groups, and while it stops, when it could not announce a drop.
    var holds: [String: BacklogHold]? = [:]
    /// The holds when the latest purge or erasure arrived; nil to use the current ones.
    var holdsAtErasure: [String: BacklogHold]?
    /// Pending events that were dropped in memory.
    var dropped = EntrySet()
    /// Tells which topics are reserved for nodes.
    var declarations = Declarations()
    /// The logs that may have entries in memory.
    var activeLogs: Set<ReplicaID> = []
    /// By rule; empty if unknown.
    var usage: [RuleUsage] = []
    /// The wall time in milliseconds; nil while the clock cannot be trusted, so that nothing expires by age.
    var nowMs: UInt64?
    var secrets: Cluster.Secrets?
    /// The size limit of all segments together.
    package var limitBytes: Int
    /// The size of the protected events that stay even beyond that limit.
    var protectedBytes: Int

    package init(limitBytes: Int, protectedBytes: Int = 0) {
        (self.limitBytes, self.protectedBytes) = (limitBytes, protectedBytes)
    }
}

package struct ArchiveResult: Sendable {
    package enum Outcome: Sendable {
        case stored
        case page(ArchivePage)
        /// The result of `copy`, as arguments for the peer's `store`.
        case copied(EntrySet, dropped: EntrySet, events: [UInt8], hasMore: Bool)
        case backlog(BacklogPage)
        case confirmed(EntrySet)
        case maintained(hasMore: Bool)
        /// The job had no effect, and may be repeated.
        case failed(String)

        var page: ArchivePage? { if case .page(let page) = self { page } else { nil } }
    }

    package let ticket: UInt64
    package let outcome: Outcome
    /// Set if the job has changed the archive, or found damage.
    package var contents: ArchiveContents?
    var drops: [BacklogDrop] = []
    /// The blobs of the purged and erased events that the job has removed.
    var erasedBlobs: [BlobDigest] = []
    package var log: [(level: LogLevel, text: String)] = []
}

/// A summary of an archive.
package struct ArchiveContents: Sendable {
    /// The entries that were archived, including those that are not events or were deleted since.
    package var covered = EntrySet()
    /// The covered entries, except those that the size limit has dropped.
    package var intact = EntrySet()
    /// The covered entries whose segment this process has written or verified, and has not found damaged since.
    var verified = EntrySet()
    /// The highest hybrid time of an event; nil if there is none.
    var newestTime: UInt64?
    package var bytes = 0, segments = 0, events = 0
    /// For each segment: the owners of its events.
    var shares: [[SegmentShare]] = []
    /// By the number of a segment: the blobs that its events refer to, if there are any.
    var blobs: [UInt64: [KeptBlob]] = [:]
    /// Since the node started: the damaged segments found, and the events dropped at the size limit.
    package var damagedSegments = 0, droppedEvents = 0
    /// The size of the events that queue groups hold, by group and by rule.
    var heldBytes: [String: [Int: Int]] = [:]
    /// The size of the segments that are not examined for held events yet.
    var untalliedBytes = 0
    /// Whether damage was found that is not repaired yet.
    var needsRepair = false
}
