import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Searches the archive for the events that executions wait for.
///
/// A node pins an awaited event only if it knows the execution when its log evicts the event. So each wait searches the archive
/// once, and again whenever the node may have gained events in another way: from a snapshot, or from a peer's archive. A
/// node without an archive searches those of its peers.
///
/// The search runs in the background. `EventFinder` asks for its state, and `receive` names the execution to check again.
struct ArchivedWaits: Sendable {
    /// The events that can end a wait. All parts of an execution that wait for the same ones share a search.
    struct Key: Hashable, Sendable {
        let topic: Name
        let correlation: Name?
    }

    private enum Stage: Sendable {
        /// The page is queued, being read, or about to be read again.
        case reading
        /// `next` is nil for the last page.
        case read([ArchivedEvent], next: HybridTimestamp?)
        /// The archive has no event that the wait could use.
        case exhausted
    }

    private struct Search: Sendable {
        let key: SearchKey
        /// The start of the current page.
        var after: HybridTimestamp
        var stage = Stage.reading
        var failures = 0
        /// Identifies the read, so that its result is ignored if the search has been replaced.
        var ticket = 0
    }

    private struct Read: Sendable {
        let execution: Name
        let key: Key
        let ticket: Int
    }

    /// Reads share the archive with those of clients. A page has at most about 4 MiB.
    private static let maximumReads = 4, eventsPerPage = 64
    /// Pages are kept for the execution's next check. No read starts while they exceed `maximumBytes`.
    private static let keptMs: UInt64 = 5_000, maximumBytes = 32 << 20
    /// After this many failures, a wait may time out without its search. A later result still revises that.
    private static let maximumFailures = 10, retryMs: UInt64 = 1_000

    private var searches: [Name: [Key: Search]] = [:]
    private var queued: ArraySlice<Read> = []
    /// By the ticket of `RetentionView.search`.
    private var running: [Int: Read] = [:]
    /// The reads to repeat and the pages to discard, in the order of their times.
    private var retries: ArraySlice<(due: Instant, read: Read)> = []
    private var pages: ArraySlice<(due: Instant, read: Read, bytes: Int)> = []
    private var pageBytes = 0
    private var lastTicket = 0

    private var canRead: Bool { !queued.isEmpty && running.count < Self.maximumReads && pageBytes < Self.maximumBytes }

    var wake: Instant? { canRead ? Instant(microseconds: 0) : .earliest(retries.first?.due, pages.first?.due) }

    /// The oldest archived event for a wait that `isUsable`, and whether the search has yet to tell.
    ///
    /// The search skips the pages without a usable event for good, unless `keepsPage` is set.
    mutating func first(
        _ key: Key, of execution: Name, searching searchKey: @autoclosure () -> SearchKey, after start: HybridTimestamp,
        keepsPage: Bool, _ tx: borrowing Transaction, where isUsable: (ArchivedEvent) -> Bool
    ) -> (event: ArchivedEvent?, isPending: Bool) {
        guard tx.retention.hasArchives else { return (nil, false) }
        var search = searches[execution]?[key] ?? Search(key: searchKey(), after: start)
        defer { searches[execution, default: [:]][key] = search }
        switch search.stage {
        case .exhausted: return (nil, false)
        case .reading where search.ticket > 0: return (nil, search.failures < Self.maximumFailures)
        case .reading: if !tx.retention.mayFind(from: start.time) { search.stage = .exhausted }
        case .read(let events, let next):
            if let event = events.first(where: { !tx.retention.rules.isErased($0) && isUsable($0) }) {
                return (event, false)
            }
            if keepsPage { return (nil, next != nil) }
            (search.stage, search.after) = (next == nil ? .exhausted : .reading, next ?? search.after)
        }
        guard case .reading = search.stage else { return (nil, false) }
        lastTicket += 1
        search.ticket = lastTicket
        queued.append(Read(execution: execution, key: key, ticket: lastTicket))
        return (nil, true)
    }

    private func search(of read: Read) -> Search? {
        searches[read.execution]?[read.key].flatMap { $0.ticket == read.ticket ? $0 : nil }
    }

    /// Starts the reads that are due, and discards old pages.
    mutating func advance(_ tx: inout Transaction) {
        while let page = pages.first, page.due <= tx.now {
            pages.removeFirst()
            pageBytes -= page.bytes
            guard case .read = search(of: page.read)?.stage else { continue }
            // The next check that needs the page reads it again.
            searches[page.read.execution]?[page.read.key]?.stage = .reading
            searches[page.read.execution]?[page.read.key]?.ticket = 0
        }
        while let retry = retries.first, retry.due <= tx.now { queued.append(retries.removeFirst().read) }
        while canRead, let read = queued.popFirst() {
            guard let search = search(of: read) else { continue }
            running[tx.retention.search(ArchiveQuery(search.key, after: search.after, most: Self.eventsPerPage))] = read
        }
        // A slice does not free the elements that were removed from its front.
        if queued.startIndex > queued.count { queued = Array(queued)[...] }
        if retries.startIndex > retries.count { retries = Array(retries)[...] }
        if pages.startIndex > pages.count { pages = Array(pages)[...] }
    }

    /// Takes the result of a read, which is nil if it has failed. Returns the execution to check again.
    mutating func receive(_ page: ArchivePage?, ticket: Int, now: Instant) -> Name? {
        guard let read = running.removeValue(forKey: ticket), var search = search(of: read) else { return nil }
        defer { searches[read.execution]?[read.key] = search }
        guard let page else {
            search.failures += 1
            retries.append((now.advanced(milliseconds: Self.retryMs), read))
            return search.failures == Self.maximumFailures ? read.execution : nil
        }
        guard !page.events.isEmpty || page.next != nil else {
            search.stage = .exhausted
            return read.execution
        }
        let bytes = page.events.reduce(0) { $0 + $1.json.count }
        search.stage = .read(page.events, next: page.next)
        pages.append((now.advanced(milliseconds: Self.keptMs), read, bytes))
        pageBytes += bytes
        return read.execution
    }

    mutating func forget(_ execution: Name) { searches[execution] = nil }

    /// Makes all waits search again, and returns their executions.
    @discardableResult mutating func restart() -> [Name] { exchange(&searches, with: [:]).keys.sorted() }
}
