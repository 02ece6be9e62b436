import CRDT
import Gossip
import JSON

/// The progress of a client that is replaying the events that it missed since it was last connected to any node.
package struct Resume: Sendable {
    /// The cursor that the client sent.
    package let seen: CompactVector
    /// When the client sent the cursor.
    package let since: Instant
    /// The entries that the client has: `seen` resolved to the logs known here, plus the entries sent until the replay
    /// was last suspended.
    package var covered: VersionVector
    /// The log position at which the replay starts. The client has seen every earlier entry, or retention has dropped
    /// it.
    package var first: Int
    /// Entries before this position have been scanned.
    package var through: Int
    /// The scanned positions to send, in order. `at` is the index of the next one.
    package var positions: [Int] = []
    package var at = 0
    /// Whether the replay has used up its budget and waits for the client to drain its output.
    var isWaiting = false
    /// Bytes sent since the client last drained its output.
    var sentBytes = 0
    /// work units (`Meter` steps) spent on this replay since the client last drained its output.
    package var steps = 0
    /// Entries that retention dropped before the client saw them. The client has been notified.
    package var gaps: [Gap] = []
    /// Logs in the cursor that no node knows any more. Their later entries are lost.
    package var lost: [CompactVector.Entry] = []
    /// When further entries in the cursor first appeared to be lost. The peers are polled before they are given up.
    var seemsLostSince: Instant?

    /// Whether the client may need events from the archive before it continues in the log, and the progress there.
    var needsArchive = false
    var replay: ArchiveReplay?
    /// The entries that were already lost when the replay began, or that the client has been notified of since.
    var reported = EntrySet()
    /// The other copies of the events that were sent from the archive. They are skipped in the log too, where the id of
    /// the archived copy may be forgotten.
    var duplicates: Set<EntryName> = []

    static let maximumDuplicates = 65_536

    /// Entries of one log that are no longer kept.
    package struct Gap: Equatable, Sendable {
        package let replica: ReplicaID
        package let from: UInt64
        package let to: UInt64

        /// The ranges of a set. If there are very many, each log gets one range that spans its own.
        static func list(_ entries: EntrySet) -> [Gap] {
            let ranges = entries.list
            return ranges.reduce(into: []) { gaps, range in
                let joins = ranges.count > 256 && gaps.last?.replica == range.replica
                gaps.append(
                    Gap(replica: range.replica, from: joins ? gaps.removeLast().from : range.from, to: range.to))
            }
        }
    }

    /// Continues in the log at this position.
    mutating func restart(at position: Int) {
        (first, through, positions, at, needsArchive) = (position, position, [], 0, false)
    }

    /// The cursor of a client that is behind the oldest entry in memory.
    func archiveCursor(_ log: borrowing ReplicatedLog) -> CompactVector {
        var cursor = CompactVector(covered.entries.count > 16 ? log.shortened(covered) : covered)
        cursor.merge(seen)
        return cursor
    }

    /// The first position that has been neither sent nor skipped.
    package var next: Int { at < positions.count ? positions[at] : through }

    /// The client's current cursor.
    func cursorText(_ log: borrowing ReplicatedLog) -> [UInt8] {
        var text: [UInt8] = []
        guard !needsArchive, next >= log.start else {
            archiveCursor(log).encode(into: &text)
            return text
        }
        var shown = log.seen(through: next - 1)
        // Cursors normally omit logs that have ended (retired logs). If the client's old cursor names one, keep it and
        // advance its sequence number. Otherwise a node that does not know that the log has ended would send the rest
        // of it again.
        if seen.entries.contains(where: { !$0.isNamed(in: shown) }) {
            for entry in log.expanded(shown).entries where seen.entries.contains(where: { $0.matches(entry.replica) }) {
                shown.advance(entry.replica, to: entry.sequence)
            }
        }
        var cursor = CompactVector(shown)
        cursor.merge(seen)
        if cursor.isTooLong {
            let position = log.seen(through: next - 1)
            cursor.shorten(keepingBeyond: position, implying: log.expanded(position))
        }
        cursor.encode(into: &text)
        return text
    }
}

extension CompactVector {
    /// Makes the cursor of a client fit that has been ahead of its nodes for long, and so has collected every log that was
    /// retired meanwhile. Drops only logs that the node's own cursor (`position`) omits but implies, if that is enough.
    mutating func shorten(keepingBeyond position: VersionVector, implying implied: VersionVector) {
        shorten { $0.isNamed(in: position) || !$0.isRead(in: implied) }
    }
}

extension Resume {
    /// The replay of a client that has seen all entries before a position.
    init(at position: Int, in log: borrowing ReplicatedLog, now: Instant) {
        let seen = log.seen(through: position - 1)
        self.init(
            seen: CompactVector(seen), since: now, covered: log.expanded(seen), first: position, through: position)
    }

    /// Whether the client has seen the entry at a position.
    package func covers(_ position: Int, _ log: borrowing ReplicatedLog) -> Bool {
        let record = log.record(at: position)
        return covered[log.replica(in: Int(record.slot))] >= record.sequence
    }
}

/// The next thing that a service has to do for a resuming client.
package enum ResumeStep {
    /// Nothing: the client has caught up, or must first read the events already sent.
    case done
    /// Call `Connections.add(missed:to:)` with the positions of private events from here on that the client may see.
    case needsPositions(from: Int)
    /// Send the private event at this position with `Connections.sendMissed`, unless the client has seen it.
    case show(position: Int)
    /// Send this private event with `Connections.sendMissed`, if the client may see it.
    case showArchived(ArchivedEvent)
}
