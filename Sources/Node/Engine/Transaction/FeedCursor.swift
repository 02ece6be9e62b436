import CRDT
import Gossip
import JSON

/// The progress of a client that catches up with requests, a page at a time and at any node.
///
/// Like the cursor of a subscription, it is a version vector. A position in time would not do, because a heal brings
/// events that are older than those the client has. Pages list the missing events in the order of their stamps. The
/// entries of one log have rising stamps, so advancing a log to each returned event skips none.
///
/// The text is one `CompactVector`. If more pages follow, it continues with `.VECTOR.TIME` for `searched`.
package struct FeedCursor: Sendable {
    /// The client needs none of these entries.
    package fileprivate(set) var seen = CompactVector()
    /// The previous page has searched these entries up to this hybrid time. It only saves work: without it, each page
    /// would read the archive from the start.
    fileprivate var searched: (entries: CompactVector, time: UInt64)?

    /// The cursor of a client that has read nothing.
    package init() {}

    package init(seen: CompactVector) { self.seen = seen }

    /// Nil unless the text is that of a cursor.
    package init?(text: Substring) {
        func vector(_ text: Substring) -> CompactVector? {
            let bytes = Array(text.utf8)
            return try? CompactVector(text: bytes.span.bytes)
        }
        let parts = text.split(separator: ".", omittingEmptySubsequences: false)
        guard let seen = vector(parts[0]) else { return nil }
        self.seen = seen
        guard parts.count > 1 else { return }
        guard parts.count == 3, let entries = vector(parts[1]), let time = UInt64(parts[2], radix: 16) else {
            return nil
        }
        searched = (entries, time)
    }

    package var text: String {
        var text: [UInt8] = []
        seen.encode(into: &text)
        if let searched {
            text.append(UInt8(ascii: "."))
            searched.entries.encode(into: &text)
            text += ".\(String(searched.time, radix: 16))".utf8
        }
        return String(decoding: text, as: UTF8.self)
    }
}

/// The entries after a `FeedCursor`, as this node knows them.
package struct UnseenEntries: Sendable {
    /// The entries that the client has.
    package let covered: VersionVector
    /// No unseen entry has an earlier hybrid time.
    package let start: UInt64
    /// False if some of them are neither in memory nor in the archive.
    package let isComplete: Bool

    fileprivate func covers(_ entry: EntryName) -> Bool { entry.sequence <= covered[entry.log] }

    /// Whether the client has had neither an event nor a copy that another node has accepted under the same id.
    package func contains(_ event: FoundEvent, _ log: borrowing LogReader) -> Bool {
        guard !covers(log.name(of: event)) else { return false }
        return switch event.source {
        case .memory(let position): !log.copies(of: position).contains { covers(log.name(ofEntryAt: $0)) }
        case .archive(let archived): !archived.copies.contains(where: covers)
        }
    }
}

extension LogReader {
    /// The entries that a client has not seen, from a hybrid time on.
    ///
    /// - Throws: 503 while the archive may still receive some of them.
    package func unseen(after cursor: FeedCursor, from time: UInt64) throws(NodeError) -> UnseenEntries {
        let covered = logs.known(of: cursor.seen)
        var start = max(time, logs.earliestTime(after: covered))
        if let searched = cursor.searched {
            start = max(start, min(searched.time, logs.earliestTime(after: logs.known(of: searched.entries))))
        }
        var needless = logs.entries(before: start)
        needless.merge(covered)
        let lost =
            engine.history.archive == nil
            ? EntrySet(logs.gaps(behind: needless)) : engine.history.lostEntries(after: needless, engine.kernel)
        guard let lost else { throw .catchingUp }
        return UnseenEntries(covered: covered, start: start, isComplete: lost.isEmpty)
    }

    /// The cursor after a page of unseen events. `end` is the stamp at which the search has stopped; nil for the last page.
    package func cursor(_ cursor: FeedCursor, after page: [FoundEvent], end: HybridTimestamp?) -> FeedCursor {
        var (next, applied) = (cursor, CompactVector(logs.seen(through: index.end - 1)))
        guard let end else {
            // Keep the client's position in the logs of which this node has less, for example across a partition.
            applied.merge(cursor.seen.missing(from: logs.everKnown))
            (next.seen, next.searched) = (applied, nil)
            return next
        }
        var returned = VersionVector()
        for event in page {
            let entry = name(of: event)
            returned.advance(entry.log, to: entry.sequence)
        }
        // Use whole ids. A prefix that is unique among these logs could be ambiguous among all.
        for entry in returned.entries { next.seen.merge(CompactVector(entry.replica, sequence: entry.sequence)) }
        next.searched = (applied, end.time)
        return next
    }
}
