import CRDT
import Engine
import Gossip

/// The running delays of a group's nacks. They are stored with the group's progress, so that they outlast a takeover.
///
/// A record lists the log, the sequence number and the remaining milliseconds of each entry. Its reader subtracts the
/// record's age, so a wrong clock can at worst end a delay or start it again.
struct RetryDelays: Sendable {
    /// The prefix of the records in a group's document.
    static let prefix = "w/"
    /// A shorter delay is not worth a write.
    static let shortestMs: UInt64 = 2_000

    private var ends: [EntryKey: Instant] = [:]
    private(set) var isUnwritten = false

    var isEmpty: Bool { ends.isEmpty }

    func end(of key: EntryKey) -> Instant? { ends[key] }

    mutating func add(_ key: EntryKey, until end: Instant) { (ends[key], isUnwritten) = (end, true) }

    /// Forgets the delays that are over, and those of entries that need no further delivery.
    mutating func prune(now: Instant, isSettled: (EntryKey) -> Bool) {
        if !ends.isEmpty { ends = ends.filter { $0.value > now && !isSettled($0.key) } }
    }

    /// Adds the delays of a record.
    mutating func merge(_ record: RawSpan, ageMs: UInt64, now: Instant) throws(DecodeError) {
        var cursor = ByteCursor(record)
        while cursor.remaining > 0 {
            let key = EntryKey(log: ReplicaID(try cursor.u64(record)), sequence: try cursor.varint(record))
            let leftMs = min(try cursor.varint(record), UInt64(GroupMessage.maximumMs))
            guard leftMs > ageMs else { continue }
            ends[key] = max(ends[key] ?? now, now.advanced(milliseconds: leftMs - ageMs))
        }
    }

    /// A record of the longest delays, up to as many as a log can have open entries. Call `prune` first.
    mutating func takeRecord(now: Instant) -> [UInt8] {
        isUnwritten = false
        var record: [UInt8] = []
        for (key, end) in ends.sorted(by: { ($0.value, $0.key) > ($1.value, $1.key) }).prefix(Settled.maximumOpen) {
            record.append(littleEndian: key.log.rawValue)
            record.append(varint: key.sequence)
            record.append(varint: end.milliseconds(since: now))
        }
        return record
    }
}
