import CRDT
import JSON

/// The state of one agent in a chat: a member, a former member, or an agent known only from messages.
///
/// Its membership and role are stored in the document `chat/<key>` (`ChatMembership`), and its receipts in `marks/<key>`:
///
/// | field | value |
/// |---|---|
/// | `r/<agent>/<log>` | 8 bytes, a read receipt: the hybrid clock time up to which the agent has read |
/// | `d/<agent>/<log>` | 8 bytes, a delivery receipt: the same for messages that were sent to the agent |
struct Participant: Sendable {
    /// Nil if this node knows of no current or past membership.
    var membership: ChatMembership?
    /// When the membership was written.
    var changed = HybridTimestamp(time: 0, replica: ReplicaID(0))
    var role: ChatRole?
    var roleStamp = HybridTimestamp(time: 0, replica: ReplicaID(0))
    /// Whether the agent is registered. Only maintained for agents that have a membership.
    var isAgent = false
    /// The hybrid clock time of the agent's earliest message in the chat.
    var firstMessage = UInt64.max
    /// The same for its latest message that is not imported; 0 if this node has indexed none.
    var lastMessage: UInt64 = 0
    /// The hybrid clock time up to which the agent has marked messages as read.
    var read: UInt64 = 0
    /// The hybrid clock time up to which messages were delivered to the agent.
    var delivered: UInt64 = 0

    var isMember: Bool { isAgent && membership?.isIn == true }

    /// The hybrid clock time up to which messages count as read, including messages from before the agent joined.
    var readThrough: UInt64 { membership?.isIn == true ? max(read, (membership?.sinceMs ?? 0) << 16) : read }
    /// The hybrid clock time up to which messages count as delivered. A read message is also delivered.
    var deliveredThrough: UInt64 { max(delivered, readThrough) }

    /// Whether the agent was not a member at a hybrid clock time, according to this node's state.
    func wasOut(at time: UInt64) -> Bool {
        guard let membership else { return true }
        if !membership.isIn, time > changed.time { return true }
        return membership.away.contains { $0.from < time && time < $0.to }
    }

    /// The hybrid clock time up to which the agent is known to have had no absence: `wasOut` is false for earlier
    /// times.
    var inThrough: UInt64 { membership == nil ? 0 : min(changed.time, membership?.away.first?.from ?? .max) }
}

/// One field of the document `marks/<chat>`: an agent's read or delivery position, as recorded by one node.
struct Receipt {
    static let readPrefix = "r/"
    static let deliveredPrefix = "d/"

    /// True for a read receipt, false for a delivery receipt.
    let isRead: Bool
    /// The byte range of the agent's name within the field name.
    let agent: Range<Int>
    /// The id of the log, and thus the node, that wrote the receipt.
    let log: ReplicaID
    /// The hybrid clock time up to which messages were read or delivered.
    let time: UInt64

    /// Nil for a malformed field.
    init?(_ field: RawSpan, _ value: RawSpan) {
        let nameEnd = field.byteCount - 17
        guard nameEnd > 2, let time = value.packedTime,
            let log = ReplicaID(text: String(decoding: field.extracting((nameEnd + 1)...).array, as: UTF8.self))
        else { return nil }
        isRead = field.range(after: Self.readPrefix) != nil
        guard isRead || field.range(after: Self.deliveredPrefix) != nil else { return nil }
        (agent, self.log, self.time) = (2..<nameEnd, log, time)
    }
}

extension RawSpan {
    /// The range of the bytes after a prefix; nil if the bytes do not start with it.
    func range(after prefix: String) -> Range<Int>? {
        let count = prefix.utf8.count
        guard byteCount >= count, withUnsafeBytes({ $0.prefix(count).elementsEqual(prefix.utf8) }) else { return nil }
        return count..<byteCount
    }

    /// Decodes a hybrid clock time (`HybridTimestamp.time`) from 8 bytes; nil if there are too few.
    var packedTime: UInt64? {
        var cursor = ByteCursor(self)
        return try? cursor.u64(self)
    }
}
