import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension DocumentKind {
    /// An agent's `Mailbox`. The key is the agent's name as canonical JSON text, which is how events store it.
    static let mailbox = DocumentKind(rawValue: "mailbox")
}

/// The direct messages of one agent, and the record of which ones were taken.
///
/// The document `mailbox/<agent>` is the same at every node:
///
/// | field | value |
/// |---|---|
/// | `owner` | 8 bytes: the coordinator, which assigns messages to clients as long as it is present |
/// | `o/<log>` | 8 bytes: the hybrid clock time at which that log's node opened the mailbox; the earliest counts |
/// | `p/<log>/<node>`, plus `/<its log>` after a restart | `Settled`: taken or dropped messages; the union counts |
/// | `p/<log>/all/<writer's log>` | a copy of that union, written when the mailbox is renewed |
/// | `d/<node>` | varint: how many messages that node has dropped because the mailbox was full; the sum counts |
/// | `r/<node>` | varint: how many of all drops a receiver has been told of; the highest counts |
/// | `l/<node>` | `MessageLeases`: the leases that this node has written |
/// | `unclaimed` | until the agent uses the mailbox: the subject of its only sender, or nothing if there are several |
struct Mailbox: Sendable {
    /// One message, by its position in the log of this node.
    struct Entry: BitwiseCopyable, Sendable {
        let position: Int
        /// The time part of the message's hybrid timestamp.
        let time: UInt64
        /// The XXH64 hashes of the sender's and the receiver's names, as the message's JSON spells them.
        let sender: UInt64
        let receiver: UInt64
        /// The hash of the owner that is charged for it. Unlike the sender's name, a caller cannot choose that.
        let owner: UInt64
        let type: MessageType
        let priority: UInt8
        /// Whether other nodes have accepted the same message, for example after a client's retry. Taking any copy
        /// takes all of them.
        var hasCopies: Bool
        /// Whether this is the copy of its message that the mailbox offers. Set by `Mailbox.waiting`.
        var isOffered = false

        static func hash(_ agent: Name) -> UInt64 { XXH64.hash(agent.bytes.span.bytes) }
    }

    /// When the mailbox was opened, as a hybrid clock time; nil if it is not open. Earlier messages do not belong to
    /// it.
    private(set) var opened: UInt64?
    /// The node that the document names as coordinator.
    private(set) var coordinator: ReplicaID?
    /// The messages that were taken or dropped, by log.
    private(set) var settled: [ReplicaID: Settled] = [:]
    private(set) var dropped = 0
    private(set) var reportedDrops = 0
    private(set) var leases = MessageLeases()
    /// Messages addressed only to this agent, in timestamp order.
    var direct: [Entry] = []
    var sent = 0
    var received = 0

    static let coordinatorField = "owner"
    static let unclaimedField = "unclaimed"
    static let openedPrefix = "o/"
    static let settledPrefix = "p/"
    static let droppedPrefix = "d/"
    static let reportedPrefix = "r/"

    mutating func read(_ agent: Name, _ documents: DocumentMap) {
        (opened, coordinator, dropped, settled) = (nil, nil, 0, [:])
        (reportedDrops, leases) = (0, MessageLeases())
        let name = DocumentKind.mailbox.name(agent)
        guard documents.exists(name) else { return }
        opened = .max
        for field in documents.fields(of: name) {
            let value = field.value.span.bytes
            var cursor = ByteCursor(value)
            if field.name == Self.coordinatorField {
                coordinator = try? cursor.replica(value)
            } else if field.name.dropping(prefix: Self.openedPrefix) != nil {
                opened = min(opened ?? .max, (try? cursor.u64(value)) ?? .max)
            } else if field.name.dropping(prefix: Self.droppedPrefix) != nil {
                dropped += Int(truncatingIfNeeded: min((try? cursor.varint(value)) ?? 0, 1 << 40))
            } else if field.name.dropping(prefix: Self.reportedPrefix) != nil {
                reportedDrops = max(reportedDrops, Int(min((try? cursor.varint(value)) ?? 0, 1 << 40)))
            } else if field.name.dropping(prefix: MessageLeases.prefix) != nil {
                try? leases.merge(field: value)
            } else if let rest = field.name.dropping(prefix: Self.settledPrefix), let part = try? Settled(value),
                let log = ReplicaID(text: String(rest.prefix { $0 != "/" }))
            {
                settled[log, default: Settled()].merge(part)
            }
        }
        leases.keep { [settled] entry, _ in settled[entry.log]?.isSettled(entry.sequence) != true }
    }

    /// Whether messages that were excluded in an `earlier` state of this mailbox may be waiting again, because the
    /// opening time moved back or a message is no longer marked as taken.
    func mayRestoreMessages(since earlier: Mailbox) -> Bool {
        guard let opened else { return false }
        return opened < earlier.opened ?? .max
            || earlier.settled.contains { log, before in
                var now = settled[log] ?? Settled()
                return now.merge(before)
            }
    }

    /// Returns the entries that belong to the mailbox and were neither taken nor dropped, including copies.
    func waiting(_ entries: [Entry], _ tx: borrowing Transaction) -> [Entry] {
        guard let opened else { return [] }
        return entries.filter { $0.time >= opened && tx.events.holds($0.position) && !isSettled($0, tx) }
            .map { entry in
                var entry = entry
                entry.isOffered = Self.isFirstCopy(at: entry.position, since: opened, tx)
                return entry
            }
    }

    /// Whether a copy of a message is the first one since the mailbox was opened. The canonical copy may be older than
    /// the mailbox. It is not pinned then, so the result must not depend on whether this node still knows it.
    private static func isFirstCopy(at position: Int, since opened: UInt64, _ tx: borrowing Transaction) -> Bool {
        if tx.events.index.isCanonical(position) { return true }
        let stamp = tx.events.stamp(at: position)
        for copy in tx.events.copies(of: position) {
            let other = tx.events.stamp(at: copy)
            if other.time >= opened, other < stamp { return false }
        }
        return true
    }

    /// Whether a message was taken or dropped, as far as this node knows.
    func isSettled(_ entry: Entry, _ tx: borrowing Transaction) -> Bool {
        func isSettled(_ position: Int) -> Bool { hasReceipt(at: position, tx) }
        return isSettled(entry.position)
            || entry.hasCopies && tx.events.copies(of: entry.position).contains(where: isSettled)
    }

    /// Whether this very copy of a message is recorded as taken or dropped.
    func hasReceipt(at position: Int, _ tx: borrowing Transaction) -> Bool {
        hasReceipt(for: tx.events.name(ofEntryAt: position), tx)
    }

    func hasReceipt(for name: EntryName, _ tx: borrowing Transaction) -> Bool {
        settled[name.log]?.isSettled(name.sequence) == true || Receipts.isExpired(name.log, name.sequence, tx)
    }
}

extension Mailbox.Entry {
    /// Builds the index entry of a stored message. Returns nil if a required field is missing.
    init?(_ fields: MessageFields, _ json: RawSpan, at position: Int, hasCopies: Bool, _ tx: borrowing Transaction) {
        guard let sender = fields[.sender], let receiver = fields[.receiver],
            let type = fields[.messageType]
        else { return nil }
        self.init(
            position: position, time: tx.events.stamp(at: position).time,
            sender: XXH64.hash(json.extracting(sender.inner)), receiver: XXH64.hash(json.extracting(receiver.inner)),
            owner: Self.hash(tx.events.sender(at: position).key),
            type: MessageType(canonical: json.extracting(type.inner)),
            priority: (try? MessageDraft.priority(fields[.priority], json)) ?? MessageDraft.defaultPriority,
            hasCopies: hasCopies)
    }

    /// Orders messages by hybrid timestamp. If the times are equal and the log no longer has the replica ids that break
    /// the tie, orders them by log position.
    func isBefore(_ other: Self, _ tx: borrowing Transaction) -> Bool {
        guard time == other.time, tx.events.hasStamp(at: position), tx.events.hasStamp(at: other.position) else {
            return (time, position) < (other.time, other.position)
        }
        return tx.events.stamp(at: position) < tx.events.stamp(at: other.position)
    }
}

extension [Mailbox.Entry] {
    /// The messages to drop so that `limit` remain. Owners with more than half of the limit lose their oldest ones
    /// first, so that one sender cannot displace all others. Then the oldest of the rest are dropped.
    func surplus(over limit: Int) -> [Mailbox.Entry] {
        guard count > limit, contains(where: { $0.owner != self[0].owner }) else { return Array(dropLast(limit)) }
        var remaining: [UInt64: Int] = [:]
        for entry in self { remaining[entry.owner, default: 0] += 1 }
        var (beyondShare, others) = (Self(), Self())
        for entry in self where beyondShare.count < count - limit {
            if remaining[entry.owner, default: 0] > limit / 2 {
                beyondShare.append(entry)
            } else {
                others.append(entry)
            }
            remaining[entry.owner, default: 0] -= 1
        }
        return Array((beyondShare + others).prefix(count - limit))
    }

    /// Removes the `surplus`, and returns its size.
    mutating func trim(to limit: Int) -> Int {
        let dropped = surplus(over: limit)
        for entry in dropped {
            if let at = firstIndex(where: { $0.position == entry.position }) { remove(at: at) }
        }
        return dropped.count
    }

    /// Inserts a message in timestamp order, which is nearly always at the end.
    mutating func insert(_ entry: Mailbox.Entry, _ tx: borrowing Transaction) {
        var at = count
        while at > 0, entry.isBefore(self[at - 1], tx) { at -= 1 }
        insert(entry, at: at)
    }
}
