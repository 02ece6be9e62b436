import CRDT
import Engine
import Gossip

/// This node's view of the cluster, which determines the coordinator of each log.
struct ClusterView: Equatable, Sendable {
    var me: ReplicaID
    /// The members that are present, including this node.
    var present: Set<ReplicaID> = []
    /// Logs whose writers have been absent for so long that another node may take over.
    var orphans: Set<ReplicaID> = []
    /// Whether this side of a partition sees more than half of the cluster.
    var hasMajority = false
    /// The log that this node currently writes. A node can start a new log when it restarts, and entries of its earlier
    /// logs may already have been delivered.
    var log = ReplicaID(0)
    /// Maps each log to the node that wrote it, if their ids differ.
    var writers: [ReplicaID: ReplicaID] = [:]
    /// All members of the cluster, including absent ones.
    var roster: Set<ReplicaID> = []

    func writer(of log: ReplicaID) -> ReplicaID { writers[log] ?? log }
}

/// Routes related events to the same consumer.
package struct Affinity: Equatable, Sendable {
    /// Events with the same key go to the same consumer; 0 means no affinity.
    package var key: UInt64
    /// A consumer at this node is chosen if there is one.
    package var preferredNode: ReplicaID?

    package init(key: UInt64, preferredNode: ReplicaID? = nil) { (self.key, self.preferredNode) = (key, preferredNode) }

    package static let none = Affinity(key: 0)
}

/// The coordinator's side of a queue group on one node. It assigns each event that the node coordinates to one
/// consumer, and retries until the event is acknowledged.
///
/// The node that wrote a log coordinates its entries. If it is gone, the next node in rendezvous order takes over
/// (Thaler and Ravishankar, 1998). An entry that was already delivered stays with the node that delivered it, as long
/// as that node is present.
///
/// Each coordinator records its progress in each log as a CRDT (`Settled`): a high-water mark, and the entries below it
/// that are still *open*. All other entries below the mark are *settled* and are never delivered again. A node that
/// takes over starts from the merge of all records.
///
/// This is a pure state machine: events, consumer changes and acknowledgements go in, and messages to nodes come out.
/// Entries are assigned in log order, retries first.
struct GroupDecider: Sendable {
    /// The limit on buffered entries that were never handed out. Later ones are found again by scanning the log.
    static let window = 512
    /// The maximum number of entries that are handed out and unacknowledged.
    static let maximumOpen = 4_096
    /// When a node takes over an entry from another coordinator, it raises the entry's attempt number to a multiple of
    /// this. The remainder is thus the number of attempts since the last takeover.
    static let takeoverStep: UInt32 = 1_000
    /// The maximum number of remembered acknowledgements for entries that this node does not coordinate.
    static let maximumAcked = 4_096

    enum Input {
        /// An entry that belongs to the group is at this log position.
        case found(EntryKey, position: Int, affinity: Affinity = .none)
        /// A page of spilled entries: those that it covers, and the group's events among them.
        case paged(EntrySet, [(event: ArchivedEvent, affinity: Affinity)])
        /// Record this entry as done without delivering it: it does not belong to the group, or has become a dead
        /// letter.
        case void(EntryKey)

        /// A consumer joined the group. It accepts up to `limit` events at a time.
        case joined(ConsumerID, limit: Int)
        case left(ConsumerID)
        /// A link to a node was established or lost.
        case linked(ReplicaID, Bool)
        /// A node sent a `reject`, `unreadable`, `free`, `missing`, `renew`, `ack` or `nack`.
        case received(GroupMessage, from: ReplicaID)
        /// The members or the logs have changed.
        case clusterChanged(ClusterView)
        /// The progress records that the group's document has for one log, keyed by the node that wrote each.
        case progress(ReplicaID, [ReplicaID: Settled])
        case tick
    }

    enum Effect: Equatable {
        case send(ReplicaID, GroupMessage)
        /// All attempts have failed. The caller responds with `void` once the dead letter is written, or with a delayed
        /// `nack` if it cannot be written now.
        case exhausted(EntryKey, attempt: UInt32)
        /// Scan the log from this entry for events that were not handed out.
        case look(EntryKey)
    }

    enum State: Equatable, Sendable {
        case waiting
        case delayed
        case assigned(ConsumerID)
        case exhausted
    }

    /// An event that came in a page. It is a class to keep `Item` small.
    final class Paged: Sendable {
        let event: ArchivedEvent
        /// From this sequence number up to the event, the page has no events of the group except earlier items.
        let start: UInt64

        init(_ event: ArchivedEvent, start: UInt64) { (self.event, self.start) = (event, start) }
    }

    /// A log entry that this node coordinates and that still has to be delivered or acknowledged.
    struct Item: Sendable {
        /// Exactly one of these is set.
        let position: Int?, paged: Paged?
        let affinity: Affinity
        var attempt: UInt32
        var state = State.waiting
        var due: Instant?
        /// Whether this node's progress record lists the entry as unacknowledged. False until its first delivery, or
        /// until this node takes it over from another coordinator.
        var wasTried: Bool
        /// Whether this attempt was sent again over a new link.
        var wasResent = false
        /// Whether a consumer's node has reported that it lacks the event, so that it is sent with each assignment.
        var isSentAlong = false
        /// The consumers that may not read the event.
        var barred: Set<ConsumerID> = []

        func isAssigned(at node: ReplicaID) -> Bool {
            if case .assigned(let consumer) = state { consumer.node == node } else { false }
        }
    }

    struct Consumer: Sendable {
        let id: ConsumerID
        var limit: Int
        var inFlight = 0
        /// An estimate of how many more events the consumer accepts. It is not exact, because other coordinators assign
        /// events to the same consumer.
        var credit: Int
    }

    struct Counters: Equatable, Sendable {
        /// All deliveries, and the redeliveries among them.
        var delivered = 0
        var redelivered = 0
        var acked = 0
        var nacked = 0
        var missedDeadlines = 0
        /// Events rejected by a consumer's node for lack of capacity.
        var rejected = 0
        var takenOver = 0
        var deadLettered = 0

        mutating func add(_ other: Counters) {
            delivered += other.delivered
            redelivered += other.redelivered
            acked += other.acked
            nacked += other.nacked
            missedDeadlines += other.missedDeadlines
            rejected += other.rejected
            takenOver += other.takenOver
            deadLettered += other.deadLettered
        }
    }

    let group: String
    var options: GroupOptions
    var view: ClusterView
    var items: [EntryKey: Item] = [:]
    /// The number of items that were never assigned to a consumer. The queue `fresh` lists them in log order, but may
    /// also contain keys that have since been removed from `items`.
    var freshCount = 0
    var fresh = ChunkedQueue<EntryKey>()
    /// Items to retry, sorted by descending `order` so that the oldest can be popped from the end. That is the log position,
    /// or a negative number for an event from a page.
    var retries: [(order: Int, key: EntryKey)] = []
    var delayed: [(due: Instant, key: EntryKey)] = []
    /// The longer ones of those delays, and those at other coordinators.
    var retryDelays = RetryDelays()
    var deadlines = ChunkedQueue<AckDeadline>()
    /// The consumers in the whole cluster, sorted by id.
    var consumers: [Consumer] = []
    /// The index at which the search for the next consumer starts, so that ties are broken round-robin.
    var cursor = 0
    var unreachable: Set<ReplicaID> = []
    /// The group's starting point: the version vector of its creating node at that time. There are several if the group
    /// was created on both sides of a partition.
    var creatorVectors: [VersionVector] = []
    /// Entries up to this vector are *spilled*: some node has moved the group's events among them to its archive.
    var spilled = VersionVector()
    /// The group's events up to this vector may be missing from this node's memory, so it looks for them only in pages.
    var paged = VersionVector()
    /// The last item of the latest page that was never handed out.
    var lastPaged: EntryKey?
    /// This node's progress in each log.
    var mine: [ReplicaID: Settled] = [:]
    /// The stored progress of other nodes, by log and node. `others` holds their merged progress for each log.
    var written: [ReplicaID: [ReplicaID: Settled]] = [:]
    var others: [ReplicaID: Settled] = [:]
    /// Caches the coordinator of each log for the current view.
    var coordinators: [ReplicaID: ReplicaID?] = [:]
    /// Caches this node's rank in each log's order of succession for the current view.
    var ranks: [ReplicaID: UInt32] = [:]
    /// Logs that this node coordinates and has requested a scan of.
    var coordinated: Set<ReplicaID> = []
    var acked: Set<EntryKey> = []
    var ackedOrder = ChunkedQueue<EntryKey>()
    /// Logs whose progress must be written to the group's document. With `isUrgent`, the write is not delayed.
    var dirty: Set<ReplicaID> = []
    var isUrgent = false
    var counters = Counters()

    init(group: String, options: GroupOptions, view: ClusterView) {
        (self.group, self.options, self.view) = (group, options, view)
    }

    var hasCapacity: Bool { freshCount < Self.window && items.count - freshCount < Self.maximumOpen }
    /// The first entry of a log that may belong to the group.
    func first(of log: ReplicaID) -> UInt64 { (creatorVectors.map { $0[log] }.min() ?? 0) + 1 }
    /// The number of entries currently assigned to consumers.
    var inFlight: Int { consumers.reduce(0) { $0 + $1.inFlight } }

    /// Whether `handOut` may assign an entry that the other side of a partition could take over.
    var needsMajority: Bool {
        guard options.takeover == .majorityOnly, !consumers.isEmpty else { return false }
        return freshCount > 0 || !retries.isEmpty
    }

    /// When `tick` is due.
    var wake: Instant? { .earliest(deadlines.oldest?.due, delayed.first?.due) }

    /// Processes one input. Call `handOut` after each batch of inputs.
    mutating func handle(_ input: Input, now: Instant, into effects: inout [Effect]) {
        switch input {
        case .found(let key, let position, let affinity): find(key, position: position, affinity)
        case .paged(let covered, let events): receivePage(covered, events, into: &effects)
        case .void(let key): finish(key, into: &effects)

        case .joined(let consumer, let limit): join(consumer, limit)
        case .left(let consumer): leave(consumer, now: now, into: &effects)
        case .linked(let node, true): linked(node, into: &effects)
        case .linked(let node, false): unreachable.insert(node)
        case .received(let message, let node): receive(message, from: node, now: now, into: &effects)
        case .clusterChanged(let new):
            view = new
            coordinators.removeAll(keepingCapacity: true)
            ranks.removeAll(keepingCapacity: true)
            for log in knownLogs { reconsider(log, into: &effects) }
        case .progress(let log, let written): read(written, of: log, into: &effects)
        case .tick: expire(now: now, into: &effects)
        }
    }

    private mutating func receive(
        _ message: GroupMessage, from node: ReplicaID, now: Instant, into effects: inout [Effect]
    ) {
        switch message {
        case .reject(let key, let attempt, let session, _):
            reject(key, attempt, ConsumerID(node: node, session: session))
        case .unreadable(let key, let attempt, let session):
            bar(ConsumerID(node: node, session: session), from: key, attempt, now: now, into: &effects)
        case .free(let session, let room):
            guard let at = index(of: ConsumerID(node: node, session: session)) else { return }
            consumers[at].credit = min(consumers[at].limit, consumers[at].credit + room)
        case .missing(let key): items[key]?.isSentAlong = true
        case .renew(let key, let attempt): renew(key, attempt, by: node, now: now)
        case .ack(let key): ack(key, by: node, into: &effects)
        case .nack(let key, let attempt, let delayMs):
            guard let item = items[key], attempt == 0 || item.attempt <= attempt else { return }
            if item.attempt < attempt {
                // Another coordinator has already delivered the event with a higher attempt number. Continue above it.
                guard item.isAssigned(at: node) else { return }
                let base = takeoverBase(of: key.log, after: attempt)
                items[key]?.attempt = base
            }
            counters.nacked += 1
            takeBack(key, from: node, delayMs: delayMs, now: now, into: &effects)
        // These are addressed to a consumer's node, not to a coordinator.
        case .assign, .revoke: break
        case .event, .read, .page: break
        }
    }

    // MARK: - Finding

    mutating func find(_ key: EntryKey, position: Int? = nil, paged: Paged? = nil, _ affinity: Affinity) {
        guard items[key] == nil, !isSettled(key) else { return }
        guard let known = attempt(of: key) else {
            guard coordinator(ofLog: key.log) == view.me else { return }
            let attempt = key.log == view.log ? 0 : takeoverBase(of: key.log, after: 0)
            items[key] = Item(position: position, paged: paged, affinity: affinity, attempt: attempt, wasTried: false)
            freshCount += 1
            fresh.append(key)
            return
        }
        guard coordinator(of: key) == view.me else { return }
        let attempt = takeoverBase(of: key.log, after: known)
        items[key] = Item(position: position, paged: paged, affinity: affinity, attempt: attempt, wasTried: true)
        note(key, attempt)
        isUrgent = true
        counters.takenOver += 1
        if let end = retryDelays.end(of: key) { delay(key, until: end) } else { retry(key) }
    }

    // MARK: - Consumers

    func index(of consumer: ConsumerID) -> Int? {
        let at = consumers.partitionPoint { $0.id >= consumer }
        return at < consumers.count && consumers[at].id == consumer ? at : nil
    }

    private mutating func join(_ consumer: ConsumerID, _ limit: Int) {
        if let at = index(of: consumer) {
            let more = limit - consumers[at].limit
            consumers[at].limit = limit
            return consumers[at].credit = min(limit, max(0, consumers[at].credit + more))
        }
        consumers.append(Consumer(id: consumer, limit: limit, credit: limit))
        consumers.sort { $0.id < $1.id }
    }

    /// Removes a consumer, and immediately takes back its entries.
    private mutating func leave(_ consumer: ConsumerID, now: Instant, into effects: inout [Effect]) {
        guard let at = index(of: consumer) else { return }
        consumers.remove(at: at)
        for key in items.filter({ $0.value.state == .assigned(consumer) }).keys.sorted() {
            takeBack(key, from: consumer.node, delayMs: 0, now: now, into: &effects)
        }
    }

    /// Resends the assignments of a node's consumers, because frames may have been lost with the old link.
    private mutating func linked(_ node: ReplicaID, into effects: inout [Effect]) {
        unreachable.remove(node)
        for at in consumers.indices where consumers[at].id.node == node {
            consumers[at].credit = consumers[at].limit - min(consumers[at].limit, consumers[at].inFlight)
        }
        for (key, item) in items.sorted(by: { $0.key < $1.key }) {
            guard case .assigned(let consumer) = item.state, consumer.node == node, node != view.me else { continue }
            items[key]?.wasResent = true
            effects.append(assignment(key, item.attempt, consumer))
        }
    }

    private func assignment(_ key: EntryKey, _ attempt: UInt32, _ consumer: ConsumerID) -> Effect {
        .send(consumer.node, .assign(key, attempt: attempt, consumer.session, deadlineMs: options.ackDeadlineMs))
    }

    // MARK: - Handing out

    /// Assigns waiting entries to consumers while they have capacity. `isWanted` returns whether an entry should
    /// still be delivered. It also gets the entry's log position, unless the event came in a page.
    mutating func handOut(now: Instant, isWanted: (EntryKey, Int?) -> Bool, into effects: inout [Effect]) {
        guard !consumers.isEmpty else { return }
        while let key = nextWaiting(isWanted, into: &effects), var item = items[key],
            let at = nextConsumer(item.affinity, except: skipped(for: item))
        {
            if item.wasTried {
                retries.removeLast()
            } else {
                fresh.removeFirst()
                freshCount -= 1
            }
            item.attempt += 1
            let consumer = consumers[at].id
            let due = now.advanced(milliseconds: options.ackDeadlineMs)
            (item.state, item.due, item.wasTried, item.wasResent) = (.assigned(consumer), due, true, false)
            items[key] = item
            note(key, item.attempt)
            // This node has taken over the entry from another coordinator. Write the progress without the usual delay,
            // so that other nodes learn of this before they also take it over.
            if item.attempt >= Self.takeoverStep { isUrgent = true }
            counters.delivered += 1
            if item.attempt > 1 { counters.redelivered += 1 }
            consumers[at].inFlight += 1
            consumers[at].credit -= 1
            cursor = at + 1
            watch(AckDeadline(due: due, key: key))
            effects.append(assignment(key, item.attempt, consumer))
        }
    }

    /// Queues an item for its next attempt. The oldest goes first, to preserve log order as far as possible.
    mutating func retry(_ key: EntryKey) {
        guard let item = items[key] else { return }
        let order = item.position ?? Int.min + Int((item.paged?.event.time ?? 0) >> 1)
        retries.insert((order, key), at: retries.partitionPoint { $0.order <= order })
    }

    /// The entry to hand out next. Entries that are no longer wanted are settled and skipped.
    private mutating func nextWaiting(_ isWanted: (EntryKey, Int?) -> Bool, into effects: inout [Effect]) -> EntryKey? {
        while let key = retries.last?.key {
            if isNext(key, wasTried: true, isWanted, into: &effects) { return key }
            retries.removeLast()
        }
        guard items.count - freshCount < Self.maximumOpen else { return nil }
        while let key = fresh.oldest {
            if isNext(key, wasTried: false, isWanted, into: &effects) { return key }
            fresh.removeFirst()
        }
        return nil
    }

    private mutating func isNext(
        _ key: EntryKey, wasTried: Bool, _ isWanted: (EntryKey, Int?) -> Bool, into effects: inout [Effect]
    ) -> Bool {
        guard let item = items[key], item.state == .waiting, item.wasTried == wasTried else { return false }
        if isWanted(key, item.position), !acked.contains(key) { return true }
        finish(key, into: &effects)
        return false
    }

    /// The consumers to which an item is not assigned. If it has barred all, none is skipped, so that it uses up its
    /// attempts and does not block the group.
    func skipped(for item: Item) -> Set<ConsumerID> {
        guard !item.barred.isEmpty else { return [] }
        return consumers.contains { !item.barred.contains($0.id) && !unreachable.contains($0.id.node) }
            ? item.barred : []
    }

    /// Chooses a consumer with capacity: by affinity if possible, otherwise by `sharing`, with round-robin on ties.
    private func nextConsumer(_ affinity: Affinity, except skipped: Set<ConsumerID>) -> Int? {
        func accepts(_ consumer: Consumer) -> Bool { hasCapacity(consumer) && !skipped.contains(consumer.id) }
        if affinity.key != 0, let at = consumer(for: affinity), accepts(consumers[at]) { return at }
        var best: (rank: (Int, Int), at: Int)?
        for offset in 0..<consumers.count {
            let at = (cursor + offset) % consumers.count
            let consumer = consumers[at]
            guard accepts(consumer) else { continue }
            let distance = consumer.id.node == view.me ? 0 : 1
            let rank = options.sharing == .nearest ? (distance, consumer.inFlight) : (consumer.inFlight, distance)
            if let best, best.rank <= rank { continue }
            best = (rank, at)
        }
        return best?.at
    }

    private func hasCapacity(_ consumer: Consumer) -> Bool {
        consumer.credit > 0 && consumer.inFlight < consumer.limit && !unreachable.contains(consumer.id.node)
    }

    /// The consumer for an affinity. All nodes that see the same consumers choose the same one.
    private func consumer(for affinity: Affinity) -> Int? {
        let reachable = consumers.indices.filter { !unreachable.contains(consumers[$0].id.node) }
        let preferred = reachable.filter { consumers[$0].id.node == affinity.preferredNode }
        func weight(_ at: Int) -> UInt64 {
            let id = consumers[at].id
            return XXH64.avalanche(
                affinity.key ^ XXH64.avalanche(id.node.rawValue ^ XXH64.avalanche(id.session.rawValue)))
        }
        return (preferred.isEmpty ? reachable : preferred).max { weight($0) < weight($1) }
    }
}

/// The time by which a consumer has to acknowledge an entry.
struct AckDeadline: BitwiseCopyable, Sendable {
    let due: Instant
    let key: EntryKey
}

extension ChunkedQueue {
    var oldest: Element? { count > 0 ? self[start] : nil }

    mutating func removeFirst() { drop(before: start + 1) }

    func filter(_ isKept: (Element) -> Bool) -> Self {
        var kept = Self()
        for at in start..<end where isKept(self[at]) { kept.append(self[at]) }
        return kept
    }
}
