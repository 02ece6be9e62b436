import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension DocumentKind {
    /// A queue group, by name: its options, its starting point in the logs, and the progress of each node.
    static let group = DocumentKind(rawValue: "group")
}

/// Queue groups: each event that matches a group's filter is delivered to one of the group's consumers in the cluster
/// at a time, until one acknowledges it.
///
/// Events are not copied into a queue. They stay in the log, and a group stores only its progress. Each node runs two
/// state machines per group: a `GroupDecider` assigns the events that the node coordinates, and `LocalConsumers` tracks
/// the events that its own clients hold. They exchange `GroupMessage`s, within a node and between nodes.
///
/// `apply` and `notice` only record changes; `background` does all the work.
package struct Queues: Service, ~Copyable {
    package static let declarations = Declarations(
        reportedFields: [.group: .only(["options"])],
        limits: [limit])
    static let limit = CountLimit(
        "groups", maximumGroups, ceiling: maximumGroups, of: [.group],
        remedy: "delete an unused one with DELETE /api/groups/{name}")
    /// If the two sides of a partition together create more groups than this, only the newest are used.
    package static let maximumGroups = 1_024

    /// Groups that were skipped because they are quarantined.
    var quarantined: Set<String> = []
    package internal(set) var followedEvents: EventKinds = []
    /// The name prefix of temporary groups, which an adapter creates for short-lived clients. A group named
    /// `<prefix><agent>/…` belongs to that agent, and is deleted after an hour without a consumer.
    package var temporaryPrefix: String?
    /// Delivers events to the clients of another protocol. Its service sets it in `configure`.
    package var adapter: any ConsumerAdapter = NoAdapter()
    /// When temporary groups are checked next.
    var idleDue: Instant?
    /// The number of temporary groups that this node has deleted. `dropCount` counts groups unloaded for any reason.
    package internal(set) var expiredCount = 0
    var dropCount = 0
    var reportedDropCount = 0

    /// The current rights of the groups' sponsors.
    var authors = Authors()
    /// Groups whose documents have changed.
    var stale = StaleDocuments()
    /// Events that were not offered to the groups yet. Beyond `maximumArrived`, a scan of the log finds them instead.
    var arrived: [AppliedEvent] = []
    private static let maximumArrived = 16_384
    /// Events that have used up their attempts, and need a dead letter.
    var exhausted: [(group: String, key: EntryKey, attempt: UInt32)] = []

    /// Groups with activity since their last decisions.
    var touched: Set<String> = []
    /// The groups with events that are assigned to local consumers but not sent yet. `undeliveredEnd` is where the log
    /// ended at the last attempt to send them.
    var undelivered: Set<String> = []
    var undeliveredEnd = 0
    /// By group: those of its undelivered events that their coordinators have sent along.
    var received: [String: [EntryKey: ArchivedEvent]] = [:]
    /// The work budget of this pass for deliveries, scans and dead letters.
    var slice = Meter.Slice.empty
    /// The work of the deliveries in one loop iteration, which has a pass for each of its inputs.
    var deliveryWork = (turn: Instant(microseconds: 0), steps: 0)
    /// The group that last used up the budget for deliveries. Those after it go first, so that none starves.
    var lastServed = ""
    /// When to continue with deliveries that did not fit into a loop iteration.
    var deliveriesDue: Instant?
    /// No group is due before this moment.
    var groupsDue: Instant?
    /// Whether a group has changed since the last decisions.
    var isDue = true

    /// Counters for metrics. `past` has the totals of deleted groups.
    var counters = (
        frames: 0, malformed: 0, scanned: 0, progressWrites: 0, progressBytes: 0, ignored: 0, pagedEvents: 0,
        past: GroupDecider.Counters()
    )

    package static let exports: [ExportRule] = [.exportOnly(.group, .work)]
    var mail = GroupMail()
    var watch = ClusterWatch()
    var gate = DeliveryGate()
    package var table = GroupTable()

    package init() { stale.noteEverything() }

    /// Resets the state when this node gets a new id, including its first one.
    mutating func followNodeID(_ tx: borrowing Transaction) {
        guard watch.view.me != tx.cluster.me else { return }
        let earlier = exchange(&self, with: Queues())
        (watch.view.me, temporaryPrefix, adapter) = (tx.cluster.me, earlier.temporaryPrefix, earlier.adapter)
        (counters, expiredCount, dropCount) = (earlier.counters, earlier.expiredCount, 1)
        // If this is the node's first id, keep the messages that arrived before it was assigned.
        if earlier.watch.view.me == ClusterWatch.noNode { (mail.inbox, dropCount) = (earlier.mail.inbox, 0) }
    }

    func remove(_ name: String, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        try checkOwner(of: name, tx)
        guard tx.documents.exists(GroupTable.document(name)) else { throw GroupTable.unknown(name) }
        try table.checkMayChange(name, tx)
        try checkIsCreator(of: name, tx)
        return try tx.put(GroupTable.document(name), [.remove])
    }

    package var count: Int { table.groups.count }

    func isTemporary(_ name: String) -> Bool { temporaryPrefix.map { name.utf8.starts(with: $0.utf8) } ?? false }

    /// Throws if the group is a temporary group of another agent.
    func checkOwner(of name: String, _ tx: borrowing Transaction) throws(NodeError) {
        guard let rest = temporaryPrefix.flatMap(name.dropping(prefix:)) else { return }
        let agent = String(rest[..<(rest.lastIndex(of: "/") ?? rest.endIndex)])
        // An agent part that starts with `~` is a hash of the agent's name, so the owner is unknown. In that case,
        // require the grant to act as any agent.
        try tx.check([agent.hasPrefix("~") ? Need.all(.act, .agent, ">") : Need.act(as: Name(agent))])
    }

    /// Throws unless the caller may delete a group or change its settings. `checkOwner` covers a temporary group.
    func checkIsCreator(of name: String, _ tx: borrowing Transaction) throws(NodeError) {
        let creator = Self.owner(of: name, tx)
        guard !isTemporary(name), creator != tx.caller.owner, !tx.may(.manage, .group, Name(name)) else { return }
        throw .forbidden("group \(name) belongs to \(creator.name.shown)").because(
            .grantMissing, advice: "to change or delete it, ask an operator for the grant `manage group \(name)`")
    }

    // MARK: - Following

    package static let interests = Interests(
        documents: [.group, .quarantine, .access, .restore], occurrences: [.sessions, .output, .history],
        frames: [.groups])

    /// Groups depend on the set of logs, and their deliveries wait for entries of any kind.
    package var followsEverything: Bool { !table.groups.isEmpty }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.group, let key): stale.note(key)
        case .document(.quarantine, _): for name in exchange(&quarantined, with: []) { touch(name) }
        case .document(.restore, _): for name in table.groups.keys.sorted() { touch(name) }
        case .document(.access, _): if authors.note(change) { recheckSponsors() }
        case .document: break
        case .event(let event):
            arrived.append(event)
            if arrived.count > Self.maximumArrived { scanLater(from: exchange(&arrived, with: [])[0].position) }
        case .everything:
            authors = Authors()
            stale.noteEverything()
        }
    }

    private mutating func recheckSponsors() {
        for (name, group) in table.groups where group.sponsorship != .unneeded { stale.note(Name(name)) }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        if authors.note(occurrence, tx) { recheckSponsors() }
        switch occurrence {
        case .frame(.groups, let peer, let bytes): read(bytes, from: peer, &tx)
        case .membersChanged: for name in gate.release(at: tx.now) { touch(name) }
        case .eventsDeleted: forgetDeleted(&tx)
        case .eventsDropped(let entries): forgetDeleted(&tx, dropped: entries)
        case .backlogRead(let page, let reader): sendPage(page, to: reader, tx)
        case .emptied(let session): update(session, &tx) { $0.emptied(session, into: &$1) }
        case .overran(let session): update(session, &tx) { $0.overran(session, into: &$1) }
        case .stopping:
            // Write progress now, so that the nodes that take over know which events are settled.
            for name in table.groups.keys.sorted() {
                table.groups[name]?.mayWrite = tx.now
                touched.insert(name)
            }
        default: break
        }
    }

    private mutating func read(
        _ frame: [UInt8], from peer: ReplicaID, _ tx: inout Transaction
    ) {
        counters.frames += 1
        var cursor = ByteCursor(frame.span.bytes)
        do throws(DecodeError) {
            while cursor.remaining > 0 {
                let (group, message) = try GroupMessage.next(&cursor, frame.span.bytes)
                mail.inbox.append((peer, group, message))
            }
        } catch {
            counters.malformed += 1
            tx.cluster.closeLink(to: peer, "malformed queue group frame (\(error))")
        }
    }
}
