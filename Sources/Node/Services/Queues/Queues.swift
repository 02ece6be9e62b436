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
    package typealias Request = QueuesRequest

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
    /// Groups whose names begin so are deleted when they have had no consumer for an hour. Other services make them,
    /// for clients that come and go.
    let temporaryPrefix: String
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
    var isDue = false
    /// This node is catching up or stale, so it may not know which events are done, and hands none out.
    var isPaused = false

    var view: ClusterView
    /// Since when the writers of logs are not present, by this node's own clock.
    var absentSince: [ReplicaID: Instant] = [:]
    /// When the next of them has been absent for long enough.
    var nextOrphan: Instant?
    /// What `view` was made from.
    var seenMembers = -1
    var seenLogs = -1
    var counters = Counters()

    package init(me: ReplicaID, temporaryPrefix: String) {
        (view, self.temporaryPrefix) = (ClusterView(me: me), temporaryPrefix)
        stale.noteEverything()
    }

    package mutating func answer(
        _ request: QueuesRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .groups: list(call.id, &tx)
        case .group(let name):
            try check(name)
            reaction.reply(call.id, describe(name, isWhole: true, tx))
        case .delete(let name):
            try checkOwner(of: name, tx)
            try tx.cluster.checkWritable()
            let document = DocumentKind.group.name(name)
            guard tx.documents.exists(document) else { throw Self.unknown(name) }
            try checkMayChange(name, tx)
            let stamp = try tx.put(document, [.remove])
            reaction.reply(call.id, Reply(status: 204, stamp: stamp))
        case .ack(let name), .nack(let name):
            let isAck = if case .ack = request { true } else { false }
            let (known, unknown) = try receive(isAck: isAck, of: name, body, &tx)
            reaction.reply(
                call.id, .object([(isAck ? "acked" : "nacked", .number(known)), ("unknown", .texts(unknown))]))
        }
    }

    package var count: Int { groups.count }

    package func exists(_ name: String) -> Bool { groups[name] != nil }

    /// Refuses a client who names the group of another agent's Soorma stream, `soorma/AGENT/TOPIC`.
    func checkOwner(of name: String, _ tx: borrowing Transaction) throws(NodeError) {
        guard name.hasPrefix(temporaryPrefix) else { return }
        let rest = name.dropping(bytes: temporaryPrefix.utf8.count)
        let agent = String(rest[..<(rest.lastIndex(of: "/") ?? rest.endIndex)])
        // `~` starts the hash of a name, which could be any agent's.
        try tx.check([agent.hasPrefix("~") ? Need.all(.act, .agent, ">") : Need.act(as: agent)])
    }

    /// Refuses the names of groups that are unknown here.
    func check(_ name: String) throws(NodeError) {
        guard GroupName.isValid(name), groups[name] != nil else { throw Self.unknown(name) }
    }

    /// Refuses a caller who may not settle a group's events or delete the group. Both take events away from consumers, so
    /// they need the same grants as joining.
    func checkMayChange(_ name: String, _ tx: borrowing Transaction) throws(NodeError) {
        try tx.check(.write, .group, name)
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

/// What a client can ask about queue groups.
package enum QueuesRequest: ServiceRequest {
    /// `GET /api/groups`.
    case groups
    /// `GET /api/groups/{name}`.
    case group(String)
    /// `DELETE /api/groups/{name}`.
    case delete(String)
    /// `POST /api/groups/{name}/ack`; the body is `{id}` or `{ids}`.
    case ack(String)
    /// `POST /api/groups/{name}/nack`; the body is `{id}` or `{ids}`, and `delay_ms`.
    case nack(String)

    package var needs: [Need] {
        switch self {
        case .groups: [.read(.group)]
        case .group(let name): [.read(.group, name)]
        case .delete(let name), .ack(let name), .nack(let name): [.write(.group, name)]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .groups: .list
        case .group: .read
        case .delete, .ack, .nack: .write
        }
    }
}
