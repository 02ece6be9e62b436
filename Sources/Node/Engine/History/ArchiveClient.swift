import CRDT
import Gossip
import JSON

/// The core's side of the archive: its last known contents, and the jobs that it has not finished.
struct ArchiveClient: Sendable {
    /// Why a job was started.
    enum Purpose: Sendable {
        /// Stores the log's entries before a position.
        case store(through: Int, damagedSegments: Int, dropped: EntrySet)
        case storeCopy(entries: Int)
        case maintain
        case search(ArchiveQuery, rulesVersion: Int)
        case backgroundSearch(ticket: Int)
        case peerSearch(ArchiveQuery, peer: ReplicaID, ticket: Int)
        case replay(SessionID)
        case copy(for: ReplicaID, request: UInt64)
        case backlog(BacklogReader)
        case confirm
    }

    /// The result of a search, which waits for its request to run again.
    struct Answer: Sendable {
        let page: Result<ArchivePage, NodeError>
        let rulesVersion: Int
        let expires: Instant
    }

    /// The maximum number of unfinished reads, and of answers. Further readers wait.
    static let maximumReads = 64
    /// The pause after a failed job.
    static let retryMs: UInt64 = 500
    /// The intervals between maintenance steps while there is no known work, and between scrubs of one segment.
    static let maintenanceMs: UInt64 = 1_000, scrubMs: UInt64 = 10_000

    /// Nil until the archive has opened.
    var contents: ArchiveContents?
    /// The log's entries before this position are in the archive.
    var storedThrough = 0
    /// Peers that copy history have requested entries before this position, so those are stored ahead of their eviction.
    var requestedThrough = 0
    /// Dropped events that may still be in the files. The next store removes them, before the log can evict the record of their drop.
    var dropped = EntrySet()
    var jobs: [UInt64: Purpose] = [:]
    /// The owners of the jobs that clients other than operators have started.
    var readers: [UInt64: Owner] = [:]
    var lastTicket: UInt64 = 0
    var isStoring = false
    /// Whether a repair has removed entries since the last store was submitted.
    var isStoreOutdated = false
    /// When a failed store is retried.
    var storeDue: Instant?
    /// Nil while a maintenance step runs.
    var maintenanceDue: Instant? = Instant(microseconds: 0)
    var scrubDue: Instant?
    var searching: Set<ArchiveQuery> = []
    var answers = Cache<ArchiveQuery, Answer>(maximumCount: maximumReads)
    /// Set when a handler has thrown in order to wait for a search.
    var isAwaited = false
    var copying = HistoryCopying()
    var reads = 0, failedReads = 0
    /// `ArchiveContext.duplicates`, and the version of the index that they were read from. They are incomplete while some
    /// original is missing.
    var duplicates: (version: Int, all: [EntryName: ArchiveContext.Duplicate], isComplete: Bool) = (0, [:], true)

    /// No event in the archive has a later hybrid time.
    var newestTime: UInt64 { contents.map { $0.newestTime ?? 0 } ?? .max }

    var acceptsReads: Bool { jobs.count < Self.maximumReads }

    func acceptsRead(for owner: Owner) -> Bool {
        Quota(Self.maximumReads).refusal(to: owner, held: readers.values.count { $0 == owner }, total: jobs.count)
            == nil
    }

    var wake: Instant? { .earliest(.earliest(storeDue, maintenanceDue), copying.due) }

    func checkInvariants() {
        let storeJobs = jobs.values.count { if case .storeCopy = $0 { true } else { false } }
        copying.checkInvariants(storeJobs: storeJobs)
    }
}

extension WaitKey {
    /// A search of the archive has finished.
    package static var archive: WaitKey { .condition("archive", "") }
}

extension NodeError {
    /// The response to a request whose wait for the archive has timed out, or that cannot wait.
    package static var archiveIsSlow: NodeError {
        .unavailable("the history on this node's disk did not respond in time; retry in a moment or at another node")
    }
}
