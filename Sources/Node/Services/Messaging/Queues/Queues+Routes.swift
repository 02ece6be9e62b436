import CRDT
import Engine
import Events
import Gossip
import JSON
import ServiceKit

extension Queues {
    private static let tag = Tag("Queue groups", label: "groups", readsAgent: false)
    private static let noGroup = "There is no such group."
    /// The traits of `ack` and `nack`. They work even while the node cannot write, because progress is written later.
    private static let settling = RequestTraits(.write, needsWritable: false)

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/stream", "Subscribe to events as Server-Sent Events",
            about: """
                Each event is sent as `event: message` with its cursor as `id:`. Without `scope` and `topic`, the \
                stream has every SEMP event. To receive its chat messages, a member gives its `agent` and the topic \
                `Messages`. With a `group`, each event goes to one consumer in the cluster.
                """, tag: Tag("Bus", label: "stream", readsAgent: false), needs: [.act(as: "{agent}")],
            statuses: [
                200: "An endless stream.", 409: "The group exists with a different filter or different options.",
                507: "The disk is full, and the group would have to be created.",
            ]
        ) { try $0.openStream($1, &$2) },
        Route(
            .get, "/api/groups", "List the queue groups",
            about: "Shows each group's options, consumers and counts. The totals cover only this node, "
                + "since it started.", tag: tag,
            needs: [.read(.group)], statuses: [200: "The groups."]
        ) { (queues, page: Page<Name>, tx) in
            try page.response(sorting: queues.table.groups.keys.map { Name($0) }, tx.meter) { name in
                guard tx.may(.read, .group, name), let group = queues.table.groups[name.text] else {
                    return GroupView?.none
                }
                return GroupView(name.text, group, isDetailed: false, tx)
            }
        },
        Route(
            .get, "/api/groups/{name}", "Get a queue group",
            about: "Includes its consumers, and for each log its coordinator and the group's progress.", tag: tag,
            needs: [.read(.group, "{name}")], statuses: [200: "The group.", 404: noGroup]
        ) { (queues, path: GroupPath, tx) in
            .ok(GroupView(path.name, try queues.table.group(path.name), isDetailed: true, tx))
        },
        Route(
            .patch, "/api/groups/{name}", "Choose whether a full group refuses publishers",
            about: "`refuse` needs the grant to publish all of the group's events.", tag: tag,
            needs: [.write(.group, "{name}"), .read(.group, "{name}")], traits: .end,
            statuses: [200: "The group.", 404: noGroup, 409: "Another option differs from the group's."],
            audit: .unlessOwn("group.changed", with: ["when_full"])
        ) { (queues, patch: GroupPatch, tx) -> Response<GroupView> in
            let name = patch.path.name
            try queues.checkOwner(of: name, tx)
            try queues.table.checkMayChange(name, tx)
            let options = try queues.table.group(name).options
            try patch.fixed.check(against: options.json, advice: "delete the group and create it again")
            let stamp = try queues.setWhenFull(patch.whenFull, of: name, &tx)
            return .ok(GroupView(name, try queues.table.group(name), isDetailed: true, tx), stamp: stamp)
        },
        Route(
            .delete, "/api/groups/{name}", "Delete a queue group",
            about: "Its consumers are unsubscribed. A later group of this name starts empty.", tag: tag,
            needs: [.write(.group, "{name}")], statuses: [204: "The group is deleted.", 404: noGroup],
            audit: .unlessOwn("group.deleted")
        ) { (queues, path: GroupPath, tx) -> Response<NoContent> in .noContent(stamp: try queues.remove(path.name, &tx))
        },
        Route(
            .post, "/api/groups/{name}/ack", "Acknowledge events", about: "Works at any node.", tag: tag,
            needs: [.write(.group, "{name}")], traits: settling, statuses: [200: "The result.", 404: noGroup],
            audit: .exempt(.delivery)
        ) { (queues, ack: Ack, tx) in .ok(try queues.receive(ack.events, of: ack.path.name, delayMs: nil, &tx)) }.with {
            $0.body?.isRequired = true
        }.example(#"{"id":"0190b5e2-7c1a-4d3e-9f00-1234567890ab"}"#),
        Route(
            .post, "/api/groups/{name}/nack", "Return events for redelivery",
            about: "The events are redelivered to any consumer of the group, at once or after `delay_ms`.", tag: tag,
            needs: [.write(.group, "{name}")], traits: settling, statuses: [200: "The result.", 404: noGroup],
            audit: .exempt(.delivery)
        ) { (queues, nack: Nack, tx) in
            .ok(try queues.receive(nack.events, of: nack.path.name, delayMs: nack.delayMs, &tx))
        }.with { $0.body?.isRequired = true }.example(#"{"id":"0190b5e2-7c1a-4d3e-9f00-1234567890ab"}"#),
    ]

    package static let commands: [Command<Self>] = [
        Command("subscribe", withField: "group", reply: .silent, needs: [], audit: .exempt(.connection)) {
            try $0.subscribe($1, &$2)
        },
        Command(
            "unsubscribe", withField: "group", reply: .acknowledgement("unsubscribed"), needs: [],
            audit: .exempt(.connection)
        ) {
            (queues, command: GroupField, tx) in try queues.unsubscribe(command.name, &tx)
        },
        Command("ack", reply: .silent, needs: [], audit: .exempt(.delivery)) { (queues, ack: AckCommand, tx) in
            try queues.receiveCommand(ack.events, of: ack.group.name, delayMs: nil, &tx)
        },
        Command("nack", reply: .silent, needs: [], audit: .exempt(.delivery)) { (queues, nack: NackCommand, tx) in
            try queues.receiveCommand(nack.ack.events, of: nack.ack.group.name, delayMs: nack.delayMs, &tx)
        },
        Command("renew", reply: .data("extended"), needs: [], audit: .exempt(.delivery)) {
            (queues, renewal: Renewal, tx) in .ok(try queues.renew(renewal, &tx))
        },
    ]
}

// MARK: - Requests

struct StreamQuery: JSONRecord {
    enum Acks: String, CaseIterable { case manual, auto }

    var scope: String?, topic: String?, types: [String] = [], agents: [String] = []
    var cursor: String?, lastEventID = "", agent: Name?, signals = false
    var group: String?, acks: Acks?, options = GroupOptions.Overrides()

    static let fields: [JSONField<Self>] = [
        .field(
            "scope", \.scope, .optional(.text),
            "SEMP events on scopes that match this pattern: `*` is one segment, and a final `>` the rest."),
        .field("topic", \.topic, .optional(.text), "Bus events on topics that match this pattern."),
        .field("types", \.types, .list(of: .text), "Only events of these types."),
        .field("agents", \.agents, .list(of: .text), "Only events of these agents or sources."),
        .field("cursor", \.cursor, .optional(.text), "Where to start: a cursor or `earliest`; now by default."),
        .field("Last-Event-ID", \.lastEventID, .text, "The cursor of a browser that reconnects. It overrides `cursor`.")
            .inHeader,
        .field("agent", \.agent, .optional(.name), "The subscribing agent, for presence and direct messages."),
        .field(
            "signals", \.signals, .bool, "Also sends `event: signal` whenever a signal in the matching scopes changes."),
        .field("group", \.group, .optional(GroupName.type), "The queue group to join."),
        .field(
            "ack", \.acks, .optional(.choice),
            "In a group, an event is done when the client acknowledges it (`manual`, the default). With `auto` it is "
                + "done once it has been sent, and is lost if the client fails."), .inline(\.options),
    ]

    func validate() throws(NodeError) {
        if signals, topic != nil || group != nil {
            throw .badQuery("signals", "signals are selected by scope; leave topic and group out")
        }
        guard group == nil else {
            if cursor != nil { throw .badQuery("cursor", "a queue group keeps its own position; leave it out") }
            return
        }
        guard acks != nil || options != GroupOptions.Overrides(), case .object(let fields) = options.json else {
            return
        }
        let name = acks == nil ? fields.first { $0.value != .null }?.key : nil
        throw .badQuery(name ?? "ack", "applies only to queue groups; name one with group=")
    }
}

struct Subscription: JSONRecord {
    var group = GroupField(), filters = FilterFields(), cursor: JSONValue = .null, options = GroupOptions.Overrides()

    static let fields: [JSONField<Self>] = [
        .inline(\.group), .inline(\.filters), .field("cursor", \.cursor, .json), .inline(\.options),
    ]

    func validate() throws(NodeError) {
        guard cursor != .null else { return }
        throw .invalid(field: "cursor", "a queue group keeps its own position; leave it out")
    }
}

struct GroupField: JSONRecord {
    var name = ""
    static let fields: [JSONField<Self>] = [.required("group", \.name, GroupName.type)]
}

private struct GroupPath: JSONRecord {
    var name = ""
    static let fields: [JSONField<Self>] = [.required("name", \.name, .text, "The group's name.")]
}

private struct GroupPatch: JSONRecord {
    var path = GroupPath(), whenFull: RetentionPolicy.WhenFull?, fixed = FixedFields()

    static let requestSchemaName: String? = "GroupPatch"
    static let fields: [JSONField<Self>] = [
        .inline(\.path),
        .field(
            "when_full", \.whenFull, .optional(.choice),
            "Whether a full backlog refuses publishers, or drops its oldest events."),
        .fixed(GroupOptions.fieldNames.filter { $0 != "when_full" }, \.fixed), .readOnly(GroupView.fieldNames),
    ]
}

struct EventIDs: JSONRecord {
    private static let maximum = 10_000
    private var one: UUID?
    private(set) var all: [UUID] = []

    static let fields: [JSONField<Self>] = [
        .field("id", \.one, .optional(.uuid), "The id of one event. Either this or `ids` is required."),
        .field("ids", \.all, .list(of: .uuid, count: 0...maximum), "The ids of several events."),
    ]

    mutating func validate() throws(NodeError) {
        if let id = one.take() { all.insert(id, at: 0) }
        guard (1...Self.maximum).contains(all.count) else {
            throw .invalid(field: "ids", "expected the id of an event as \"id\", or 1 to \(Self.maximum) as \"ids\"")
        }
    }
}

extension JSONField {
    fileprivate static func delay(_ path: Path<UInt64>) -> Self {
        field("delay_ms", path, .integer(0...GroupMessage.maximumMs), "How long to wait before the next attempt.")
    }
}

private struct Ack: JSONRecord {
    var path = GroupPath(), events = EventIDs()
    static let requestSchemaName: String? = "EventIDs"
    static let fields: [JSONField<Self>] = [.inline(\.path), .inline(\.events)]
}

private struct Nack: JSONRecord {
    var path = GroupPath(), events = EventIDs(), delayMs: UInt64 = 0
    static let fields: [JSONField<Self>] = [.inline(\.path), .inline(\.events), .delay(\.delayMs)]
}

private struct AckCommand: JSONRecord {
    var group = GroupField(), events = EventIDs()
    static let fields: [JSONField<Self>] = [.inline(\.group), .inline(\.events)]
}

private struct NackCommand: JSONRecord {
    var ack = AckCommand(), delayMs: UInt64 = 0
    static let fields: [JSONField<Self>] = [.inline(\.ack), .delay(\.delayMs)]
}

// MARK: - Responses

struct Settlement: JSONView {
    let isAck: Bool, known: Int, unknown: [UUID]

    static let schemaName: String? = "Settled"
    static let fields: [JSONField<Self>] = [
        .computed("acked", { $0.isAck ? $0.known : nil }, .optional(.count)).omittingNull,
        .computed("nacked", { $0.isAck ? nil : $0.known }, .optional(.count)).omittingNull,
        .computed("unknown", \.unknown, .list(of: .uuid), "The ids of events that are unknown at this node."),
    ]
}

/// A queue group in API responses. Its consumers and progress cover the whole cluster, as far as this node knows. Its
/// totals cover only this node.
private struct GroupView: JSONView {
    struct Consumer: JSONView {
        let node: String, id: ConsumerID, limit: Int, inFlight: Int

        static let schemaName: String? = "Consumer"
        static let fields: [JSONField<Self>] = [
            .computed("node", \.node, .text), .computed("replica", \.id.node, .replica),
            .computed("session", \.id.session.rawValue, .count), .computed("max_in_flight", \.limit, .count),
            .computed("in_flight", \.inFlight, .count),
        ]
    }

    struct Progress: JSONView {
        let log: ReplicaID, coordinator: ReplicaID?, through: UInt64, open: Int

        static let schemaName: String? = "GroupProgress"
        static let fields: [JSONField<Self>] = [
            .computed("log", \.log, .replica),
            .computed("decider", \.coordinator, .optional(.replica), "The node that coordinates the log.").omittingNull,
            .computed("through", \.through, .count, "All entries up to this one are settled, except the open ones."),
            .computed("open", \.open, .count),
        ]
    }

    let name: String, group: QueueGroup, createdMs: UInt64?, open: Int, hasMore: Bool, dropped: Int, archivedBytes: Int
    let awaitsMajority: Bool
    var sessions: [Consumer]?, logs: [Progress]?

    static let schemaName: String? = "Group"
    static let fields: [JSONField<Self>] = [
        .computed("group", \.name, .text, "The group's name."), .inline(computed: \.group.options),
        .computed("created_at", \.createdMs, .optional(.time)).omittingNull,
        .computed("owner", \.group.owner.name, .anyName, "The caller to whom the backlog is charged."),
        .computed("consumers", \.group.decider.consumers.count, .count),
        .computed("open", \.open, .count, "Events in the whole cluster that are delivered and not acknowledged."),
        .computed("in_flight", \.group.decider.inFlight, .count),
        .computed("pending", { $0.group.decider.items.count - $0.group.decider.inFlight }, .count),
        .computed("has_more", \.hasMore, .bool, "More events may wait in the log or in the archive."),
        .computed(
            "waits_for_majority", \.awaitsMajority, .bool, "This node reaches no majority, and so hands out no event."
        ).omitting(json: "false"),
        .computed(
            "archived_bytes", \.archivedBytes, .count, "The size of the unfinished events in this node's archive."),
        // Exclude assignments that the consumer's node rejected, since they never reached a client.
        .computed("delivered", { $0.totals.delivered - $0.totals.rejected }, .count),
        .computed("acked", \.totals.acked, .count), .computed("redelivered", \.totals.redelivered, .count),
        .computed("dead_lettered", \.totals.deadLettered, .count),
        .computed(
            "dropped", \.dropped, .count,
            "Events that retention or an operator deleted before the group had finished them."),
        .computed("sessions", \.sessions, .optional(.record)).omittingNull,
        .computed("logs", \.logs, .optional(.record)).omittingNull,
    ]

    private var totals: GroupDecider.Counters { group.decider.counters }

    init(_ name: String, _ group: QueueGroup, isDetailed: Bool, _ tx: borrowing Transaction) {
        var decider = group.decider
        let known = decider.knownLogs.filter { decider.mine[$0] != nil || decider.others[$0] != nil }
        (self.name, self.group, createdMs) = (name, group, group.created.map { tx.wallMs(of: $0) })
        open = known.reduce(0) { $0 + decider.joined($1).open.count }
        // No node scans a log without a coordinator, for example while all nodes are in safe mode.
        let hasUnscannedLog = tx.events.nonEmptyLogs.contains { log in
            decider.coordinator(ofLog: log) == nil
                && tx.events.head(of: log) >= decider.joined(log).next(from: decider.first(of: log))
        }
        hasMore = group.backlog != nil || group.paging != nil || hasUnscannedLog
        awaitsMajority = group.options.takeover == .majorityOnly && !decider.view.hasMajority
        dropped = Queues.dropped(in: name, tx)
        archivedBytes = tx.retention.heldBytes[name]?.values.reduce(0, +) ?? 0
        guard isDetailed else { return }
        sessions = decider.consumers.map {
            Consumer(node: tx.cluster.member($0.id.node)?.name ?? "", id: $0.id, limit: $0.limit, inFlight: $0.inFlight)
        }
        logs = known.map { log in
            let settled = decider.joined(log)
            // Report progress only up to the first entry that the group has not reached. There can be such a gap below
            // the high-water mark if both sides of a partition created the group, with different starting points.
            let through = min(settled.through, settled.next(from: decider.first(of: log)) - 1)
            return Progress(
                log: log, coordinator: decider.coordinator(ofLog: log), through: through, open: settled.open.count)
        }
    }
}
