import CRDT
import Engine
import Gossip

/// Identifies a log entry across the cluster.
package struct EntryKey: Hashable, Comparable, BitwiseCopyable, Sendable {
    package let log: ReplicaID
    package let sequence: UInt64

    package init(log: ReplicaID, sequence: UInt64) { (self.log, self.sequence) = (log, sequence) }

    package init(_ name: EntryName) { self.init(log: name.log, sequence: name.sequence) }

    package static func < (a: Self, b: Self) -> Bool { (a.log, a.sequence) < (b.log, b.sequence) }
}

/// A message between an event's coordinator and a consumer's node.
enum GroupMessage: Equatable, Sendable {
    /// To the consumer's node: deliver this event to the session, and take it back at the deadline.
    case assign(EntryKey, attempt: UInt32, SessionID, deadlineMs: UInt64)
    /// To the coordinator: the event was not delivered, because the session is full or (`isGone`) not in the group.
    case reject(EntryKey, attempt: UInt32, SessionID, isGone: Bool)
    /// To the coordinator: the event was not delivered, because the session may not read it.
    case unreadable(EntryKey, attempt: UInt32, SessionID)
    /// To a coordinator that received a `reject`: the session can accept `room` more events.
    case free(SessionID, room: Int)
    /// To the coordinator, before a `reject`: the consumer's node no longer has the event in memory.
    case missing(EntryKey)
    /// To the coordinator: a consumer has acknowledged the event.
    case ack(EntryKey)
    /// To the coordinator: retry the event after the delay. Attempt 0 means the current one.
    case nack(EntryKey, attempt: UInt32, delayMs: UInt64)
    /// To the coordinator: the consumer is still working on the event, so start its deadline again.
    case renew(EntryKey, attempt: UInt32)
    /// To the consumer's node: the event is no longer assigned to its consumer.
    case revoke(EntryKey, attempt: UInt32)
    /// To the consumer's node, before an `assign`: the event itself, because that node may not have it in memory.
    case event(ArchivedEvent)
    /// To a node with an archive: respond with a `page` of these entries. `filter` is the hash of the group's filter, which can
    /// differ between nodes after a partition.
    case read(EntrySet, filter: UInt64)
    case page(BacklogPage, filter: UInt64)
}

/// A `groups` frame holds messages, one after another to its end:
///
/// | field | bytes | |
/// |---|---|---|
/// | group | varint length and UTF-8 | |
/// | message | 1 | 1 assign, 2 reject, 3 free, 4 ack, 5 nack, 6 revoke, 7 event, 8 read, 9 page, 10 missing, 11 unreadable, 12 renew |
/// | log, sequence | 8, varint | in 1, 2, 4, 5, 6 and 10 to 12 |
/// | attempt | varint | in 1, 2, 5, 6, 11 and 12 |
/// | session | varint | in 1, 2, 3 and 11 |
/// | rest | varint | 1: deadline in ms; 2: whether the session is gone; 3: room; 5: delay in ms |
/// | filter | 8 | in 8 and 9 |
/// | contents | | 7: an `ArchivedEvent`; 8: an `EntrySet`; 9: a `BacklogPage` |
extension GroupMessage {
    /// The maximum deadline or delay in a message, in milliseconds: one day.
    static let maximumMs = 86_400_000
    /// The delay before the next attempt if no consumer may read an event.
    static let unreadableDelayMs: UInt64 = 1_000

    func encode(_ group: String, into out: inout [UInt8]) {
        out.append(text: group)
        func head(_ type: UInt8, _ key: EntryKey, _ rest: UInt64...) {
            out.append(type)
            out.append(replica: key.log)
            out.append(varint: key.sequence)
            for number in rest { out.append(varint: number) }
        }
        switch self {
        case .assign(let key, let attempt, let session, let deadlineMs):
            head(1, key, UInt64(attempt), session.rawValue, deadlineMs)
        case .reject(let key, let attempt, let session, let isGone):
            head(2, key, UInt64(attempt), session.rawValue, isGone ? 1 : 0)
        case .unreadable(let key, let attempt, let session): head(11, key, UInt64(attempt), session.rawValue)
        case .free(let session, let room):
            out.append(3)
            out.append(varint: session.rawValue)
            out.append(varint: UInt64(room))
        case .missing(let key): head(10, key)
        case .ack(let key): head(4, key)
        case .nack(let key, let attempt, let delayMs): head(5, key, UInt64(attempt), delayMs)
        case .renew(let key, let attempt): head(12, key, UInt64(attempt))
        case .revoke(let key, let attempt): head(6, key, UInt64(attempt))
        case .event(let event):
            out.append(7)
            event.encode(into: &out)
        case .read(let entries, let filter):
            out.append(8)
            out.append(littleEndian: filter)
            entries.encode(into: &out)
        case .page(let page, let filter):
            out.append(9)
            out.append(littleEndian: filter)
            page.encode(into: &out)
        }
    }

    static func next(
        _ cursor: inout ByteCursor, _ bytes: RawSpan
    ) throws(DecodeError) -> (group: String, GroupMessage) {
        let group = try cursor.text(bytes, limit: GroupName.maximumBytes)
        let type = try cursor.u8(bytes)
        switch type {
        case 3:
            let session = SessionID(try cursor.varint(bytes))
            return (group, .free(session, room: try cursor.count(bytes, limit: GroupOptions.maximumInFlight)))
        case 7: return (group, .event(try ArchivedEvent(&cursor, bytes)))
        case 8:
            let filter = try cursor.u64(bytes)
            return (group, .read(try EntrySet(&cursor, bytes), filter: filter))
        case 9:
            let filter = try cursor.u64(bytes)
            return (group, .page(try BacklogPage(&cursor, bytes), filter: filter))
        default: break
        }
        let replica = try cursor.replica(bytes)
        let sequence = try cursor.varint(bytes)
        guard VersionVector.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
        let key = EntryKey(log: replica, sequence: sequence)
        if type == 4 { return (group, .ack(key)) }
        if type == 10 { return (group, .missing(key)) }
        let attempt = UInt32(try cursor.count(bytes, limit: 1 << 31))
        switch type {
        case 1:
            let session = SessionID(try cursor.varint(bytes))
            let deadlineMs = UInt64(try cursor.count(bytes, limit: maximumMs))
            return (group, .assign(key, attempt: attempt, session, deadlineMs: deadlineMs))
        case 2:
            let session = SessionID(try cursor.varint(bytes))
            return (group, .reject(key, attempt: attempt, session, isGone: try cursor.u8(bytes) == 1))
        case 5: return (group, .nack(key, attempt: attempt, delayMs: UInt64(try cursor.count(bytes, limit: maximumMs))))
        case 6: return (group, .revoke(key, attempt: attempt))
        case 11: return (group, .unreadable(key, attempt: attempt, SessionID(try cursor.varint(bytes))))
        case 12: return (group, .renew(key, attempt: attempt))
        default: throw .badValue(field: "group message")
        }
    }
}
