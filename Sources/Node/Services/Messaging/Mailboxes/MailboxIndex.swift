import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Indexes the waiting messages of each agent, and the newest messages for the history. The index is derived from the
/// log and the documents `mailbox/<agent>`. Agent names are canonical JSON text.
///
/// A broadcast is stored once for all agents. Waiting messages are pinned in memory (`Mailboxes.awaits`).
struct MailboxIndex: Sendable {
    static let maximum = 65_536
    /// The maximum number of tracked agents, including those without a mailbox.
    private static let maximumAgents = 2 * maximum
    /// The receiver of broadcasts.
    static let broadcastName = Name("\(MessageDraft.broadcastName)")
    private static let broadcastReceiverBytes = broadcastName.bytes

    private var boxes = ByteMap<Mailbox>()
    /// The number of tracked agents, or of stale documents, at which `compact` is next due.
    private var compactAt = 64
    /// The newest broadcasts, in timestamp order.
    private var broadcasts: [Mailbox.Entry] = []
    /// The newest broadcasts, including those that have left `broadcasts` or the log.
    private var recentBroadcasts: [(entry: Mailbox.Entry, name: EntryName)] = []
    /// The newest messages of all agents, including copies, in timestamp order.
    private var past: [Mailbox.Entry] = []
    /// The messages that `byType` and the mailboxes' `sent` and `received` count.
    private var counted: [Mailbox.Entry] = []
    /// The engine's count of removed messages when `counted` was last checked.
    private var removals = 0
    /// Messages before this log position have been indexed.
    private var end = 0
    /// Mailboxes whose documents have changed, and must be reloaded before use.
    private var stale = StaleDocuments()
    /// Agents with more waiting messages than `mailboxSize`.
    private var overfull: Set<Name> = []
    /// The receivers of the messages with copies that were indexed since the last `takeLateCopies`, by position.
    private var copied: [Int: Name] = [:]
    private var directCount = 0

    /// The number of open mailboxes, among those whose documents have been loaded.
    private(set) var openCount = 0
    /// The number of messages by type. Those that have left memory are included until `uncountRemoved` runs.
    private(set) var byType: [MessageType: (name: Name, count: Int)] = [:]
    /// Messages that were not indexed because `maximumAgents` was reached.
    private(set) var unfiled = 0
    /// The number of messages that this node evicted from an overfull mailbox's index to save memory, before the
    /// mailbox's coordinator had dropped them.
    private(set) var forgotten = 0

    /// An upper bound on the waiting messages. It includes copies, and counts each broadcast once.
    var waitingCount: Int { directCount + broadcasts.count }
    var agentCount: Int { boxes.count }
    var droppedCount: Int { boxes.values.reduce(0) { $0 + $1.dropped } }
    /// The newest messages, including copies, in timestamp order.
    func history(_ tx: borrowing Transaction) -> ArraySlice<Mailbox.Entry> {
        past.suffix(tx.settings.mailboxHistory)
    }

    /// The hybrid times of the history's messages that may have left memory; nil if there are none.
    ///
    /// Messages leave memory oldest first, except the waiting ones. So everything from the first other one on is there. After
    /// a restart, the index does not know the evicted messages, and so cannot tell where the history's limit is.
    func evictedTimes(_ tx: borrowing Transaction) -> ClosedRange<UInt64>? {
        let all = history(tx)
        let start = all.count == tx.settings.mailboxHistory ? all.first?.time ?? .max : 0
        guard tx.mayHaveArchived(from: start) else { return nil }
        let waiting = Set((broadcasts + boxes.values.flatMap(\.direct)).map(\.position))
        tx.meter.charge(steps: waiting.count + all.count / 4)
        let held = all.reversed().prefix { tx.events.holds($0.position) }
        let end = held.last { !waiting.contains($0.position) }?.time ?? .max
        return start < end ? start...end : nil
    }

    var hasOverfull: Bool { !overfull.isEmpty }

    // MARK: - Following the log

    mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.mailbox, let agent): stale.note(agent)
        case .event(let event): if !stale.isEverything { file(event.position, tx) }
        case .everything:
            self = MailboxIndex()
            stale.noteEverything()
        case .document: break
        }
    }

    /// Marks a mailbox for reloading after this node has written to its document, so that the next operation sees that
    /// write without waiting for the change notification.
    mutating func note(_ agent: Name) { stale.note(agent) }

    /// Rebuilds the index if the node's whole state was replaced, for example by a snapshot.
    mutating func rebuild(_ tx: borrowing Transaction) {
        guard stale.isEverything else { return }
        stale = StaleDocuments()
        // Read the documents first, so that taken messages are not indexed.
        for agent in tx.keys(of: .mailbox) { read(agent, tx) }
        for position in tx.events.index.positions(of: .message) { file(position, tx) }
    }

    /// Forgets the agents that have neither a mailbox nor a message in memory, whenever the index has grown by half.
    mutating func compact(_ tx: borrowing Transaction) {
        guard max(boxes.count, stale.keys.count) >= compactAt else { return }
        refresh(tx)
        uncountRemoved(tx)
        forgetDropped(tx)
        boxes.removeAll { $0.opened == nil && $0.direct.isEmpty && $0.sent + $0.received == 0 }
        compactAt = boxes.count + max(64, boxes.count / 2)
    }

    /// Indexes a message, or records that an indexed message now has copies.
    private mutating func file(_ position: Int, _ tx: borrowing Transaction) {
        guard tx.events.holds(position) else { return }
        let copies = tx.events.copies(of: position)
        tx.events.readHistory(at: position, for: .node) { json in
            guard let fields = try? MessageFields(json), let sender = fields[.sender], let receiver = fields[.receiver],
                let type = fields[.messageType],
                let entry = Mailbox.Entry(fields, json, at: position, hasCopies: !copies.isEmpty, tx)
            else { return }
            let (from, to) = (json.extracting(sender.inner), json.extracting(receiver.inner))
            if !copies.isEmpty { copied[position] = Name(bytes: to.array) }
            guard position >= end else { return replace(entry, to) }
            end = position + 1
            past.insert(entry, tx)
            // Trim in batches, because removing from the front moves all remaining entries.
            let most = tx.settings.mailboxHistory
            if past.count >= most * 5 / 4 + 1 { past.removeFirst(past.count - most) }
            guard !tx.events.index.isImported(position) else { return }
            let isCopy = copies.contains { $0 < position }
            if !isCopy {
                if counted.count > 2 * tx.events.heldCount + 4_096 { uncountRemoved(tx) }
                counted.append(entry)
                if byType[entry.type] == nil { byType[entry.type] = (Name(JSONText.text(type, json)), 0) }
                byType[entry.type]?.count += 1
                if let place = place(of: from) { boxes.values[place].sent += 1 }
            }
            guard !to.isEqual(to: Self.broadcastReceiverBytes) else { return broadcast(entry, tx) }
            guard let place = place(of: to) else { return unfiled += 1 }
            if !isCopy { boxes.values[place].received += 1 }
            if !boxes.values[place].isSettled(entry, tx) { add(entry, at: place, tx) }
        }
    }

    /// Subtracts the messages that have left memory from the statistics.
    mutating func uncountRemoved(_ tx: borrowing Transaction) {
        guard exchange(&removals, with: tx.events.removalCount(of: .message)) != removals else { return }
        var gone: [UInt64: (sent: Int, received: Int)] = [:]
        for entry in counted where !tx.events.holds(entry.position) {
            byType[entry.type] = byType[entry.type].flatMap { $0.count > 1 ? ($0.name, $0.count - 1) : nil }
            gone[entry.sender, default: (0, 0)].sent += 1
            gone[entry.receiver, default: (0, 0)].received += 1
        }
        guard !gone.isEmpty else { return }
        counted.removeAll { !tx.events.holds($0.position) }
        for place in boxes.values.indices {
            guard let (sent, received) = gone[Mailbox.Entry.hash(Name(bytes: boxes.keys[place]))] else { continue }
            boxes.values[place].sent = max(0, boxes.values[place].sent - sent)
            boxes.values[place].received = max(0, boxes.values[place].received - received)
        }
    }

    private mutating func broadcast(_ entry: Mailbox.Entry, _ tx: borrowing Transaction) {
        broadcasts.insert(entry, tx)
        forgotten += broadcasts.trim(to: tx.settings.mailboxSlack)
        recentBroadcasts.append((entry, tx.events.name(ofEntryAt: entry.position)))
        let slack = tx.settings.mailboxSlack
        if recentBroadcasts.count > 3 * slack { recentBroadcasts.removeFirst(slack) }
    }

    private mutating func add(_ entry: Mailbox.Entry, at place: Int, _ tx: borrowing Transaction) {
        boxes.values[place].direct.insert(entry, tx)
        directCount += 1
        if boxes.values[place].direct.count > tx.settings.mailboxSize {
            overfull.insert(Name(bytes: boxes.keys[place]))
        }
        if boxes.values[place].direct.count > tx.settings.mailboxSlack,
            Mailboxes.dropsOldest(Name(bytes: boxes.keys[place]), tx)
        {
            remove(at: place) { !tx.events.holds($0.position) }
            let excess = boxes.values[place].direct.trim(to: tx.settings.mailboxSlack)
            directCount -= excess
            forgotten += excess
        }
        if directCount > 2 * tx.events.heldCount + 4_096 { forgetDropped(tx) }
    }

    private mutating func replace(_ entry: Mailbox.Entry, _ receiver: RawSpan) {
        func replace(in list: inout [Mailbox.Entry]) {
            if let at = list.lastIndex(where: { $0.position == entry.position }) { list[at] = entry }
        }
        if receiver.isEqual(to: Self.broadcastReceiverBytes) {
            replace(in: &broadcasts)
            recentBroadcasts.removeAll { $0.entry.position == entry.position }
        } else if let place = boxes.index(of: receiver) {
            replace(in: &boxes.values[place].direct)
        }
    }

    /// Removes the messages that the log has dropped.
    private mutating func forgetDropped(_ tx: borrowing Transaction) {
        for place in boxes.values.indices { remove(at: place) { !tx.events.holds($0.position) } }
        broadcasts.removeAll { !tx.events.holds($0.position) }
    }

    private mutating func remove(at place: Int, where isGone: (Mailbox.Entry) -> Bool) {
        directCount -= boxes.values[place].direct.count
        boxes.values[place].direct.removeAll(where: isGone)
        directCount += boxes.values[place].direct.count
    }

    /// Reads a mailbox's document, and removes the taken messages from the index.
    private mutating func read(_ agent: Name, _ tx: borrowing Transaction) {
        let key = agent.bytes
        guard let place = place(of: key.span.bytes) else { return }
        let earlier = boxes.values[place]
        boxes.values[place].read(agent, tx.documents)
        let mailbox = boxes.values[place]
        openCount += (mailbox.opened == nil ? 0 : 1) - (earlier.opened == nil ? 0 : 1)
        remove(at: place) { !tx.events.holds($0.position) || mailbox.isSettled($0, tx) }
        if boxes.values[place].direct.count <= tx.settings.mailboxSize { overfull.remove(agent) }
        // Index the mailbox's messages again if some may be waiting again. Skip this during a rebuild (`end` is zero),
        // which indexes all messages afterwards.
        if end > 0, mailbox.mayRestoreMessages(since: earlier) { fileAgain(for: key, at: place, tx) }
    }

    /// Adds an agent's waiting messages that are missing from the index.
    private mutating func fileAgain(for key: [UInt8], at place: Int, _ tx: borrowing Transaction) {
        let (filed, name) = (Set(boxes.values[place].direct.map(\.position)), XXH64.hash(key.span.bytes))
        let opened = boxes.values[place].opened ?? .max
        var entries: [Mailbox.Entry] = []
        for position in tx.events.index.positions(from: 0, .message, address: key.span.bytes).reversed()
        where position < end && !filed.contains(position) && tx.events.stamp(at: position).time >= opened {
            tx.events.read(at: position, for: .node) { json in
                guard let fields = try? MessageFields(json),
                    let entry = Mailbox.Entry(
                        fields, json, at: position, hasCopies: !tx.events.copies(of: position).isEmpty, tx),
                    entry.receiver == name
                else { return }
                entries.append(entry)
            }
        }
        for entry in boxes.values[place].waiting(entries, tx) { add(entry, at: place, tx) }
    }

    /// The agent's position in `boxes`. Adds the agent if it is new, or returns nil if there is no capacity.
    private mutating func place(of agent: RawSpan) -> Int? {
        if let known = boxes.index(of: agent) { return known }
        if boxes.count >= Self.maximumAgents {
            // Evict agents without a mailbox. Only their statistics are lost, because `read` indexes the messages of a
            // mailbox again when it opens.
            boxes.removeAll { $0.opened == nil }
            directCount = boxes.values.reduce(0) { $0 + $1.direct.count }
            guard boxes.count < Self.maximumAgents else { return nil }
        }
        return boxes.index(of: agent, default: Mailbox())
    }

    // MARK: - Reading

    /// An agent's mailbox, up to date with its document; nil if the agent is unknown.
    mutating func mailbox(of agent: Name, _ tx: borrowing Transaction) -> Mailbox? {
        if stale.remove(agent) { read(agent, tx) }
        let key = agent.bytes
        return boxes.index(of: key.span.bytes).map { boxes.values[$0] }
    }

    /// An agent's waiting messages, including copies, in timestamp order.
    mutating func waiting(for agent: Name, _ tx: borrowing Transaction) -> [Mailbox.Entry] {
        guard let mailbox = mailbox(of: agent, tx) else { return [] }
        let name = Mailbox.Entry.hash(agent)
        let direct = mailbox.waiting(mailbox.direct, tx)
        let others = mailbox.waiting(broadcasts, tx).filter { $0.sender != name }
        if others.isEmpty { return direct }
        return (direct + others).sorted { $0.isBefore($1, tx) }
    }

    /// The recent broadcasts that belong in an agent's mailbox, and that this node can no longer hand out. It omits those
    /// with copies, because the agent may have taken another copy.
    mutating func lostBroadcasts(of agent: Name, _ tx: borrowing Transaction) -> [EntryName] {
        guard let mailbox = mailbox(of: agent, tx), let opened = mailbox.opened else { return [] }
        let own = Mailbox.Entry.hash(agent)
        let open = recentBroadcasts.filter { entry, name in
            entry.time >= opened && entry.sender != own && !entry.hasCopies && !mailbox.hasReceipt(for: name, tx)
        }
        guard !open.isEmpty else { return [] }
        let indexed = Set(broadcasts.map(\.position))
        return open.filter { !indexed.contains($0.entry.position) || !tx.events.holds($0.entry.position) }.map(\.name)
    }

    /// Whether the broadcast at a position waits, or may wait, in the mailbox of any agent other than its sender.
    mutating func awaitsBroadcast(at position: Int, _ tx: borrowing Transaction) -> Bool {
        guard let entry = broadcasts.last(where: { $0.position == position }) else { return false }
        if Mailboxes.mayHaveUnknownReceivers(at: position, for: Self.broadcastName, tx) { return true }
        refresh(tx)
        return boxes.values.indices.contains { place in
            !boxes.values[place].waiting([entry], tx).isEmpty
                && Mailbox.Entry.hash(Name(bytes: boxes.keys[place])) != entry.sender
        }
    }

    /// Reads all documents that have changed.
    mutating func refresh(_ tx: borrowing Transaction) {
        guard !stale.isEmpty, !stale.isEverything else { return }
        for agent in stale.take().keys { read(agent, tx) }
    }

    /// Returns the agents with overfull mailboxes, sorted by name, and clears the set.
    mutating func takeOverfull() -> [Name] {
        defer { overfull.removeAll() }
        return overfull.sorted()
    }

    /// Returns the new copies of messages that were taken or dropped under another copy, and have no receipt themselves.
    mutating func takeLateCopies(_ tx: borrowing Transaction) -> [(agent: Name, position: Int)] {
        guard !copied.isEmpty else { return [] }
        refresh(tx)
        var late: [(agent: Name, position: Int)] = []
        for (position, receiver) in exchange(&copied, with: [:]).sorted(by: { $0.key < $1.key })
        where tx.events.holds(position) {
            let (all, key) = ([position] + tx.events.copies(of: position), receiver.bytes)
            let own = boxes.index(of: key.span.bytes).map { $0..<$0 + 1 } ?? 0..<0
            for place in receiver == Self.broadcastName ? 0..<boxes.count : own {
                let open = all.filter { !boxes.values[place].hasReceipt(at: $0, tx) }
                guard open.count < all.count else { continue }
                late += open.filter { tx.events.holds($0) }.map { (Name(bytes: boxes.keys[place]), $0) }
            }
        }
        return late
    }

    /// Counts the waiting messages in open mailboxes, including copies, and each broadcast once. Call `refresh` first.
    func countWaiting(_ tx: borrowing Transaction) -> Int {
        boxes.values.reduce(broadcasts.count { tx.events.holds($0.position) }) { sum, mailbox in
            sum + mailbox.direct.count { $0.time >= mailbox.opened ?? .max && tx.events.holds($0.position) }
        }
    }

    /// The open mailboxes with the most messages that are addressed to them alone, including copies.
    func fullest(_ most: Int) -> [(agent: Name, count: Int)] {
        let places = boxes.values.indices.filter { boxes.values[$0].opened != nil && !boxes.values[$0].direct.isEmpty }
        return places.sorted { boxes.values[$0].direct.count > boxes.values[$1].direct.count }.prefix(most)
            .map { (Name(bytes: boxes.keys[$0]), boxes.values[$0].direct.count) }
    }

    /// The agents with the most messages sent and received.
    func busiest(_ most: Int) -> [(agent: Name, sent: Int, received: Int)] {
        zip(boxes.keys, boxes.values).map { (agent: Name(bytes: $0), sent: $1.sent, received: $1.received) }
            .filter { $0.sent + $0.received > 0 }
            .sorted { a, b in
                let (left, right) = (a.sent + a.received, b.sent + b.received)
                return left != right ? left > right : a.agent < b.agent
            }
            .prefix(most).map { $0 }
    }
}
