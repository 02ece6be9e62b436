import CRDT
import JSON

/// What is known of one agent in a chat, whether it is a member, was one, or only wrote there.
///
/// The documents `chat/<id>` and `marks/<id>` say it:
///
/// | field | value |
/// |---|---|
/// | `member/<agent>` | JSON `{in, since, by?, why?, away}`. Stays when the agent leaves: since when it is out |
/// | `role/<agent>` | JSON text. Makes nobody a member |
/// | `r/<agent>/<log>` | 8 bytes, a read receipt: the packed time up to which the agent has read |
/// | `d/<agent>/<log>` | 8 bytes, a delivery receipt: the same for messages that were sent to the agent |
struct Participant: Sendable {
    /// Why an agent is out of the chat.
    enum Absence: String, CaseIterable { case left, removed, retired }

    /// The value of `member/<agent>`.
    struct Membership: JSONRecord {
        var isIn = false
        /// When the agent joined or left, in milliseconds since the Unix epoch.
        var sinceMs: UInt64 = 0
        /// The agent that added or removed it; nil for itself or an operator.
        var by: Name?
        var absence: Absence?
        /// Earlier absences as packed times, the latest last.
        var away: [(from: UInt64, to: UInt64)] = []

        static let maximumAway = 64

        private static let packedTime = JSONType<String>.text(bytes: 16...16).converting(
            expecting: "16 hexadecimal digits", read: { UInt64($0, radix: 16) },
            write: { time in
                var digits: [UInt8] = []
                digits.append(hex: time, digits: 16)
                return Name(bytes: digits).text
            })
        private static let period = JSONType<[UInt64]>.list(of: packedTime, count: 2...2)
            .converting(read: { (from: $0[0], to: $0[1]) }, write: { [$0.from, $0.to] })

        static let fields: [JSONField<Self>] = [
            .required("in", \.isIn, .bool), .required("since", \.sinceMs, .count),
            .field("by", \.by, .optional(.anyName)).omittingNull,
            .field("why", \.absence, .optional(.choice)).omittingNull,
            .field("away", \.away, .list(of: period, count: 0...maximumAway)),
        ]
    }

    /// Nil for an agent that never was a member, as far as this node has read.
    var membership: Membership?
    /// When the membership was written.
    var changed = HybridTimestamp(time: 0, replica: ReplicaID(0))
    var role: ChatRole?
    var roleStamp = HybridTimestamp(time: 0, replica: ReplicaID(0))
    /// The agent was introduced and has not retired. Kept up to date for agents with a membership.
    var isAgent = false
    /// The packed time of its earliest message.
    var firstMessage = UInt64.max
    /// The packed time up to which it said that it has read.
    var read: UInt64 = 0
    /// The packed time up to which messages were delivered to it.
    var delivered: UInt64 = 0

    var isMember: Bool { isAgent && membership?.isIn == true }

    /// The packed time up to which it has nothing left to read: messages from before it came count as read.
    var readThrough: UInt64 { membership?.isIn == true ? max(read, (membership?.sinceMs ?? 0) << 16) : read }
    /// The same for delivery; what it has read was delivered to it, too.
    var deliveredThrough: UInt64 { max(delivered, readThrough) }

    /// Whether it was no member at a packed time, as far as this node has read.
    func wasOut(at time: UInt64) -> Bool {
        guard let membership else { return true }
        if !membership.isIn, time > changed.time { return true }
        return membership.away.contains { $0.from < time && time < $0.to }
    }

    /// The packed time up to which `wasOut` is false, whatever the membership says.
    var inThrough: UInt64 { membership == nil ? 0 : min(changed.time, membership?.away.first?.from ?? .max) }
}

/// One field of the document `marks/<chat>`: how far an agent has come, as one node knows.
struct Receipt {
    static let readPrefix = "r/"
    static let deliveredPrefix = "d/"

    /// The agent has read so far; else messages were delivered so far.
    let isRead: Bool
    /// Where the agent's name lies in the field's.
    let agent: Range<Int>
    /// The log that wrote it.
    let log: ReplicaID
    /// A packed time.
    let time: UInt64

    /// Nil for a field that no node writes.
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
    /// Where the bytes after a prefix lie; nil if these begin otherwise.
    func range(after prefix: String) -> Range<Int>? {
        let count = prefix.utf8.count
        guard byteCount >= count, withUnsafeBytes({ $0.prefix(count).elementsEqual(prefix.utf8) }) else { return nil }
        return count..<byteCount
    }

    /// The packed time that a field of 8 bytes holds.
    var packedTime: UInt64? {
        var cursor = ByteCursor(self)
        return try? cursor.u64(self)
    }
}
