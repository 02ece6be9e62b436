import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The progress of reading a group's entries in pages. Each round requests a page from one node after another, until one has it.
struct BacklogPaging: Sendable {
    enum Stage: Sendable {
        /// Newer events wait for the pages.
        case reading
        /// Only an absent node could have the unread entries, and none is known to be a job. Newer events go first.
        case postponed
        /// No node has provided a page for several seconds. Newer events go first.
        case unavailable
    }

    fileprivate static let timeoutMs: UInt64 = 5_000
    fileprivate static let pausesMs: ClosedRange<UInt64> = 250...4_000

    fileprivate(set) var stage = Stage.reading
    /// The node whose response is awaited, and the nodes to try after it, the next one last.
    fileprivate var source: ReplicaID?
    fileprivate var otherSources: [ReplicaID] = []
    /// The nodes that have responded in this round that they have none of the entries.
    fileprivate var lacking: Set<ReplicaID> = []
    /// Whether a request of this round has failed or timed out.
    fileprivate var hasFailure = false
    /// The end of this round's first page that was refused because it skipped older entries.
    fileprivate var refusedThrough: VersionVector?
    /// The timeout of the request, or the start of the next round.
    fileprivate(set) var due: Instant?
    /// The pause after the next round without a page.
    fileprivate var pauseMs = pausesMs.lowerBound

    fileprivate var hasWaitedEnough: Bool { pauseMs == Self.pausesMs.upperBound }
}

/// Reads the events that may be missing from this node's memory (docs/internals/archive.md, "Backlogs").
///
/// Those are of two kinds. *Spilled* events were moved to an archive on purpose. *Unchecked* entries have left the log while the
/// node could not know that the group needs them. For neither kind may a coordinator conclude from its memory that the group has
/// no event there. It reads pages from an archive instead, and sends each event along with its assignment.
extension Queues {
    /// The size of a group's unfinished events from pages above which no further page is read.
    private static let maximumPagedBytes = 16 << 20

    private static func hash(_ filter: Filter) -> UInt64 {
        var text: [UInt8] = []
        filter.encode(into: &text)
        return XXH64.hash(text.span.bytes)
    }

    // MARK: - Requesting

    /// Requests the next page of a group, if one is needed.
    mutating func requestPage(_ name: String, _ tx: inout Transaction) {
        guard var paging = table.groups[name]?.paging, paging.due ?? tx.now <= tx.now,
            let filter = table.groups[name]?.filter
        else { return }
        guard table.groups[name]?.decider.isPageUsedUp == true,
            table.groups[name]?.decider.pagedBytes ?? 0 < Self.maximumPagedBytes
        else {
            return table.groups[name]!.paging = BacklogPaging()
        }
        guard let entries = table.groups[name]?.decider.entriesToRead(), !entries.isEmpty else {
            table.groups[name]?.skippable = VersionVector()
            return table.groups[name]!.paging = nil
        }
        // A timeout that is noticed this late shows that this node was suspended, and says nothing about the source.
        let wasSuspended = paging.due.map { tx.now.milliseconds(since: $0) > BacklogPaging.timeoutMs } ?? false
        if paging.source == nil || wasSuspended {
            (paging.otherSources, paging.lacking, paging.hasFailure) = (watch.sources(of: entries, tx), [], false)
            paging.refusedThrough = nil
        } else if paging.due != nil {
            // The request has timed out, which takes longer than all pauses.
            (paging.hasFailure, paging.pauseMs) = (true, BacklogPaging.pausesMs.upperBound)
        }
        paging.source = paging.otherSources.popLast()
        paging.due = tx.now.advanced(milliseconds: paging.source == nil ? paging.pauseMs : BacklogPaging.timeoutMs)
        table.groups[name]?.paging = paging
        guard let source = paging.source else { return endRound(paging, entries, filter, of: name, &tx) }
        mail.send(.read(entries, filter: Self.hash(filter)), of: name, to: source, watch)
    }

    /// Continues after no node has provided a page: with one that skips entries, with the events in this node's memory, and then with newer events.
    ///
    /// Unchecked entries are abandoned once every node with a disk lacks them, or if they would keep the group from the events in
    /// memory. Spilled ones never are, because they are known to include events.
    private mutating func endRound(
        _ paging: BacklogPaging, _ entries: EntrySet, _ filter: Filter, of name: String,
        _ tx: inout Transaction
    ) {
        guard let spilled = table.groups[name]?.decider.spilled else { return }
        let unchecked = entries.subtracting(EntrySet(after: VersionVector(), through: spilled))
        let hasFailure = paging.hasFailure
        if !hasFailure || paging.hasWaitedEnough {
            if let end = paging.refusedThrough {
                table.groups[name]?.skippable.merge(end)
                table.groups[name]?.paging?.due = tx.now.advanced(milliseconds: 1)
                return
            }
            let isFinal = !hasFailure && paging.lacking.isSuperset(of: tx.cluster.durablePeers)
            let crowded = Set(unchecked.list.map(\.replica)).filter {
                table.groups[name]?.decider.hasMaximumGaps(in: $0) == true
            }
            let abandoned = isFinal ? unchecked : EntrySet(unchecked.list.filter { crowded.contains($0.replica) })
            let page = tx.retention.keptPage(entries, abandoning: abandoned, filter)
            if !page.covered.isEmpty, use(page, of: name, &tx) {
                table.groups[name]?.paging?.due = tx.now.advanced(milliseconds: 1)
                return
            }
        }
        table.groups[name]?.paging?.pauseMs = min(2 * paging.pauseMs, BacklogPaging.pausesMs.upperBound)
        if !hasFailure, unchecked == entries {
            table.groups[name]?.paging?.stage = .postponed
        } else if paging.hasWaitedEnough, paging.stage != .unavailable {
            table.groups[name]?.paging?.stage = .unavailable
            tx.log(
                .error,
                "group \(name): no reachable node has \(entries.count) entries of its backlog; it delivers newer "
                    + "events now, and the missing ones when a node that has them returns")
        }
    }

    // MARK: - Responding

    mutating func readPage(
        _ entries: EntrySet, filter hash: UInt64, of name: String, for node: ReplicaID, _ tx: borrowing Transaction
    ) {
        guard let filter = table.groups[name]?.filter, Self.hash(filter) == hash else {
            return mail.send(.page(BacklogPage(.failure), filter: hash), of: name, to: node, watch)
        }
        tx.retention.readBacklog(entries, for: BacklogReader(group: name, node: node, filter: filter))
    }

    mutating func sendPage(_ page: BacklogPage, to reader: BacklogReader, _ tx: borrowing Transaction) {
        let page = mail.isCongested(reader.node, watch, tx) ? BacklogPage(.failure) : page
        mail.send(.page(page, filter: Self.hash(reader.filter)), of: reader.group, to: reader.node, watch)
        isDue = true
    }

    // MARK: - Receiving

    mutating func receivePage(
        _ page: consuming BacklogPage, filter hash: UInt64, of name: String, from node: ReplicaID,
        _ tx: inout Transaction
    ) {
        guard let filter = table.groups[name]?.filter, Self.hash(filter) == hash,
            table.groups[name]?.paging?.source == node
        else {
            return
        }
        tx.retention.complete(&page, filter)
        // Kept events leave gaps in the progress. If this node has them too, a later source may avoid that.
        let isUseful = page.kind != .kept || page.events.contains { tx.events.position(of: EntryKey($0.name)) == nil }
        // Another node may have the entries that this page skips, and they go first.
        let skippable = EntrySet(after: VersionVector(), through: table.groups[name]!.skippable)
        let unread = table.groups[name]!.decider.entriesToRead().subtracting(skippable)
        let (end, skipped) = (page.covered.ends, page.skipped(among: unread))
        page.truncate(before: skipped)
        if isUseful, use(page, of: name, &tx) { return }
        touch(name)
        table.groups[name]?.paging?.due = nil
        if page.kind == .failure {
            table.groups[name]?.paging?.hasFailure = true
        } else if isUseful, !skipped.isEmpty {
            if table.groups[name]?.paging?.refusedThrough == nil { table.groups[name]?.paging?.refusedThrough = end }
        } else {
            table.groups[name]?.paging?.lacking.insert(node)
        }
    }

    /// Passes a page to a group. Returns whether it had any unread entry, in which case the next round can begin.
    private mutating func use(
        _ page: BacklogPage, of name: String, _ tx: inout Transaction
    ) -> Bool {
        var found: [(event: ArchivedEvent, affinity: Affinity)] = []
        let isSticky = table.groups[name]?.options.sharing == .sticky
        for event in page.events {
            guard table.groups[name]?.includes(EntryKey(event.name), timeMs: event.stamp.milliseconds) == true,
                !Receipts.isExpired(event.name.log, event.name.sequence, tx)
            else { continue }
            let json = event.json
            found.append((event, isSticky ? adapter.affinity(of: event.view, json.span.bytes, in: name, tx) : .none))
        }
        for (event, _) in found {
            let key = EntryKey(event.name)
            guard key.sequence > table.groups[name]?.decider.spilled[key.log] ?? 0, tx.events.position(of: key) == nil
            else {
                continue
            }
            table.groups[name]?.logsToMark.insert(key.log)
        }
        let unread = table.groups[name]?.decider.entriesToRead()
        decide(name, .paged(page.covered, found), &tx)
        counters.pagedEvents += found.count
        guard table.groups[name]?.decider.isPageUsedUp == false || table.groups[name]?.decider.entriesToRead() != unread
        else {
            return false
        }
        table.groups[name]?.paging = BacklogPaging()
        return true
    }

    /// Marks the unchecked entries of a log as spilled once a page has had an event that is not in memory. The mark keeps such
    /// events in the archives even if their log ends.
    mutating func markLateEvents(_ name: String, _ tx: inout Transaction) {
        guard table.groups[name]?.logsToMark.isEmpty == false, let unchecked = table.groups[name]?.unchecked else {
            return
        }
        let logs = exchange(&table.groups[name]!.logsToMark, with: [])
        var last = VersionVector()
        for log in logs where unchecked[log] > 0 { last.advance(log, to: unchecked[log]) }
        if table.maySpill(name) { spill(name, through: last, &tx) }
    }
}
