import CRDT
import Engine
import JSON
import ServiceKit

extension Mailboxes {
    private static let tag = Tag("Direct messages", label: "bus", readsAgent: false)
    private static let undecided =
        "This node reaches no majority, or the mailbox's coordinator does not respond. Nothing was taken; try again."
    private static let owner = [Need.act(as: "{agent_id}")]

    package static let routes: [Route<Self>] = [
        Route(
            .post, "/api/bus/messages", "Send a message",
            about: """
                Sends to one agent or, with the receiver `broadcast`, to all agents that have a mailbox. The message \
                is replicated, and can be taken at any node. With your own `id`, the request is safe to repeat.
                """,
            tag: tag, needs: [], traits: RequestTraits(.write, needsState: false),
            statuses: [
                201: "The message.", 200: "The id is known: the message as it was first stored.",
                409: "The id already exists with different content, or `ack` requires more nodes than exist.",
                507: "The limit of mailboxes is reached, or the disk is full.",
            ], audit: .exempt(.content), rawBody: NewMessage.self
        ) { (mailboxes, _: NoInput, body, tx) in
            let (status, event) = try mailboxes.post(body, &tx)
            return .with(Reply(status: status), Encoded<Message>(bytes: event))
        }.idempotent(.byID),
        Route(
            .post, "/api/bus/mailbox/{agent_id...}/take", "Take messages",
            about: """
                Removes messages from the mailbox and returns them, highest priority first, then oldest first. A \
                response holds at most 8 MiB. With `wait_ms`, a request to an empty mailbox waits until a message \
                arrives or the time is up. To keep the messages until they are handled, lease them instead.
                """,
            tag: tag, needs: owner, traits: .take,
            statuses: [
                200: "The messages.", 503: undecided,
            ], audit: .exempt(.delivery),
            coordinated: coordination()
        ) { (mailboxes, take: Take, tx) in try mailboxes.take(take, &tx) },
        Route(
            .post, "/api/bus/mailbox/{agent_id...}/lease", "Lease messages",
            about: """
                Like a take, but the messages stay in the mailbox until they are acknowledged. No other request gets \
                them before the lease ends.
                """,
            tag: tag, needs: owner, traits: .end,
            statuses: [
                200: "The messages.", 503: undecided,
            ], audit: .exempt(.delivery),
            coordinated: coordination()
        ) { (mailboxes, lease: LeaseRequest, tx) in try mailboxes.take(lease, &tx) }.example(#"{"lease":"batch-1"}"#),
        Route(
            .post, "/api/bus/mailbox/{agent_id...}/renew", "Renew a lease of messages",
            about: "It also works after the lease has ended, for the messages that no other request has received.",
            tag: tag, needs: owner, traits: .end, statuses: [200: "The result."], audit: .exempt(.delivery)
        ) { (mailboxes, renewal: Renewal, tx) in .ok(try mailboxes.renew(renewal, &tx)) }
        .example(#"{"lease":"batch-1"}"#),
        Route(
            .post, "/api/bus/mailbox/{agent_id...}/ack", "Acknowledge or return leased messages",
            about: "Removes the messages from the mailbox. With empty `stamps`, it returns all of the lease instead.",
            tag: tag, needs: owner, traits: .end, statuses: [200: "The result."], audit: .exempt(.delivery)
        ) { (mailboxes, ack: Acknowledgement, tx) in .ok(try mailboxes.acknowledge(ack, &tx)) }
        .with { $0.body?.isRequired = true }.example(#"{"lease":"batch-1"}"#),
        Route(
            .delete, "/api/bus/mailbox/{agent_id...}", "Close a mailbox",
            about: """
                Its waiting messages are discarded. It needs `act agent {agent_id}`, except for the sender that has \
                opened the mailbox, until the agent or another sender uses it.
                """,
            tag: tag, needs: [],
            statuses: [
                204: "The mailbox is closed.", 403: "The caller may not close it.", 404: "The agent has no mailbox.",
                503: "A sender must wait for the writes of all members; try again.",
            ], audit: .unlessOwn("mailbox.closed")
        ) { (mailboxes, path: MailboxPath, tx) in try mailboxes.close(path.agent, &tx) },
        Route(
            .get, "/api/bus/peek", "List waiting messages",
            about: "The messages stay in the mailbox. Leased ones are not listed.", tag: tag,
            needs: owner
        ) {
            (mailboxes, peek: Peek, tx) in try mailboxes.peek(peek, tx)
        },
        Route(.get, "/api/bus/count", "Count waiting messages", tag: tag, needs: owner) {
            (mailboxes, query: MailboxQuery, tx) in
            let count = try mailboxes.waiting(query, tx).count
            let (agent, nowMs) = (try key(of: query.agent), tx.nowMs)
            let leased = mailboxes.messages(of: agent, tx) { $0.isActive(atMs: nowMs) }.count
            let dropped = mailboxes.index.mailbox(of: agent, tx)?.dropped ?? 0
            return .ok(WaitingCount(agent: query.agent, count: count, leased: leased, dropped: dropped))
        },
        Route(
            .get, "/api/bus/history", "List messages, including taken ones",
            about: """
                Each page is ordered oldest first. Pages go back from the newest message, or forward from `after`. \
                `--mailbox-history` limits how many messages are kept.
                """,
            tag: tag, needs: owner
        ) { (mailboxes, query: HistoryQuery, tx) in try mailboxes.history(query, tx) },
        Route(
            .get, "/api/bus/conversation/{correlation_id...}", "List the messages with a correlation id",
            about: "Each page is ordered oldest first, and pages go back in time. Slashes need no encoding.", tag: tag,
            needs: []
        ) { (_, query: ConversationQuery, tx) in try conversation(query.correlation, query.page, tx)
        },
        Route(
            .get, "/api/bus/stats", "Get message statistics",
            about:
                "Counts the messages that have reached this node. `by_type` and `by_agent` have the 1,000 largest counts.",
            tag: tag,
            needs: [.read(.cluster, "status")]
        ) { (mailboxes, _: NoInput, tx) in .ok(mailboxes.statistics(tx)) },
    ]

    package static let commands: [Command<Self>] = [
        Command(
            "send", reply: .silent, needs: [], traits: RequestTraits(.write, needsState: false),
            audit: .exempt(.content),
            raw: { try $0.send($1, &$2) }),
        Command(
            "take", reply: .data("taken"), needs: [], traits: .end, audit: .exempt(.delivery),
            coordinated: coordination()
        ) {
            (mailboxes, take: TakeCommand, tx) in try mailboxes.take(take, &tx)
        },
    ]
}

// MARK: - Requests

struct MailboxPath: JSONRecord {
    var agent: Name = ""

    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .name, "The mailbox's agent. Slashes need no encoding.")
    ]
}

private struct Take: PlainTake {
    var path = MailboxPath(), type: Name?, most = Paging.defaultLimit, waitMs = 0

    static let fields: [JSONField<Self>] = [
        .inline(\.path), .messageType("type", \.type).inQuery,
        .field("max", \.most, .integer(1...Int.max), "The maximum number of messages, up to the size of a mailbox.")
            .inQuery,
        .waitMs(\.waitMs).inQuery,
    ]

    func mailbox(_ tx: borrowing Transaction) throws(NodeError) -> Name { try Mailboxes.key(of: path.agent) }
}

private struct TakeCommand: PlainTake {
    var type: Name?, limit: Int?
    var most: Int { limit ?? Paging.defaultLimit }
    var waitMs: Int { 0 }

    static let fields: [JSONField<Self>] = [
        .field("max", \.limit, .optional(.integer(1...Int.max))), .messageType("message_type", \.type),
    ]

    func mailbox(_ tx: borrowing Transaction) throws(NodeError) -> Name {
        guard tx.cluster.allows(.read) else { throw .catchingUp }
        guard let agent = tx.call.session.flatMap({ tx.clients.sessions[$0]?.agent }) else {
            throw NodeError(
                .invalidRequest,
                "identify your agent first: connect with ?agent=NAME, or send "
                    + "{\"type\":\"identify\",\"agent_id\":NAME}")
        }
        guard limit ?? 1 <= tx.settings.mailboxSize else {
            throw .invalid(field: "max", "expected a whole number from 1 to \(tx.settings.mailboxSize)")
        }
        return try Mailboxes.key(of: agent)
    }
}

struct MailboxQuery: JSONRecord {
    var agent: Name = "", type: Name?

    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .name, "The mailbox's agent."), .messageType("type", \.type),
    ]
}

struct Peek: JSONRecord {
    /// A pagination cursor: the priority and stamp of the last message returned.
    struct Position: JSONRecord {
        var priority: UInt8 = 0, stamp = HybridTimestamp(time: 0, replica: ReplicaID(0))

        static let fields: [JSONField<Self>] = [
            .required("priority", \.priority, .count), .required("stamp", \.stamp, .stamp),
        ]
    }

    var query = MailboxQuery(), page = Page<Position>()

    static let fields: [JSONField<Self>] = [.inline(\.query), .inline(\.page)]
}

struct HistoryQuery: JSONRecord {
    var agent: Name?, run: Name?, after: String?, page = Page<HybridTimestamp>()

    static let fields: [JSONField<Self>] = [
        .field("agent_id", \.agent, .optional(.name), "Only messages that this agent has sent or received."),
        .field("run_id", \.run, .optional(.anyName), "Only messages of this run."),
        .field("after", \.after, .optional(.text), "Only later messages: a message's id, its `stamp`, or a time."),
        .inline(\.page),
    ]
}

private struct ConversationQuery: JSONRecord {
    var correlation: Name = "", page = Page<HybridTimestamp>()

    static let fields: [JSONField<Self>] = [
        .required("correlation_id", \.correlation, .anyName, "The correlation id."), .inline(\.page),
    ]
}

extension JSONField {
    static func messageType(_ name: String, _ path: Path<Name?>) -> Self {
        field(name, path, .optional(MessageType.name), "Only messages of this type.")
    }
}

// MARK: - Responses

private struct WaitingCount: JSONView {
    let agent: Name, count: Int, leased: Int, dropped: Int

    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent, .anyName), .computed("count", \.count, .count),
        .computed("leased", \.leased, .count, "Messages under a lease, of any type. `count` excludes them.")
            .omitting(json: "0"),
        .computed("dropped", \.dropped, .count, "Messages that were dropped because the mailbox was full."),
    ]
}

struct MessageCounts: JSONView {
    struct Traffic: JSONView {
        let sent: Int, received: Int

        static let fields: [JSONField<Self>] = [
            .computed("sent", \.sent, .count), .computed("received", \.received, .count),
        ]
    }

    let total: Int, byType: [(key: Name, value: Int)], byAgent: [(key: Name, value: Traffic)]
    let mailboxes: Int, waiting: Int, dropped: Int

    static let schemaName: String? = "MessageCounts"
    static let fields: [JSONField<Self>] = [
        .computed("messages", \.total, .count),
        .computed("by_type", \.byType, .entries(of: .count)), .computed("by_agent", \.byAgent, .entries(of: .record)),
        .computed("mailboxes", \.mailboxes, .count), .computed("waiting", \.waiting, .count),
        .computed("dropped", \.dropped, .count),
    ]
}
