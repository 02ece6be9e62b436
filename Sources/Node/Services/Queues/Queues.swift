import CRDT
import Engine
import Gossip
import JSON
import Kit

extension DocumentKind {
    /// A queue group, by name: its options, since when it exists, and the progress of each node.
    static let group = DocumentKind(rawValue: "group")
}

/// Queue groups: each event that a group wants goes to one of its consumers in the whole cluster, until one
/// acknowledges it.
///
/// `apply` and `notice` only collect what has happened; `advance` does all the work.
package struct Queues: Service {
    package static let declarations = Declarations(reportedFields: [.group: .only(["options"])])
    /// The most groups. Two sides of a partition may together have made more: then the newest count.
    package static let maximumGroups = 1_024

    struct Counters: Sendable {
        var frames = 0
        var malformed = 0
        var scanned = 0
        var progressWrites = 0
        var progressBytes = 0
        var ignored = 0
        /// Of groups that were deleted.
        var past = GroupDecider.Counters()
    }

    /// By name, which is valid (`GroupName`).
    var groups: [String: QueueGroup] = [:]
    /// Groups that were skipped because they are quarantined.
    var quarantined: Set<String> = []
    /// Finds the groups that want an event.
    var index = FilterIndex<String>()
    package internal(set) var followedEvents: EventKinds = []
    /// Groups named `PREFIX AGENT/…` belong to that agent, and are deleted after an hour without a consumer. An adapter
    /// creates them for clients that come and go. It sets this in `configure`.
    package var temporaryPrefix: String?
    /// An adapter calls `advance`, so the core's own call does nothing.
    var hasAdapter = false
    /// When temporary groups are checked next.
    var idleDue: Instant?
    /// Temporary groups that were deleted, and groups that were dropped here for any reason.
    package internal(set) var expiredCount = 0
    package internal(set) var dropCount = 0

    /// Groups whose documents have changed.
    var stale = StaleDocuments()
    /// Events read since the last `advance`.
    var arrived: [AppliedEvent] = []
    /// Messages to this node, and frames for other nodes.
    var inbox: [(from: ReplicaID, group: String, message: GroupMessage)] = []
    var outbox: [ReplicaID: [[UInt8]]] = [:]

    /// Groups in which something has happened since the last `advance`.
    var touched: Set<String> = []
    /// Groups with undelivered events, and how long the log was when delivering was last tried.
    var undelivered: Set<String> = []
    var undeliveredEnd = 0
    /// The work that delivering, scanning and dead letters may take in this turn.
    var slice = Meter.Slice.empty
    /// Some deliveries were left for the next turn.
    var hasPostponedDeliveries = false
    /// No group is due before this moment.
    var groupsDue: Instant?
    /// Something has happened outside of `advance`.
    var isDue = true
    /// This node is catching up or stale, so it may not know which events are done, and hands none out.
    var isPaused = false

    private static let noNode = ReplicaID(0)
    var view = ClusterView(me: noNode)
    /// Since when the writers of logs are not present, by this node's own clock.
    var absentSince: [ReplicaID: Instant] = [:]
    /// When the next of them has been absent for long enough.
    var nextOrphan: Instant?
    /// What `view` was made from.
    var seenMembers = -1
    var seenLogs = -1
    var counters = Counters()

    package init() { stale.noteEverything() }

    /// Starts afresh when this node has a new id, which includes its first one.
    mutating func followNodeID(_ tx: borrowing Transaction) {
        guard view.me != tx.cluster.me else { return }
        let earlier = exchange(&self, with: Queues())
        (view.me, temporaryPrefix, hasAdapter) = (tx.cluster.me, earlier.temporaryPrefix, earlier.hasAdapter)
        (counters, expiredCount, dropCount) = (earlier.counters, earlier.expiredCount, earlier.dropCount + 1)
        // The first id changes nothing that has arrived so far.
        if earlier.view.me == Self.noNode { (inbox, dropCount) = (earlier.inbox, 0) }
    }

    func remove(_ name: String, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        try checkOwner(of: name, tx)
        guard tx.documents.exists(Self.document(name)) else { throw Self.unknown(name) }
        try checkMayChange(name, tx)
        return try tx.put(Self.document(name), [.remove])
    }

    static func document(_ name: String) -> String { DocumentKind.group.name(Name(name)) }

    package var count: Int { groups.count }

    package func exists(_ name: String) -> Bool { groups[name] != nil }

    func isTemporary(_ name: String) -> Bool { temporaryPrefix.map { name.utf8.starts(with: $0.utf8) } ?? false }

    /// Refuses a client that names the temporary group of another agent.
    func checkOwner(of name: String, _ tx: borrowing Transaction) throws(NodeError) {
        guard let rest = temporaryPrefix.flatMap(name.dropping(prefix:)) else { return }
        let agent = String(rest[..<(rest.lastIndex(of: "/") ?? rest.endIndex)])
        // `~` starts the hash of a name, which could be any agent's.
        try tx.check([agent.hasPrefix("~") ? Need.all(.act, .agent, ">") : Need.act(as: Name(agent))])
    }

    func group(_ name: String) throws(NodeError) -> QueueGroup {
        guard GroupName.isValid(name), let group = groups[name] else { throw Self.unknown(name) }
        return group
    }

    /// Refuses a caller who may not settle a group's events or delete the group. Both take events away from consumers, so
    /// they need the same grants as joining.
    func checkMayChange(_ name: String, _ tx: borrowing Transaction) throws(NodeError) {
        try tx.check(.write, .group, Name(name))
        if let group = groups[name] { try tx.events.checkMayRead(all: group.filter) }
    }

    private static func unknown(_ name: String) -> NodeError {
        .notFound("no queue group \(name.prefix(128)) is known here; the first client that subscribes makes it")
    }

    // MARK: - Following

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.group, let key): stale.note(key)
        case .document(.quarantine, _): for name in exchange(&quarantined, with: []) { touch(name) }
        case .document: break
        case .event(let event): arrived.append(event)
        case .everything: stale.noteEverything()
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .frame(.groups, let peer, let bytes): read(bytes, from: peer, &tx)
        case .emptied(let session): update(session, &tx) { $0.emptied(session, into: &$1) }
        case .overran(let session): update(session, &tx) { $0.overran(session, into: &$1) }
        case .stopping:
            // The nodes that take over have to know what is done: progress is written now.
            for name in groups.keys.sorted() {
                groups[name]?.mayWrite = tx.now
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
                inbox.append((peer, group, message))
            }
        } catch {
            counters.malformed += 1
            tx.cluster.closeLink(to: peer, "a bad frame about groups (\(error))")
        }
    }

    /// When `advance` is due.
    package var wake: Instant? {
        guard !isDue else { return Instant(microseconds: 0) }
        return isPaused ? nil : .earliest(groupsDue, .earliest(nextOrphan, idleDue))
    }
}
