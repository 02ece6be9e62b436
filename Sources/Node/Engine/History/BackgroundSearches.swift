import CRDT
import Gossip
import JSON

/// The searches of the archive that services have started outside a request (`RetentionView.search`).
///
/// A node without an archive sends each search to its linked durable peers, and merges their pages. It needs all of them,
/// because after a partition only one may have an event. A peer adds the events that it has only in memory. If a peer does not
/// respond, the partial result is delivered, and `Occurrence.peerArchivesChanged` follows later.
///
/// A frame is a `Kind` and the ticket as a varint. An `ArchiveQuery` or an `ArchivePage` follows, except after `busy`.
struct BackgroundSearches: Sendable {
    fileprivate enum Kind: UInt8 {
        case request, page
        /// The page of a peer that is still copying history.
        case partialPage
        case busy
    }

    /// A search that peers are doing.
    fileprivate struct Remote: Sendable {
        let query: ArchiveQuery
        let deadline: Instant
        var awaited: Set<ReplicaID>
        /// Nil until a peer has sent one.
        var page: ArchivePage?
        var isComplete = true
    }

    /// The searches share the archive with clients, so only a few run at once.
    fileprivate static let maximumRunning = 8
    fileprivate static let responseLimitMs: UInt64 = 2_000, repeatMs: UInt64 = 10_000
    /// A peer's page ends after the event that exceeds this size.
    static let pageBytes = 1 << 20

    fileprivate var lastTicket = 0
    fileprivate var queued: ArraySlice<(ticket: Int, query: ArchiveQuery)> = []
    fileprivate var runningCount = 0
    fileprivate var remote: [Int: Remote] = [:]
    /// No search starts for a moment after one has failed, so a service may repeat its search at once.
    fileprivate var pausedUntil: Instant?
    /// When to tell the services that an earlier result was incomplete.
    fileprivate var repeatAt: Instant?
}

extension ArchivePage {
    /// Joins two results of one query. Beyond the point where either has stopped, the other one would be incomplete.
    func merged(with other: ArchivePage, for query: ArchiveQuery) -> ArchivePage {
        var (page, seen) = (ArchivePage(), SeenEvents())
        page.next = [next, other.next].compactMap { $0 }.min(by: query.isOrdered)
        let complete = (events + other.events).filter { event in
            page.next.map { !query.isOrdered($0, event.stamp) } ?? true
        }
        page.events = complete.sorted(by: ArchivedEvent.isOrdered).filter { seen.insert($0.key, $0.stamp) }
        if !query.isAscending { page.events.reverse() }
        if page.events.count > query.most { page.truncate(count: query.most) }
        return page
    }

    private mutating func truncate(count: Int) {
        events.removeSubrange(count...)
        next = events.last?.stamp
    }

    fileprivate mutating func truncate(bytes limit: Int) {
        var bytes = 0
        for (at, event) in events.enumerated() {
            guard bytes < limit else { return truncate(count: at) }
            bytes += event.json.count
        }
    }

    fileprivate func encode(into out: inout [UInt8]) {
        next.encode(into: &out)
        for event in events { event.encode(into: &out) }
    }

    fileprivate init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        self.init()
        next = try .init(&cursor, bytes)
        while cursor.remaining > 0 { events.append(try ArchivedEvent(&cursor, bytes)) }
    }
}

extension ArchiveQuery {
    private static let maximumEncodedEvents = 1 << 16

    /// Encodes a query that finds at least the same events, so the receiver of the results has to filter them.
    fileprivate func encode(into out: inout [UInt8]) {
        start.encode(into: &out)
        out.append(isAscending ? 1 : 0)
        out.append(varint: UInt64(min(most, Self.maximumEncodedEvents)))
        key.encode(into: &out)
    }

    fileprivate init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let (start, isAscending) = (try HybridTimestamp?(&cursor, bytes), try cursor.u8(bytes) != 0)
        let most = max(1, try cursor.count(bytes, limit: Self.maximumEncodedEvents))
        var keys: [SearchKey] = []
        while cursor.remaining > 0 {
            guard keys.count < SearchKey.maximumAlternatives else { throw .badValue(field: "search keys") }
            keys.append(try SearchKey(&cursor, bytes))
        }
        let key = keys.count == 1 ? keys[0] : .any(keys)
        if isAscending, let start {
            self.init(key, after: start, most: most)
        } else {
            self.init(key, before: start, most: most)
        }
    }
}

extension SearchKey {
    private enum Tag: UInt8 { case id, address, correlation, trace, pattern }

    /// Appends the alternatives of the key: a tag, an event kind and a text for each.
    fileprivate func encode(into out: inout [UInt8]) {
        func append(_ tag: Tag, _ kind: EventKind, _ text: [UInt8]) {
            out += [tag.rawValue, kind.rawValue]
            out.append(varint: UInt64(text.count))
            out += text
        }
        switch self {
        case .ids(let ids): for id in ids.sorted() { append(.id, .bus, Array(id.text.utf8)) }
        case .address(let kind, let text): append(.address, kind, text)
        case .correlation(let text): append(.correlation, .bus, text)
        case .trace(let text): append(.trace, .bus, text)
        case .filter(let filter): append(.pattern, filter.kind, filter.address?.text ?? [])
        case .blob: for kind in EventKind.allCases { append(.pattern, kind, []) }
        case .addresses(let kind, let times):
            for text in times.keys.sorted(by: { $0.lexicographicallyPrecedes($1) }) { append(.address, kind, text) }
        case .any(let keys): for key in keys { key.encode(into: &out) }
        }
    }

    fileprivate init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        guard let tag = Tag(rawValue: try cursor.u8(bytes)), let kind = EventKind(rawValue: try cursor.u8(bytes)) else {
            throw .badValue(field: "search key")
        }
        let text = bytes.extracting(try cursor.block(bytes, limit: LogEntry.maximumBodyBytes)).array
        switch tag {
        case .id: self = .ids(UUID(text.span.bytes).map { [$0] } ?? [])
        case .address: self = .address(kind, text)
        case .correlation: self = .correlation(text)
        case .trace: self = .trace(text)
        case .pattern:
            var filter = Filter.everySEMPEvent
            (filter.kind, filter.address) = (kind, text.isEmpty ? nil : AddressPattern(text))
            self = .filter(filter)
        }
    }
}

extension HybridTimestamp? {
    fileprivate func encode(into out: inout [UInt8]) {
        out.append(self == nil ? 0 : 1)
        guard let stamp = self else { return }
        out.append(littleEndian: stamp.time)
        out.append(littleEndian: stamp.replica.rawValue)
    }

    fileprivate init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        self = nil
        guard try cursor.u8(bytes) != 0 else { return }
        self = HybridTimestamp(time: try cursor.u64(bytes), replica: ReplicaID(try cursor.u64(bytes)))
    }
}

extension History {
    /// The peers whose archives a node without one searches.
    private func archivePeers(_ kernel: borrowing Kernel) -> [ReplicaID] {
        kernel.cluster.mesh.linkedPeers.filter { kernel.cluster.membership.member($0)?.isDurable == true }
    }

    /// Whether a background search may find an event from a hybrid time on that is not in memory.
    func mayFindArchived(from time: UInt64, _ kernel: borrowing Kernel) -> Bool {
        if let archive = self.archive { return max(time, 1) <= archive.newestTime }
        return !archivePeers(kernel).isEmpty && !kernel.cluster.log.gaps(behind: VersionVector()).isEmpty
    }

    mutating func startSearch(
        _ query: ArchiveQuery, _ retained: RetainedEvents, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> Int {
        searches.lastTicket += 1
        searches.queued.append((searches.lastTicket, query))
        startQueuedSearches(retained, &kernel, &reaction)
        kernel.forward(&reaction)
        return searches.lastTicket
    }

    private mutating func startQueuedSearches(
        _ retained: RetainedEvents, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        while searches.pausedUntil == nil, searches.runningCount < BackgroundSearches.maximumRunning,
            let (ticket, query) = searches.queued.popFirst()
        {
            guard archive == nil else {
                searches.runningCount += 1
                archive?.reads += 1
                submit(.search(query), for: .backgroundSearch(ticket: ticket), retained, &kernel, &reaction)
                continue
            }
            let peers = archivePeers(kernel).filter {
                sendSearch(.request, ticket, to: $0, &kernel, &reaction, query.encode)
            }
            guard !peers.isEmpty else {
                kernel.notifications.occurrences.append(.archiveSearched(ArchivePage(), ticket: ticket))
                continue
            }
            searches.runningCount += 1
            searches.remote[ticket] = BackgroundSearches.Remote(
                query: query, deadline: reaction.now.advanced(milliseconds: BackgroundSearches.responseLimitMs),
                awaited: Set(peers))
        }
        // A slice does not free the elements that were removed from its front.
        let queued = searches.queued
        if queued.startIndex > queued.count { searches.queued = Array(queued)[...] }
    }

    /// Passes a result to the services. `page` is nil if the search has failed.
    mutating func finishSearch(
        _ ticket: Int, _ page: ArchivePage?, _ retained: RetainedEvents, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) {
        searches.runningCount -= 1
        if page == nil { searches.pausedUntil = reaction.now.advanced(milliseconds: ArchiveClient.retryMs) }
        kernel.notifications.occurrences.append(.archiveSearched(page, ticket: ticket))
        startQueuedSearches(retained, &kernel, &reaction)
    }

    /// Ends the pause after a failure, and the searches whose peers have not all responded in time.
    mutating func tickSearches(_ retained: RetainedEvents, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        let now = reaction.now
        if let due = searches.repeatAt, due <= now {
            searches.repeatAt = nil
            kernel.notifications.occurrences.append(.peerArchivesChanged)
        }
        if let due = searches.pausedUntil, due <= now {
            searches.pausedUntil = nil
            startQueuedSearches(retained, &kernel, &reaction)
        }
        guard !searches.remote.isEmpty else { return }
        for ticket in searches.remote.filter({ $0.value.deadline <= now }).keys.sorted() {
            finishRemoteSearch(ticket, retained, &kernel, &reaction)
        }
    }

    private mutating func finishRemoteSearch(
        _ ticket: Int, _ retained: RetainedEvents, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard let search = searches.remote.removeValue(forKey: ticket) else { return }
        if search.page != nil, !search.isComplete || !search.awaited.isEmpty, searches.repeatAt == nil {
            searches.repeatAt = reaction.now.advanced(milliseconds: BackgroundSearches.repeatMs)
        }
        finishSearch(ticket, search.page, retained, &kernel, &reaction)
    }

    /// A peer that returns may bring events that earlier searches could not reach.
    func noteArchive(of peer: ReplicaID, _ kernel: inout Kernel) {
        guard archive == nil, kernel.cluster.membership.member(peer)?.isDurable == true else { return }
        kernel.notifications.occurrences.append(.peerArchivesChanged)
    }

    @discardableResult
    private func sendSearch(
        _ kind: BackgroundSearches.Kind, _ ticket: Int, to peer: ReplicaID, _ kernel: inout Kernel,
        _ reaction: inout Reaction,
        _ body: (inout [UInt8]) -> Void = { _ in }
    ) -> Bool {
        kernel.cluster.send(.search, to: peer, into: &kernel.clusterEffects, &reaction.bytes) { out in
            out.append(kind.rawValue)
            out.append(varint: UInt64(ticket))
            body(&out)
        }
    }

    mutating func receiveSearch(
        _ bytes: RawSpan, from peer: ReplicaID, _ retained: RetainedEvents, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        guard let kind = BackgroundSearches.Kind(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "kind") }
        let ticket = Int(clamping: try cursor.varint(bytes))
        guard kind != .request else {
            let query = try ArchiveQuery(&cursor, bytes)
            switch archive?.acceptsReads {
            case true?:
                archive?.reads += 1
                submit(
                    .search(query), for: .peerSearch(query, peer: peer, ticket: ticket), retained, &kernel, &reaction)
            case false?: respond(to: query, with: nil, peer: peer, ticket: ticket, retained, &kernel, &reaction)
            case nil: respond(to: query, with: ArchivePage(), peer: peer, ticket: ticket, retained, &kernel, &reaction)
            }
            return
        }
        guard var search = searches.remote[ticket], search.awaited.remove(peer) != nil else { return }
        if kind != .busy {
            var page = try ArchivePage(&cursor, bytes)
            page.events.removeAll { !search.query.matches($0) }
            search.page = page.merged(with: search.page ?? ArchivePage(), for: search.query)
        }
        search.isComplete = search.isComplete && kind == .page
        searches.remote[ticket] = search
        if search.awaited.isEmpty { finishRemoteSearch(ticket, retained, &kernel, &reaction) }
    }

    /// Sends a peer the result of its search. `archived` is nil if the archive cannot be read now.
    func respond(
        to query: ArchiveQuery, with archived: ArchivePage?, peer: ReplicaID, ticket: Int, _ retained: RetainedEvents,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard let archived, kernel.allows(.read) else {
            return _ = sendSearch(.busy, ticket, to: peer, &kernel, &reaction)
        }
        var page = archived.merged(with: retained.memoryPage(query, kernel), for: query)
        page.truncate(bytes: BackgroundSearches.pageBytes)
        let isCopying = archive?.copying.isActive == true && !missing(kernel).isEmpty
        sendSearch(isCopying ? .partialPage : .page, ticket, to: peer, &kernel, &reaction, page.encode)
    }
}
