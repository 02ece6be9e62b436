import CRDT
import Engine
import Gossip

/// Entries that may be missing from memory, which the coordinator reads in pages. It settles only entries that a page has covered. If no node can provide
/// some, they stay unreached in the group's progress, and later entries are delivered around them.
extension GroupDecider {
    /// The number of unreached ranges in one log's progress above which a page may not split them further.
    private static let maximumGaps = 4_096

    /// The first of the entries that count as passed over, and are settled, when an item is first handed out.
    func passedStart(of key: EntryKey) -> UInt64 {
        if let start = items[key]?.paged?.start { return start }
        return min(key.sequence, max(first(of: key.log), paged[key.log] + 1))
    }

    /// Whether all events of the last page were handed out.
    var isPageUsedUp: Bool { lastPaged.flatMap { items[$0]?.wasTried } ?? true }

    /// The size of the events from pages that are not finished.
    var pagedBytes: Int { items.values.reduce(0) { $0 + ($1.paged?.event.json.count ?? 0) } }

    /// Whether the group has finished all spilled entries of a log.
    func hasSettledSpilled(of log: ReplicaID) -> Bool { hasSettled(log, through: spilled[log]) }

    private func hasSettled(_ log: ReplicaID, through last: UInt64) -> Bool {
        let progress = joined(log)
        return progress.next(from: first(of: log)) > last && progress.open.allSatisfy { $0.sequence > last }
    }

    /// The logs that have a mark, or paged entries that the group has not finished.
    var unfinishedPagedLogs: Set<ReplicaID> {
        Set((spilled.entries + paged.entries.filter { !hasSettled($0.replica, through: $0.sequence) }).map(\.replica))
    }

    /// Whether the progress in a log has so many gaps that a page cannot add any.
    func hasMaximumGaps(in log: ReplicaID) -> Bool { unreached(of: log, through: paged[log]).count >= Self.maximumGaps }

    /// The unreached entries of a log within a range.
    func unreached(of log: ReplicaID, after start: UInt64 = 0, through end: UInt64) -> [ClosedRange<UInt64>] {
        let first = max(start + 1, first(of: log))
        guard first <= end else { return [] }
        return joined(log).unreached.filter { $0.overlaps(first...end) }.map { $0.clamped(to: first...end) }
    }

    /// The paged entries that this node coordinates and has yet to read.
    mutating func entriesToRead() -> EntrySet {
        var entries = EntrySet()
        for last in paged.entries {
            let log = last.replica
            if coordinator(ofLog: log) == view.me {
                for range in unreached(of: log, through: last.sequence) { entries.insert(log, range) }
            }
            for key in unreadOpenEntries(of: log) { entries.insert(log, key.sequence...key.sequence) }
        }
        return entries
    }

    /// The paged entries that an earlier coordinator has handed out, and that this node has to take over.
    private mutating func unreadOpenEntries(of log: ReplicaID) -> [EntryKey] {
        joined(log).open.map { EntryKey(log: log, sequence: $0.sequence) }.filter {
            $0.sequence <= paged[log] && items[$0] == nil && coordinator(of: $0) == view.me
        }
    }

    /// Buffers the events of a page, and settles the covered entries that are not followed by one. The page may be old, so only
    /// the entries that are still unread count.
    mutating func receivePage(
        _ covered: EntrySet, _ events: [(event: ArchivedEvent, affinity: Affinity)], into effects: inout [Effect]
    ) {
        var (ranges, open) = ([ReplicaID: [ClosedRange<UInt64>]](), Set<EntryKey>())
        for log in paged.entries.map(\.replica) {
            open.formUnion(unreadOpenEntries(of: log).filter { covered.contains(log, $0.sequence) })
            if coordinator(ofLog: log) == view.me { ranges[log] = unreachedRanges(of: log, in: covered) }
            guard ranges[log]?.isEmpty == false || open.contains(where: { $0.log == log }), let theirs = others[log]
            else { continue }
            mine[log, default: Settled()].merge(theirs.untried)
        }
        // For each range, the sequence number after its last event.
        var rest = ranges.mapValues { $0.map(\.lowerBound) }
        for (event, affinity) in events {
            let (key, inLog) = (EntryKey(event.name), ranges[event.name.log] ?? [])
            let at = inLog.partitionPoint { $0.upperBound >= key.sequence }
            if open.remove(key) != nil {
                find(key, paged: Paged(event, start: key.sequence), affinity)
            } else if at < inLog.count, inLog[at].contains(key.sequence) {
                find(key, paged: Paged(event, start: inLog[at].lowerBound), affinity)
                (rest[key.log]![at], lastPaged) = (key.sequence + 1, key)
            }
        }
        for key in open.sorted() { finish(key, into: &effects) }
        for (log, inLog) in ranges {
            for (range, start) in zip(inLog, rest[log] ?? []) where start <= range.upperBound {
                mine[log, default: Settled()].pass(range.upperBound, from: start)
                dirty.insert(log)
            }
        }
    }

    /// The ranges of paged entries that a page covers and the group has not reached.
    private func unreachedRanges(of log: ReplicaID, in covered: EntrySet) -> [ClosedRange<UInt64>] {
        let unreached = unreached(of: log, through: paged[log])
        let starts = Set(unreached.map(\.lowerBound))
        let found = EntrySet(unreached.map { (log, $0.lowerBound, $0.upperBound) }).intersection(covered).list
        return found.enumerated().filter { unreached.count + $0 < Self.maximumGaps || starts.contains($1.from) }.map {
            $1.from...$1.to
        }
    }
}
