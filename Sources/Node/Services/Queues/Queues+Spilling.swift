import CRDT
import Engine
import Gossip
import JSON
import Kit

/// The progress of reading a group's spilled entries. Each round requests a page from one node after another, until one has it.
struct BacklogPaging: Sendable {
    fileprivate static let timeoutMs: UInt64 = 5_000
    fileprivate static let pausesMs: ClosedRange<UInt64> = 250...4_000

    /// The node whose response is awaited, and the nodes to try after it, the next one last.
    fileprivate var source: ReplicaID?
    fileprivate var otherSources: [ReplicaID] = []
    /// The timeout of the request, or the start of the next round.
    fileprivate(set) var due: Instant?
    /// The pause after the next round without a page.
    fileprivate var pauseMs = pausesMs.lowerBound
    /// Whether no node has provided a page for several seconds. The group then delivers newer events first.
    fileprivate(set) var isUnavailable = false
}

/// Backlogs that do not fit in memory (docs/internals/archive.md, "Backlogs").
///
/// Before a node drops pending events from its memory, it adds the field `s/<log>/<sequence>` to the group's document. From
/// then on, no coordinator concludes from its memory that the group has no event up to that entry. It reads pages from an
/// archive instead, and sends each event along with its assignment.
extension Queues {
    private static let spilledPrefix = "s/"
    /// The size of a group's unfinished events from pages above which no further page is read.
    private static let maximumPagedBytes = 16 << 20
    private static let maximumUnsentBytes = 16 << 20

    // MARK: - Spilling

    /// Whether a group's events may be kept in the archive alone. The client of a temporary group may never return.
    package func maySpill(_ name: String) -> Bool { groups[name] != nil && !isTemporary(name) }

    package func isSpilled(_ position: Int, in name: String, _ tx: borrowing Transaction) -> Bool {
        let key = tx.events.entryKey(at: position)
        return key.sequence <= groups[name]?.decider.spilled[key.log] ?? 0
    }

    /// Whether this node needs an event in memory, because it is being delivered.
    package func isDelivering(_ position: Int, in name: String, _ tx: borrowing Transaction) -> Bool {
        let key = tx.events.entryKey(at: position)
        return groups[name]?.decider.items[key].map { $0.wasTried && $0.position != nil } == true
            || groups[name]?.consumers.deliveries[key] != nil
    }

    /// Declares a group's entries up to a vector as spilled. It skips a log for which this node lacks some of them, because it
    /// could not read them back.
    package mutating func spill(_ name: String, through last: VersionVector, _ tx: inout Transaction) {
        guard let decider = groups[name]?.decider else { return }
        for entry in last.entries where entry.sequence > decider.spilled[entry.replica] {
            let log = entry.replica
            let ranges = decider.unreached(of: log, after: decider.spilled[log], through: entry.sequence)
            guard tx.retention.hasAll(EntrySet(ranges.map { (log, $0.lowerBound, $0.upperBound) })) else { continue }
            let field = DocumentMap.Change.set(field: "\(Self.spilledPrefix)\(log)/\(entry.sequence)", value: [])
            do throws(NodeError) {
                try tx.put(Self.document(name), Self.removingMarks(of: log, in: name, tx) + [field])
            } catch {
                tx.report(error, while: "moving the backlog of the group \(name) to the disk")
            }
        }
        readGroup(name, &tx)
    }

    /// The entry that a field of a group's document marks as spilled.
    static func spilledEntry(_ parts: [Substring]) -> EntryKey? {
        guard parts.count == 3, parts[0] == "s", let log = ReplicaID(text: parts[1]), let sequence = UInt64(parts[2]),
            VersionVector.sequences.contains(sequence)
        else { return nil }
        return EntryKey(log: log, sequence: sequence)
    }

    private static func removingMarks(of log: ReplicaID, in name: String, _ tx: borrowing Transaction) -> [DocumentMap
        .Change]
    {
        tx.documents.fields(of: document(name), prefix: "\(spilledPrefix)\(log)/").prefix(NodeFields.maximumRemoved).map
        {
            .unset(field: $0.name)
        }
    }

    /// Removes the marks of the logs whose spilled entries are finished. Call it after writing the progress.
    mutating func removeFinishedMarks(_ name: String, _ tx: inout Transaction) {
        guard let decider = groups[name]?.decider else { return }
        for log in decider.spilled.entries.map(\.replica)
        where !decider.dirty.contains(log) && decider.hasSettledSpilled(of: log) {
            _ = try? tx.put(Self.document(name), Self.removingMarks(of: log, in: name, tx))
        }
    }

    /// Tells the archive which events a group still needs.
    func renewHold(of name: String, _ tx: borrowing Transaction) {
        guard maySpill(name), let group = groups[name],
            tx.retention.archivedThrough != nil || !group.decider.spilled.entries.isEmpty
        else { return tx.retention.setHold(nil, of: name) }
        var settled = EntrySet()
        for log in Set(tx.events.nonEmptyLogs + group.decider.spilled.entries.map(\.replica)) {
            let (progress, first) = (group.decider.joined(log), group.decider.first(of: log))
            if progress.through > 0 { settled.insert(log, 1...progress.through) }
            for range in progress.unreached.dropLast() { settled.remove(log, range) }
            for entry in progress.open { settled.remove(log, entry.sequence...entry.sequence) }
            if first > 1 { settled.insert(log, 1...first - 1) }
        }
        tx.retention.setHold(BacklogHold(group.filter, settled: settled, spilled: group.decider.spilled), of: name)
    }

    // MARK: - Paging

    private static func hash(_ filter: Filter) -> UInt64 {
        var text: [UInt8] = []
        filter.encode(into: &text)
        return XXH64.hash(text.span.bytes)
    }

    /// Requests the next page of a group's spilled entries, if one is needed.
    mutating func requestPage(_ name: String, _ tx: inout Transaction) {
        guard var paging = groups[name]?.paging, paging.due ?? tx.now <= tx.now, let filter = groups[name]?.filter
        else { return }
        guard groups[name]?.decider.isPageUsedUp == true, groups[name]?.decider.pagedBytes ?? 0 < Self.maximumPagedBytes
        else {
            return groups[name]!.paging = BacklogPaging()
        }
        guard let entries = groups[name]?.decider.entriesToRead(), !entries.isEmpty else {
            return groups[name]!.paging = nil
        }
        if paging.source == nil {
            // A node that is still copying history has the newer entries, but the older ones go first.
            let peers = tx.cluster.linkedPeers.filter { tx.cluster.member($0)?.isDurable == true }
            paging.otherSources = tx.retention.hasAll(entries) ? peers + [view.me] : [view.me] + peers
        }
        paging.source = paging.otherSources.popLast()
        paging.due = tx.now.advanced(milliseconds: paging.source == nil ? paging.pauseMs : BacklogPaging.timeoutMs)
        if let source = paging.source {
            send(.read(entries, filter: Self.hash(filter)), of: name, to: source)
        } else if paging.pauseMs < BacklogPaging.pausesMs.upperBound {
            paging.pauseMs *= 2
        } else if !exchange(&paging.isUnavailable, with: true) {
            tx.log(
                .error,
                "group \(name): no reachable node has \(entries.count) entries of its backlog; it delivers newer "
                    + "events now, and the missing ones when a node that has them returns")
        }
        groups[name]?.paging = paging
    }

    mutating func readPage(
        _ entries: EntrySet, filter hash: UInt64, of name: String, for node: ReplicaID, _ tx: borrowing Transaction
    ) {
        guard let filter = groups[name]?.filter, Self.hash(filter) == hash else {
            return send(.page(BacklogPage(), filter: hash), of: name, to: node)
        }
        tx.retention.readBacklog(entries, for: BacklogReader(group: name, node: node, filter: filter))
    }

    mutating func sendPage(_ page: BacklogPage, to reader: BacklogReader, _ tx: borrowing Transaction) {
        let page = isCongested(reader.node, tx) ? BacklogPage() : page
        send(.page(page, filter: Self.hash(reader.filter)), of: reader.group, to: reader.node)
        isDue = true
    }

    /// Whether the link to a peer has no capacity for events. A link that overflows is closed.
    func isCongested(_ node: ReplicaID, _ tx: borrowing Transaction) -> Bool {
        node != view.me
            && outbox[node, default: []].reduce(tx.cluster.unsentBytes(to: node)) { $0 + $1.count }
                > Self.maximumUnsentBytes
    }

    mutating func receivePage(
        _ page: consuming BacklogPage, filter hash: UInt64, of name: String, from node: ReplicaID,
        _ tx: inout Transaction
    ) {
        guard let filter = groups[name]?.filter, Self.hash(filter) == hash, groups[name]?.paging?.source == node else {
            return
        }
        tx.retention.complete(&page, filter)
        var found: [(event: ArchivedEvent, affinity: Affinity)] = []
        let isSticky = groups[name]?.options.sharing == .sticky
        for event in page.events {
            guard groups[name]?.includes(EntryKey(event.name), timeMs: event.stamp.milliseconds) == true,
                !Receipts.isExpired(event.name.log, event.name.sequence, tx)
            else { continue }
            let json = event.json
            found.append((event, isSticky ? adapter.affinity(of: event.view, json.span.bytes, in: name, tx) : .none))
        }
        let unread = groups[name]?.decider.entriesToRead()
        decide(name, .paged(page.covered, found), &tx)
        counters.pagedEvents += found.count
        if groups[name]?.decider.isPageUsedUp == false || groups[name]?.decider.entriesToRead() != unread {
            groups[name]?.paging = BacklogPaging()
        } else {
            groups[name]?.paging?.due = nil
        }
    }

    /// A spilled event, to send ahead of its assignment.
    func spilledEvent(_ key: EntryKey, of name: String, _ tx: borrowing Transaction) -> ArchivedEvent? {
        guard let item = groups[name]?.decider.items[key] else { return nil }
        guard let position = item.position else { return item.paged?.event }
        return tx.events.holds(position) && isSpilled(position, in: name, tx) ? tx.retention.copy(at: position) : nil
    }

    /// The entries of those ids that only the archive knows. It throws to wait for the disk, so call it before any write.
    func spilledKeys(of ids: [UUID], in name: String, _ tx: borrowing Transaction) throws(NodeError) -> [UUID: EntryKey]
    {
        guard groups[name]?.decider.spilled.entries.isEmpty == false else { return [:] }
        var rest = Set(ids.filter { groups[name]?.consumers.key(of: $0) == nil && tx.events.position(of: $0) == nil })
        guard !rest.isEmpty else { return [:] }
        var keys: [UUID: EntryKey] = [:]
        for event in try tx.archived(ArchiveQuery(.ids(rest), before: nil, most: rest.count)).events
        where rest.remove(event.view.id) != nil {
            keys[event.view.id] = EntryKey(event.name)
        }
        return keys
    }
}
