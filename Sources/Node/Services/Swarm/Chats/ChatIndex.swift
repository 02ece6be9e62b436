import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// An index of all chats known to this node, derived from the documents and the log.
///
/// The index does not retain messages: one that leaves memory is found only in the archive.
struct ChatIndex: Sendable {
    static let maximum = 1_000_000
    static let maximumPerAgent = 10_000

    /// By key.
    private var all = ByteMap<Chat>()
    /// The size of `all` at which `compact` is next due.
    private var compactAt = 16
    /// The engine's count of removed messages when it last ran at the limit.
    private var removals: Int?
    /// For each agent, the chats in which its membership is active.
    private var memberships: [Name: [Int]] = [:]
    /// Existing chats, oldest first.
    private var order: [(createdAt: UInt64, chat: Int)] = []
    /// The number of messages in all chats, including duplicates and some that the log has dropped.
    private(set) var messageCount = 0
    /// Messages not indexed because the limit on chats or participants was reached.
    private(set) var unfiled = 0
    /// Messages before this log position are indexed.
    private var filedThrough = 0
    /// The node's replica id when the index was built. The index is rebuilt if the id changes, as it does when a node
    /// detects that it is a clone of another.
    private var replica = ReplicaID(0)
    /// Delivery receipts that are still to be written: the hybrid clock time of the last delivered message, by chat and
    /// participant.
    var pendingReceipts: [Int: [Int: UInt64]] = [:]

    var count: Int { order.count }

    subscript(chat: Int) -> Chat {
        _read { yield all.values[chat] }
        _modify { yield &all.values[chat] }
    }
    func key(of chat: Int) -> Name { Name(bytes: all.keys[chat]) }
    func id(of chat: Int) -> Name { all.values[chat].identity?.id ?? key(of: chat) }
    func address(of chat: Int) -> Name { all.values[chat].identity?.address ?? key(of: chat) }

    /// The number of the chat of which the creation with this key is a part; nil if it does not exist.
    func chat(key: Name) -> Int? { host(of: key).flatMap { all.values[$0].exists ? $0 : nil } }

    /// The number of the chat that has a creation's messages, even if it was deleted. This alone assigns a message to a
    /// chat, because several chats can have one address.
    private func host(of key: Name) -> Int? {
        guard let own = all.index(of: key.text.utf8.span.bytes) else { return nil }
        guard let host = all.values[own].host else { return own }
        return all.index(of: host.text.utf8.span.bytes)
    }

    /// The chats in which an agent's membership is active.
    func chats(of agent: Name) -> [Int] { memberships[agent] ?? [] }

    /// A pagination cursor: a chat's creation time and id. Chats sort in the same order on every node.
    struct Position: JSONRecord {
        var time: UInt64 = 0, key: Name = ""

        static let fields: [JSONField<Self>] = [.required("time", \.time, .count), .required("key", \.key, .anyName)]
    }

    func position(of chat: Int) -> Position {
        Position(time: all.values[chat].createdAt, key: Name(bytes: all.keys[chat]))
    }

    /// Returns up to `most` chats that satisfy `isWanted` and precede `end`, newest first. If `candidates` is given,
    /// only those chats are considered.
    func newest(_ most: Int, before end: Position?, among candidates: [Int]?, where isWanted: (Int) -> Bool) -> [Int] {
        func entry(_ chat: Int) -> (createdAt: UInt64, chat: Int) { (all.values[chat].createdAt, chat) }
        let sorted = candidates?.map(entry).sorted { isBefore($0, $1.createdAt, all.keys[$1.chat]) } ?? order
        var found: [Int] = []
        for (_, chat) in sorted.prefix(end.map { rank($0.time, $0.key.bytes, in: sorted) } ?? .max).reversed() {
            if isWanted(chat) { found.append(chat) }
            if found.count == most { break }
        }
        return found
    }

    // MARK: - Messages

    /// A message's chat and timeline entry; nil if the message is not indexed.
    func find(
        _ position: Int, _ view: EventView, _ tx: borrowing Transaction
    ) -> (chat: Int, entry: ChatTimeline.Entry)? {
        let chat = tx.events.readHistory(at: position, for: .node) { host(of: ChatGenerations.key($0, view).name) }
        let time = tx.events.stamp(at: position).time
        return chat.flatMap { chat in all.values[chat].timeline.entry(at: position, time).map { (chat, $0) } }
    }

    /// Indexes a new message, or updates the duplicate flag of a known one. Returns true if the message is new and its
    /// sender appears not to be a member.
    mutating func file(_ position: Int, _ view: EventView, _ tx: borrowing Transaction) -> Bool {
        guard tx.events.holds(position) else { return false }
        guard position >= filedThrough else {
            if let (chat, entry) = find(position, view, tx) {
                all.values[chat].timeline.set(position, entry.time, isCopy: !tx.events.index.isCanonical(position))
            }
            return false
        }
        filedThrough = position + 1
        return insert(position, view, tx)
    }

    private mutating func insert(_ position: Int, _ view: EventView, _ tx: borrowing Transaction) -> Bool {
        let names = tx.events.readHistory(at: position, for: .node) { json in
            (
                key: ChatGenerations.key(json, view).name, sender: Self.name(json, view.agent),
                receiver: view.receiver.isEmpty ? nil : Self.name(json, view.receiver),
                generation: ChatGenerations.read(json, view)
            )
        }
        guard let names else { return false }
        let chat = host(of: names.key) ?? add(names.key.bytes)
        func number(of name: [UInt8]?) -> Int? {
            guard let chat, let name else { return nil }
            return all.values[chat].number(of: name.span.bytes)
        }
        let (sender, receiver) = (number(of: names.sender), number(of: names.receiver))
        guard let chat, let sender, receiver != nil || view.receiver.isEmpty else {
            unfiled += 1
            return false
        }
        let entry = ChatTimeline.Entry(
            position: position, time: tx.events.stamp(at: position).time, generation: names.generation, sender: sender,
            receiver: receiver, of: view, isCopy: !tx.events.index.isCanonical(position))
        let before = all.values[chat].timeline.count
        all.values[chat].file(entry, tx.events)
        messageCount += all.values[chat].timeline.count - before
        if messageCount > 2 * tx.events.heldCount + 4_096 { sweep(tx.events) }
        return all.values[chat].isAfterRemoval(entry)
    }

    /// The chat of an archived message, and the entry that it would have there; nil for any other event.
    mutating func find(_ event: ArchivedEvent) -> (chat: Int, entry: ChatTimeline.Entry)? {
        let (json, view) = (event.json, event.view)
        guard view.kind == .chat, let chat = host(of: ChatGenerations.key(json.span.bytes, view).name) else {
            return nil
        }
        func number(at range: Range<Int>) -> Int? {
            Self.name(json.span.bytes, range).flatMap { all.values[chat].number(of: $0.span.bytes) }
        }
        let receiver = view.receiver.isEmpty ? nil : number(at: view.receiver)
        guard let sender = number(at: view.agent), receiver != nil || view.receiver.isEmpty else { return nil }
        let entry = ChatTimeline.Entry(
            position: -1, time: event.time, generation: ChatGenerations.read(json.span.bytes, view), sender: sender,
            receiver: receiver, of: view, isCopy: false)
        return (chat, entry)
    }

    /// Indexes the messages of some creations of an id again, after they have been merged or separated.
    private mutating func refile(_ chats: Set<Int>, at address: Name, _ tx: borrowing Transaction) {
        for chat in chats {
            messageCount -= all.values[chat].timeline.count
            all.values[chat].timeline = ChatTimeline()
        }
        let text = address.canonical
        for position in tx.events.index.positions(from: 0, .chat, address: text.span.bytes).sorted()
        where position < filedThrough && tx.events.holds(position) {
            let view = tx.events.readHistory(at: position, for: .node) { json in
                EventView(json).flatMap { view in
                    host(of: ChatGenerations.key(json, view).name).map(chats.contains) == true ? view : nil
                }
            }
            if let view { _ = insert(position, view, tx) }
        }
    }

    /// Removes messages that the log has dropped.
    private mutating func sweep(_ log: borrowing LogReader) {
        messageCount = 0
        for chat in all.values.indices {
            all.values[chat].timeline.sweep(log)
            messageCount += all.values[chat].timeline.count
        }
    }

    /// Decodes a name from its canonical text in a message.
    private static func name(_ json: RawSpan, _ range: Range<Int>) -> [UInt8]? {
        let text = json.extracting(range)
        let bytes = text.array
        return bytes.contains(UInt8(ascii: "\\")) ? Name(canonical: text)?.bytes : bytes
    }

    // MARK: - Documents

    /// Reloads the chat with a key, and all others that were created with its id, because each can change what the others
    /// are. Returns the participants whose membership has changed.
    mutating func read(_ key: Name, _ tx: borrowing Transaction, isAnew: Bool = false) -> [(chat: Int, changed: [Int])]
    {
        let address = ChatKey(key).id
        var keys = ChatIdentity.all(at: address, in: tx.documents).flatMap(\.keys)
        if !keys.contains(key), host(of: key) != nil || tx.documents.exists(DocumentKind.chat.name(key)) {
            keys.append(key)
        }
        var (changes, moved): ([(chat: Int, changed: [Int])], Set<Int>) = ([], [])
        for key in keys {
            guard let chat = add(key.bytes) else { continue }
            let before = host(of: key)
            let changed = all.values[chat].read(key, tx, isAnew: isAnew)
            for participant in changed { enlist(participant, chat) }
            list(chat)
            changes.append((chat, changed))
            if host(of: key) != before { moved.formUnion([before, host(of: key)].compactMap { $0 }) }
        }
        if !moved.isEmpty { refile(moved, at: address, tx) }
        return changes
    }

    /// Reloads all documents and indexes new messages from the log.
    mutating func readAll(_ tx: borrowing Transaction) {
        if replica != tx.cluster.me {
            self = ChatIndex()
            replica = tx.cluster.me
        }
        for id in tx.keys(of: .chat) { _ = add(id.bytes) }
        for (chat, key) in all.keys.enumerated() {
            _ = read(Name(bytes: key), tx, isAnew: true)
            all.values[chat].noteMergedReceipts()
            all.values[chat].timeline.setCopies(tx.events) { !tx.events.index.isCanonical($0) }
        }
        for position in tx.events.index.positions(of: .chat) where position >= filedThrough {
            if let view = tx.events.readHistory(at: position, for: .node, { EventView($0) }) {
                _ = file(position, view, tx)
            }
        }
        filedThrough = tx.events.index.end
    }

    mutating func noteReceipts(_ key: Name) {
        if let chat = host(of: key) { all.values[chat].hasStaleReceipts = true }
    }

    /// Records in each of an agent's chats that the agent has registered or retired.
    mutating func note(_ agent: Name, isAgent: Bool) {
        for chat in chats(of: agent) {
            if let participant = all.values[chat].participant(agent) {
                all.values[chat].set(participant, isAgent: isAgent)
            }
        }
    }

    /// Updates `memberships` for one participant.
    private mutating func enlist(_ participant: Int, _ chat: Int) {
        let agent = all.values[chat].name(of: participant)
        if all.values[chat][participant].membership?.isIn != true {
            memberships[agent]?.removeAll { $0 == chat }
            if memberships[agent]?.isEmpty == true { memberships[agent] = nil }
        } else if !chats(of: agent).contains(chat) {
            memberships[agent, default: []].append(chat)
        }
    }

    /// Updates the chat's position in `order`.
    private mutating func list(_ chat: Int) {
        let time = all.values[chat].exists ? all.values[chat].createdAt : nil
        guard all.values[chat].listedAt != time else { return }
        if let listed = all.values[chat].listedAt { order.remove(at: rank(listed, all.keys[chat], in: order)) }
        all.values[chat].listedAt = time
        if let time { order.insert((time, chat), at: rank(time, all.keys[chat], in: order)) }
    }

    /// The index of the first element of `order` that does not sort before the chat.
    private func rank(_ time: UInt64, _ key: [UInt8], in order: [(createdAt: UInt64, chat: Int)]) -> Int {
        order.partitionPoint { !isBefore($0, time, key) }
    }

    /// Orders chats by creation time, then by id, so that every node lists them in the same order.
    private func isBefore(_ entry: (createdAt: UInt64, chat: Int), _ time: UInt64, _ key: [UInt8]) -> Bool {
        entry.createdAt != time ? entry.createdAt < time : all.keys[entry.chat].lexicographicallyPrecedes(key)
    }

    /// Returns a chat's number, adding the chat if it is new. Nil if the limit is reached.
    private mutating func add(_ id: [UInt8]) -> Int? {
        if let known = all.index(of: id.span.bytes) { return known }
        guard all.count < 2 * Self.maximum else { return nil }
        return all.index(of: id.span.bytes, default: Chat())
    }

    /// Removes the deleted chats that have no messages in memory, whenever the index has grown by half. This renumbers the
    /// other chats, so no request may be in progress.
    mutating func compact(_ log: borrowing LogReader) {
        guard all.count >= compactAt, all.count - count >= count / 2 else { return }
        // A full index cannot grow, and waits for messages to leave memory instead.
        guard removals != log.removalCount(of: .chat) else { return }
        sweep(log)
        func isUnused(_ chat: Chat) -> Bool { !chat.exists && chat.host == nil && chat.timeline.count == 0 }
        var numbers = [Int?](repeating: nil, count: all.count)
        for (new, old) in all.values.indices.filter({ !isUnused(all.values[$0]) }).enumerated() { numbers[old] = new }
        all.removeAll(where: isUnused)
        memberships = memberships.mapValues { $0.compactMap { numbers[$0] } }.filter { !$0.value.isEmpty }
        order = order.compactMap { time, chat in numbers[chat].map { (time, $0) } }
        pendingReceipts = Dictionary(
            uniqueKeysWithValues: pendingReceipts.compactMap { chat, times in numbers[chat].map { ($0, times) } })
        compactAt = min(all.count + max(16, all.count / 2), 2 * Self.maximum)
        removals = all.count < 2 * Self.maximum ? nil : log.removalCount(of: .chat)
    }
}
