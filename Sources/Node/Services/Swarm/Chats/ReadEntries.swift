import CRDT
import Engine
import JSON

/// Tells which of the messages before a member's read mark it has really had.
///
/// The mark is a time, and a heal brings messages that are older than it. Such a *late* message stays unread until `seen`
/// covers it. Both parts only rise, so receipts merge. They follow the time in a read receipt, where a node of the
/// previous release ignores them.
struct ReadEntries: Equatable, Sendable {
    /// Beyond this many logs, `seen` is replaced by the vector of a node, which omits ended logs.
    static let maximumLogs = 64

    /// All messages up to this hybrid time count as read.
    var floor: UInt64 = 0
    var seen = CompactVector()

    init() {}

    /// Reads the end of a receipt. One that has only a time covers all messages up to it.
    init(receipt value: RawSpan, time: UInt64) {
        floor = time
        guard value.byteCount > 16, let stored = value.extracting(8..<16).packedTime,
            let seen = try? CompactVector(text: value.extracting(16..<value.byteCount))
        else { return }
        (floor, self.seen) = (stored, seen)
    }

    func encode(into out: inout [UInt8]) {
        out.append(littleEndian: floor)
        seen.encode(into: &out)
    }

    mutating func merge(_ other: ReadEntries) {
        floor = max(floor, other.floor)
        seen.merge(other.seen)
    }
}

extension Chat {
    /// The entries among which a member's late messages are; nil if there can be none. Call `readReceipts` first.
    func lateEntries(of participant: Int, _ log: borrowing LogReader) throws(NodeError) -> UnseenEntries? {
        let reader = self[participant]
        let joined = (reader.membership?.sinceMs ?? 0) << 16
        let earliest = max(max(reader.readEntries.floor, joined) &+ 1, createdAt)
        guard earliest <= reader.read else { return nil }
        let unseen = try log.unseen(after: FeedCursor(seen: reader.readEntries.seen), from: earliest)
        return unseen.start <= reader.read ? unseen : nil
    }

    /// A member's late messages that are in memory.
    func lateMessages(for participant: Int, _ log: borrowing LogReader) -> [ChatTimeline.Entry] {
        guard let unseen = try? lateEntries(of: participant, log) else { return [] }
        var late: [ChatTimeline.Entry] = []
        timeline.ascending(from: unseen.start) { entry in
            guard entry.time <= self[participant].read else { return false }
            if !entry.isCopy, log.holds(entry.position), unseen.contains(FoundEvent(at: entry.position, log), log) {
                late.append(entry)
            }
            return true
        }
        return late
    }

    /// What a member has read once it marks the messages up to a time. `given` is the cursor after those messages.
    /// Without it, the mark covers the messages that this node has.
    func readEntries(of participant: Int, marking time: UInt64, given: FeedCursor?, _ log: borrowing LogReader)
        -> ReadEntries
    {
        var entries = self[participant].readEntries
        if let given {
            entries.seen.merge(given.seen)
        } else if time <= self[participant].read {
            for entry in lateMessages(for: participant, log) where entry.time <= time {
                let name = log.name(ofEntryAt: entry.position)
                entries.seen.merge(CompactVector(name.log, sequence: name.sequence))
            }
        }
        if given == nil && time > self[participant].read || entries.seen.entries.count > ReadEntries.maximumLogs {
            let applied = log.cursor(FeedCursor(seen: entries.seen), after: [], end: nil).seen
            entries.seen = ending(applied, beforeMessagesAfter: max(time, self[participant].read), log)
        }
        return entries
    }

    /// Lowers a vector to exclude the messages after a time. A later mark on the other side of a partition would otherwise
    /// make them count as read. It looks at a limited number, because a mark must stay cheap.
    private func ending(_ vector: CompactVector, beforeMessagesAfter time: UInt64, _ log: borrowing LogReader)
        -> CompactVector
    {
        var (first, remaining) = ([ReplicaID: UInt64](), 1_024)
        timeline.ascending(from: time + 1) { entry in
            remaining -= 1
            guard log.holds(entry.position) else { return remaining > 0 }
            let name = log.name(ofEntryAt: entry.position)
            // An empty position would no longer imply the log's predecessors.
            if first[name.log] == nil { first[name.log] = max(2, name.sequence) }
            return remaining > 0
        }
        var lowered = vector.split { entry in first.keys.contains(where: entry.matches) }.others
        for (id, sequence) in first { lowered.merge(CompactVector(id, sequence: sequence - 1)) }
        return lowered
    }
}
