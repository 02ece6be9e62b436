import CRDT
import Engine
import JSON
import ServiceKit

/// A value that a client has sent to a task or an execution.
struct WorkMessage: Equatable, JSONRecord {
    var id: Name = ""
    /// The only step of an execution that may receive it.
    var step: Name?
    var topic: Name?
    var data = JSONValue.null
    /// Orders the messages. Unlike the stamp of the field, it stays the same when the message moves to a child.
    var stamp = HybridTimestamp(time: 0, replica: ReplicaID(0))
    /// In milliseconds since the Unix epoch.
    var sentMs: UInt64 = 0
    /// The work of parsing it, in steps of the `Meter`.
    fileprivate(set) var weight = 0

    static let fields: [JSONField<Self>] = [
        .required("id", \.id, .anyName), .ifSet("step", \.step, .anyName), .ifSet("topic", \.topic, .anyName),
        .field("data", \.data, .json), .required("stamp", \.stamp, .stamp), .field("at", \.sentMs, .moment),
    ]

    init() {}

    /// The name of its field, and its id in `JournalEntry.consumed`.
    var key: Name { Name("\(MessageQueue.prefix)\(step?.text ?? "")/\(id.text)") }
}

/// A message that a line has received before a restart. It is still stored, because another line may win and need it.
struct RetainedMessage: Equatable, JSONRecord {
    var key: Name = ""
    /// The time of the first restart after it was received.
    var stamp = HybridTimestamp(time: 0, replica: ReplicaID(0))

    static let fields: [JSONField<Self>] = [.required("id", \.key, .anyName), .required("stamp", \.stamp, .stamp)]
}

/// The messages of a posted task, or of an execution, whose steps share them.
///
/// Each message is one field, so a merge keeps the messages of both sides of a partition. Receiving a message does not
/// change that field: it is unread as long as no `JournalLine` that counts has consumed it. So an abandoned `receive`
/// or line releases its message without any write. The queue follows those lines commit by commit, so that finding the
/// next message costs no more in a long journal.
///
/// A restart empties the journal, and therefore lists the received messages (`RetainedMessage`). Once all members have
/// that restart, a later one replaces them with tombstones.
struct MessageQueue: Equatable, Sendable {
    /// How far the journal of one task was followed, and the message that each `receive` has taken.
    private struct Receiver: Equatable, Sendable {
        var head: JournalCommit.ID?
        var taken: [Name: Name] = [:]
        var retained: [Name] = []
    }

    private struct Destination: Hashable, Sendable { let step: Name?, topic: Name? }

    static let prefix = "message/", tombstonePrefix = "received/"
    static let maximumUnread = 1_000
    /// 4 MiB of text, or 125,000 values.
    static let maximumUnreadWeight = 250_000
    /// Enough to recognize a sender's retry. Each restart reads all of them again.
    static let maximumTombstones = 256

    /// By `WorkMessage.key`, like the following collections.
    private var messages: [Name: WorkMessage] = [:]
    private var tombstones: [Name: HybridTimestamp] = [:]
    /// The number of operations that have taken each message. Two steps can take the same one during a partition.
    private var takers: [Name: Int] = [:]
    private var unreadKeys: [Destination: Set<Name>] = [:]
    /// By step.
    private var receivers: [Name?: Receiver] = [:]

    init() {}

    var isEmpty: Bool { messages.isEmpty }

    var hasUnread: Bool { !unreadKeys.isEmpty }
    /// The oldest first.
    var unread: [WorkMessage] {
        unreadKeys.values.joined().compactMap { messages[$0] }.sorted { $0.stamp < $1.stamp }
    }

    func knows(_ message: WorkMessage) -> Bool {
        messages[message.key] != nil || tombstones[message.key] != nil
    }

    static func isField(_ name: String) -> Bool { name.hasPrefix(prefix) || name.hasPrefix(tombstonePrefix) }

    /// Adds a message or a tombstone. `name` is the field's name without the `TaskAddress.prefix`.
    mutating func read(_ field: DocumentMap.Field, named name: String) throws(NodeError) {
        if let key = name.dropping(prefix: Self.tombstonePrefix) {
            tombstones[Name(key)] = field.stamp
            return classify(Name(key))
        }
        var message = try WorkMessage.jsonType.read(stored: field.value, at: field.name)
        message.weight = Meter.steps(toParse: field.value.span.bytes)
        add(message)
    }

    mutating func add(_ message: WorkMessage) {
        // The other side of a partition may have used the id with another topic.
        if let old = messages.updateValue(message, forKey: message.key) { index(old, isUnread: false) }
        classify(message.key)
    }

    /// Applies the commits that a task's line has gained, or starts over if it is another line. `step` is nil for a
    /// posted task. Returns whether a message may have been released.
    @discardableResult
    mutating func follow(_ line: JournalLine, of step: Name?) -> Bool {
        guard !isEmpty, receivers[step]?.head != line.head else { return false }
        var receiver = receivers.removeValue(forKey: step) ?? Receiver()
        let last = receiver.head.flatMap(line.index(of:))
        var changed = last == nil ? Array(receiver.taken.keys) : []
        for commit in line.commits[(last.map { $0 + 1 } ?? 0)...] {
            changed += commit.entries.map(\.name)
        }
        var hasReleased = false
        if last == nil {
            let old = exchange(&receiver.retained, with: line.retainedMessages.map(\.key))
            for key in receiver.retained { count(takers: 1, of: key) }
            for key in old { count(takers: -1, of: key) }
            hasReleased = !old.isEmpty
        }
        for name in changed {
            let key = line.operations[name].flatMap { $0.entry.kind == .receive ? $0.entry.consumed.first : nil }
            if let key { count(takers: 1, of: key) }
            guard let old = exchange(&receiver.taken[name], with: key) else { continue }
            count(takers: -1, of: old)
            if old != key { hasReleased = true }
        }
        receiver.head = line.head
        if receiver.head != nil { receivers[step] = receiver }
        return hasReleased
    }

    private mutating func count(takers change: Int, of key: Name) {
        let count = takers[key, default: 0] + change
        takers[key] = count > 0 ? count : nil
        classify(key)
    }

    private mutating func classify(_ key: Name) {
        if let message = messages[key] { index(message, isUnread: takers[key] == nil && tombstones[key] == nil) }
    }

    private mutating func index(_ message: WorkMessage, isUnread: Bool) {
        let destination = Destination(step: message.step, topic: message.topic)
        var keys = unreadKeys.removeValue(forKey: destination) ?? []
        if isUnread { keys.insert(message.key) } else { keys.remove(message.key) }
        if !keys.isEmpty { unreadKeys[destination] = keys }
    }

    /// The oldest unread message that can end a `receive`. One that was sent after the timeout cannot, even if no
    /// worker has collected the timeout yet.
    func next(for receive: JournalLine.Operation, of step: Name?, except isTaken: (Name) -> Bool) -> WorkMessage? {
        var oldest: WorkMessage?
        let shared = unreadKeys[Destination(step: nil, topic: receive.entry.topic)]
        let own = step == nil ? nil : unreadKeys[Destination(step: step, topic: receive.entry.topic)]
        for key in [shared ?? [], own ?? []].joined() where !isTaken(key) {
            guard let message = messages[key], message.stamp <= oldest?.stamp ?? message.stamp,
                message.sentMs <= receive.dueMs ?? .max
            else { continue }
            oldest = message
        }
        return oldest
    }

    /// Whether a message was sent before. Throws 409 if another message has its id.
    func isRepetition(_ message: WorkMessage) throws(NodeError) -> Bool {
        if let known = messages[message.key], known.topic != message.topic || !known.data.means(message.data) {
            throw .conflict("a different message has the id \(message.id.shown); choose another one")
        }
        return knows(message)
    }

    func checkCapacity(forWeight weight: Int, of recipient: String) throws(NodeError) {
        let keys = unreadKeys.values.joined()
        let total = keys.reduce(weight) { $0 + (messages[$1]?.weight ?? 0) }
        guard keys.count >= Self.maximumUnread || total > Self.maximumUnreadWeight else { return }
        throw NodeError(
            .limitReached,
            "\(recipient) may have \(Self.maximumUnread) unread messages, with 4 MiB or 125,000 values in all; "
                + "retry when it has received some, or pass large data as a blob")
    }

    /// The messages that a line has received, except those before a restart that all members have. While a member is
    /// absent, the latest ones are kept, within the limits for unread messages.
    func messagesToRetain(after line: JournalLine, at now: HybridTimestamp, isSettled: (HybridTimestamp) -> Bool)
        -> [RetainedMessage]
    {
        let earlier = line.retainedMessages
        let received = line.consumed.subtracting(earlier.map(\.key)).compactMap { messages[$0] }
        let new = received.sorted { $0.stamp < $1.stamp }.map { RetainedMessage(key: $0.key, stamp: now) }
        var kept = (earlier.filter { !isSettled($0.stamp) } + new).suffix(Self.maximumUnread)
        var weight = kept.reduce(0) { $0 + (messages[$1.key]?.weight ?? 0) }
        while weight > Self.maximumUnreadWeight { weight -= messages[kept.removeFirst().key]?.weight ?? 0 }
        return Array(kept)
    }

    /// The writes that delete some messages, and keep the latest tombstones.
    ///
    /// Retried work may have fields in a blob (`MovedDetails`), which cannot be deleted. The tombstone of such a
    /// message therefore never expires.
    func changes(deleting keys: Set<Name>, under prefix: String, isInMemory: (String) -> Bool) -> [DocumentMap.Change] {
        func field(_ key: Name) -> String { prefix + key.text }
        func tombstone(_ key: Name) -> String { prefix + Self.tombstonePrefix + key.text }
        let deleted = messages.filter { keys.contains($0.key) || tombstones[$0.key] != nil }
            .sorted { $0.value.stamp < $1.value.stamp }.map(\.key)
        let moved = Set(deleted.filter { !isInMemory(field($0)) })
        let old = tombstones.sorted { ($0.value, $0.key) < ($1.value, $1.key) }.map(\.key)
        let new = deleted.filter { tombstones[$0] == nil }
        let kept = moved.union((old + new).suffix(Self.maximumTombstones))
        var changes: [DocumentMap.Change] = []
        for key in new where kept.contains(key) {
            changes.append(.set(field: tombstone(key), value: JSONValue.bool(true).encoded()))
        }
        let unneeded = deleted.map(field) + old.filter { !kept.contains($0) }.map(tombstone)
        return changes + unneeded.filter(isInMemory).map { .unset(field: $0) }
    }
}
