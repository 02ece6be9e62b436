import CRDT
import Engine
import JSON

/// The state of one agent in a chat: a member, a former member, or an agent known only from messages.
///
/// Its membership and role are stored in the document `chat/<key>` (`ChatMembership`), and its receipts in `marks/<key>`:
///
/// | field | value |
/// |---|---|
/// | `r/<agent>/<log>` | 8 bytes, a read receipt: the hybrid clock time up to which the agent has read; then its `ReadEntries` |
/// | `d/<agent>/<log>` | 8 bytes, a delivery receipt: that time for messages that were sent to the agent |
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
    var readEntries = ReadEntries()
    /// The hybrid clock time up to which messages were delivered to the agent.
    var delivered: UInt64 = 0
    /// The fields from which `read` and `delivered` were computed. Some may have expired since.
    var receipts: [ReceiptField] = []

    /// The hybrid clock time at which the agent last joined or left.
    var changedAt: UInt64 { membership?.writtenAt ?? changed.time }
    var isMember: Bool { isAgent && membership?.isIn == true }

    /// The hybrid clock time up to which messages count as read, including messages from before the agent joined.
    var readThrough: UInt64 { membership?.isIn == true ? max(read, (membership?.sinceMs ?? 0) << 16) : read }
    /// The hybrid clock time up to which messages count as delivered. A read message is also delivered.
    var deliveredThrough: UInt64 { max(delivered, readThrough) }

    /// Whether the agent was not a member at a hybrid clock time, according to this node's state.
    func wasOut(at time: UInt64) -> Bool {
        guard let membership else { return true }
        if !membership.isIn, time > changedAt { return true }
        return membership.away.contains { $0.from < time && time < $0.to }
    }

    /// The hybrid clock time up to which the agent is known to have had no absence: `wasOut` is false for earlier
    /// times.
    var inThrough: UInt64 { membership == nil ? 0 : min(changedAt, membership?.away.first?.from ?? .max) }
}

/// The last write to a field of a participant's receipts that this node has read.
struct ReceiptField: Sendable {
    /// The key of the field's document, and its name.
    let key: Name, name: [UInt8]
    let stamp: HybridTimestamp
    let receipt: Receipt

    var text: String { String(decoding: name, as: UTF8.self) }

    func exists(_ tx: borrowing Transaction) -> Bool {
        tx.documents.value(of: text, in: DocumentKind.receipts.name(key)) != nil
    }
}

/// One field of the document `marks/<chat>`: an agent's read or delivery position, as recorded by one node.
struct Receipt: Sendable {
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
        guard let agent = Self.agent(in: field), let time = value.packedTime,
            let log = ReplicaID(
                text: String(decoding: field.extracting((agent.upperBound + 1)...).array, as: UTF8.self))
        else { return nil }
        isRead = field.range(after: Self.readPrefix) != nil
        guard isRead || field.range(after: Self.deliveredPrefix) != nil else { return nil }
        (self.agent, self.log, self.time) = (agent, log, time)
    }

    /// The range between a field's prefix and its last 17 bytes, which are a slash and a log's id.
    static func agent(in field: RawSpan) -> Range<Int>? { field.byteCount > 19 ? 2..<field.byteCount - 17 : nil }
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
