import CRDT
import Engine

/// The messages of one chat as log positions, in stamp order. Used to page through history and to count unread
/// messages.
///
/// Nearly all messages arrive in order and are appended; a late one is inserted into a chunk of at most 1,024. Unread
/// counts use one summary per chunk, which is rebuilt after the chunk changes. A message takes 32 bytes, and up to 12
/// more in a summary if all senders and receivers of its chunk differ.
struct ChatTimeline: Sendable {
    struct Entry: BitwiseCopyable, Sendable {
        let position: Int
        /// The time part of the message's hybrid timestamp. The other part, the replica id, is looked up in the log
        /// when needed to break a tie.
        let time: UInt64
        /// See `ChatGenerations`.
        let generation: UInt64
        /// The sender's number among the chat's participants.
        let sender: UInt32
        private var packed: UInt32

        private static let nobody: UInt32 = 1 << 29 - 1

        init(
            position: Int, time: UInt64, generation: UInt64, sender: Int, receiver: Int?, of view: EventView,
            isCopy: Bool
        ) {
            self.position = position
            self.time = time
            self.generation = generation
            self.sender = UInt32(sender)
            packed = (receiver.map { UInt32($0) } ?? Self.nobody)
            if view.isImported { packed |= 1 << 29 }
            if view.isPrivate { packed |= 1 << 30 }
            self.isCopy = isCopy
        }

        /// The recipient's participant number.
        var receiver: Int? { packed & Self.nobody == Self.nobody ? nil : Int(packed & Self.nobody) }
        /// All members have read an `ImportedEvent`, and its time says nothing about its sender's membership.
        var isImported: Bool { packed & 1 << 29 != 0 }
        /// Only its sender and its receiver may see it.
        var isPrivate: Bool { packed & 1 << 30 != 0 }
        /// Whether this is a duplicate: another node accepted a message with the same id, and that copy is the one that
        /// clients see.
        var isCopy: Bool {
            get { packed & 1 << 31 != 0 }
            set { packed = newValue ? packed | 1 << 31 : packed & ~(1 << 31) }
        }
    }

    /// The number of messages in a chunk that one participant sent, or received privately.
    private struct Share: BitwiseCopyable, Sendable {
        let participant: UInt32
        let count: UInt32
    }

    /// Cached message counts of one chunk. They give a member's unread count without a scan of the entries.
    private struct Summary: Sendable {
        /// Messages that all members may read.
        var shared = 0
        /// Shared messages by sender.
        var own: ContiguousArray<Share> = []
        /// Private messages by receiver.
        var direct: ContiguousArray<Share> = []
        /// `LogReader.removalCount` when the counts were made.
        var removals = 0
    }

    private struct Chunk: Sendable {
        var entries = ContiguousArray<Entry>()
        var summary: Summary?
    }

    private static let chunkSize = 1_024
    private var chunks: ContiguousArray<Chunk> = []
    /// The number of entries, including duplicates and some that the log has dropped.
    private(set) var count = 0

    // MARK: - Changing

    mutating func insert(_ entry: Entry, _ log: borrowing LogReader) {

        count += 1
        guard let last = chunks.last?.entries.last, Self.isBefore(entry, last, log) else {
            if chunks.last.map({ $0.entries.count >= Self.chunkSize }) ?? true { chunks.append(Chunk()) }
            chunks[chunks.count - 1].entries.append(entry)
            return chunks[chunks.count - 1].summary = nil
        }
        var chunk = chunks.count - 1
        while chunk > 0, Self.isBefore(entry, chunks[chunk].entries[0], log) { chunk -= 1 }
        let at = chunks[chunk].entries.partitionPoint { Self.isBefore(entry, $0, log) }
        chunks[chunk].entries.insert(entry, at: at)
        chunks[chunk].summary = nil
        guard chunks[chunk].entries.count > Self.chunkSize else { return }
        let half = Chunk(entries: ContiguousArray(chunks[chunk].entries[(Self.chunkSize / 2)...]))
        chunks[chunk].entries.removeSubrange((Self.chunkSize / 2)...)
        chunks.insert(half, at: chunk + 1)
    }

    /// Caches the message counts of the previous chunk when a new chunk begins, so that the first unread count after
    /// many messages is cheap.
    mutating func sumFull(_ log: borrowing LogReader, _ isHidden: (Entry) -> Bool) {
        let full = chunks.count - 2
        guard full >= 0, chunks[full + 1].entries.count == 1, chunks[full].summary == nil else { return }
        chunks[full].summary = Self.sum(chunks[full].entries, log, isHidden)
    }

    private static func isBefore(_ a: Entry, _ b: Entry, _ log: borrowing LogReader) -> Bool {
        if a.time != b.time { return a.time < b.time }
        guard log.hasStamp(at: a.position), log.hasStamp(at: b.position) else {
            return a.position < b.position
        }
        return log.stamp(at: a.position) < log.stamp(at: b.position)
    }

    mutating func set(_ position: Int, _ time: UInt64, isCopy: Bool) {
        guard let (chunk, entry) = find(position, time) else { return }
        chunks[chunk].entries[entry].isCopy = isCopy
        chunks[chunk].summary = nil
    }

    /// Sets the duplicate flag of every message that is still in the log.
    mutating func setCopies(_ log: borrowing LogReader, isCopy: (Int) -> Bool) {
        for chunk in chunks.indices {
            for (at, entry) in chunks[chunk].entries.enumerated() where log.holds(entry.position) {
                guard entry.isCopy != isCopy(entry.position) else { continue }
                chunks[chunk].entries[at].isCopy.toggle()
                chunks[chunk].summary = nil
            }
        }
    }

    /// Invalidates the cached message counts of all chunks from a hybrid clock time on. Call it when a participant's
    /// membership history has changed.
    mutating func recount(from time: UInt64) {
        for chunk in firstChunk(reaching: time)..<chunks.count { chunks[chunk].summary = nil }
    }

    /// Removes all messages that the log has dropped.
    mutating func sweep(_ log: borrowing LogReader) {
        guard chunks.contains(where: { $0.entries.contains { !log.holds($0.position) } }) else { return }
        var kept = ChatTimeline()
        for chunk in chunks {
            for entry in chunk.entries where log.holds(entry.position) { kept.insert(entry, log) }
        }
        self = kept
    }

    // MARK: - Reading

    /// The entry of a message, by its position and hybrid clock time.
    func entry(at position: Int, _ time: UInt64) -> Entry? {
        find(position, time).map { chunks[$0.chunk].entries[$0.entry] }
    }

    private func find(_ position: Int, _ time: UInt64) -> (chunk: Int, entry: Int)? {
        var chunk = firstChunk(reaching: time)
        while chunk < chunks.count, chunks[chunk].entries[0].time <= time {
            let count = chunks[chunk].entries.count
            var entry = chunks[chunk].entries[..<count].partitionPoint { $0.time >= time }
            while entry < count, chunks[chunk].entries[entry].time == time {
                if chunks[chunk].entries[entry].position == position { return (chunk, entry) }
                entry += 1
            }
            chunk += 1
        }
        return nil
    }

    /// Calls `body` with the entries up to a hybrid clock time (nil: all), the newest first, until it returns false.
    func descending(from time: UInt64?, _ body: (Entry) -> Bool) {
        let time = time ?? .max
        for chunk in chunks[..<chunks.partitionPoint { $0.entries[0].time > time }].reversed() {
            for entry in chunk.entries.reversed() where entry.time <= time && !body(entry) { return }
        }
    }

    /// Calls `body` with the entries from a hybrid clock time on, the oldest first, until it returns false.
    func ascending(from time: UInt64, _ body: (Entry) -> Bool) {
        for chunk in chunks[firstChunk(reaching: time)...] {
            for entry in chunk.entries where entry.time >= time && !body(entry) { return }
        }
    }

    /// Counts a participant's unread messages after the hybrid clock time `mark`. Excludes its own messages, private
    /// messages to others, and hidden messages.
    mutating func unread(
        by participant: Int, after mark: UInt64, _ log: borrowing LogReader, _ isHidden: (Entry) -> Bool
    ) -> Int {
        var unread = 0
        let reader = UInt32(participant)
        for chunk in firstChunk(reaching: mark == .max ? mark : mark + 1)..<chunks.count {
            if chunks[chunk].entries[0].time > mark {
                let known = chunks[chunk].summary.flatMap { $0.removals == log.removalCount(of: .chat) ? $0 : nil }
                let sum = known ?? Self.sum(chunks[chunk].entries, log, isHidden)
                chunks[chunk].summary = sum
                unread += sum.shared - Self.share(of: reader, in: sum.own) + Self.share(of: reader, in: sum.direct)
            } else {
                for entry in chunks[chunk].entries
                where entry.time > mark && !entry.isCopy && entry.sender != reader
                    && (!entry.isPrivate || entry.receiver == participant) && log.holds(entry.position)
                    && !isHidden(entry)
                { unread += 1 }
            }
        }
        return unread
    }

    private static func sum(
        _ entries: ContiguousArray<Entry>, _ log: borrowing LogReader, _ isHidden: (Entry) -> Bool
    ) -> Summary {
        var summary = Summary(removals: log.removalCount(of: .chat))
        var own: [UInt32] = []
        var direct: [UInt32] = []
        for entry in entries where !entry.isCopy && log.holds(entry.position) && !isHidden(entry) {
            if !entry.isPrivate {
                summary.shared += 1
                own.append(entry.sender)
            } else if let receiver = entry.receiver, receiver != entry.sender {
                direct.append(UInt32(receiver))
            }
        }
        summary.own = shares(&own)
        summary.direct = shares(&direct)
        return summary
    }

    private static func shares(_ participants: inout [UInt32]) -> ContiguousArray<Share> {
        participants.sort()
        var shares = ContiguousArray<Share>()
        var start = 0
        for at in participants.indices where at + 1 == participants.count || participants[at + 1] != participants[at] {
            shares.append(Share(participant: participants[at], count: UInt32(at + 1 - start)))
            start = at + 1
        }
        return shares
    }

    private static func share(of participant: UInt32, in shares: ContiguousArray<Share>) -> Int {
        let at = shares.partitionPoint { $0.participant >= participant }
        return at < shares.count && shares[at].participant == participant ? Int(shares[at].count) : 0
    }

    /// The first chunk that may hold an entry of this time or later.
    private func firstChunk(reaching time: UInt64) -> Int {
        chunks.partitionPoint { ($0.entries.last?.time ?? 0) >= time }
    }

}
