import JSON
import Kit

extension Mailboxes {
    private static let tag = Tag(name: "Direct messages", label: "bus", asksWho: false)

    private static let mailbox = Operation.Parameter.path(
        "agent", .name, "The agent whose mailbox it is; slashes may come unencoded.")
    private static let agent = Operation.Parameter.query(
        "agent", .name, "The agent whose mailbox it is.", isRequired: true)
    private static let type = Operation.Parameter.query("type", .text(choices: types), "Only messages of this type.")
    private static let types = MessageType.allCases.map { "\($0.word)" }
    private static let message = Schema.named("Message")
    private static let messages = Operation.Answer.ok("The messages.", .array(message))

    package static let routes: [Endpoint<MailboxesRequest>] = [
        Endpoint(
            method: .post, path: "/api/bus/messages", tag: tag, summary: "Send a message",
            about: """
                To one agent, or with the receiver `broadcast` to all that have a mailbox. It waits at every node \
                until it is taken at one. With an `id` of your own it may be sent again.
                """,
            body: Operation.Content(schema: .named("NewMessage")),
            answers: [
                .created("The message.", message), .ok("The same id again: the message as first stored.", message),
                .refusal(409, "The id is stored with another content, or `ack` asks for more nodes than there are."),
                .refusal(507, "There are as many mailboxes as there may be, or the disk is full."),
            ], make: { _, _, _ in .postMessage }),
        Endpoint(
            method: .post, path: "/api/bus/mailbox/{agent...}/take", tag: tag, summary: "Take messages",
            about: """
                They are now the client's alone. Highest priority first, then the oldest; an answer ends at 8 MiB. With `wait_ms`, an \
                empty mailbox answers once a message comes, or after that time.
                """,
            parameters: [
                mailbox, type,
                .query(
                    "max", .integer(1...Int.max), "At most so many; \(defaultTake) by default, never more than 1,000."),
                .waiting(),
            ],
            answers: [
                messages, .refusal(503, "The mailbox's owner does not answer; nothing was taken, take again."),
            ],
            make: { path, query, _ in
                .take(
                    agent: path["agent"] ?? "", type: query["type"], most: try query.number("max") ?? defaultTake,
                    waitMs: try query.waitMs())
            }),
        Endpoint(
            method: .delete, path: "/api/bus/mailbox/{agent...}", tag: tag, summary: "Close a mailbox",
            about: "Whatever waits in it is gone.", parameters: [mailbox],
            answers: [.noContent("It is closed."), .refusal(404, "There is none.")],
            make: { path, _, _ in .closeMailbox(agent: path["agent"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/bus/peek", tag: tag, summary: "What would be taken", about: "It stays there.",
            parameters: [
                agent, type,
                .query("max", .integer(1...Int.max), "At most so many; \(Paging.defaultLimit) by default."),
            ], answers: [messages],
            make: { _, query, _ in
                let most = try query.number("max") ?? Paging.defaultLimit
                return .peek(agent: try query.mailbox(), type: query["type"], most: most)
            }),
        Endpoint(
            method: .get, path: "/api/bus/count", tag: tag, summary: "How many messages wait",
            parameters: [agent, type],
            answers: [
                .ok(
                    "How many wait, and how many were dropped as the mailbox was full.",
                    .object([
                        .required("agent", .text()), .required("count", .count), .required("dropped", .count),
                    ]))
            ], make: { _, query, _ in .count(agent: try query.mailbox(), type: query["type"]) }),
        Endpoint(
            method: .get, path: "/api/bus/history", tag: tag, summary: "Messages, taken ones included",
            about:
                """
                The oldest first: the newest `limit` of them, or the first ones after `since`; of those that are kept for it \
                (`--mailbox-history`).
                """,
            parameters: [
                .query("agent", .name, "Only those that it sent or received."),
                .query("run_id", .text(), "Only those of this run."),
                .query("since", .text(), "Only those after this: a message's id, its `stamp`, or a time."),
                .limit(default: Paging.defaultLimit),
            ], answers: [messages],
            make: { _, query, _ in
                .history(
                    agent: query["agent"], run: query["run_id"], since: query["since"], limit: try query.page().limit)
            }),
        Endpoint(
            method: .get, path: "/api/bus/conversation/{correlation_id...}", tag: tag,
            summary: "The messages with a correlation id", about: "The oldest first. Slashes may come unencoded.",
            parameters: [
                .path("correlation_id", .wanted, "The correlation id."), .limit(default: Paging.maximumLimit),
            ], answers: [messages],
            make: { path, query, _ in
                .conversation(path["correlation_id"] ?? "", limit: try query.page(default: Paging.maximumLimit).limit)
            }),
        Endpoint(
            method: .get, path: "/api/bus/stats", tag: tag, summary: "How many messages there were, and wait",
            about: "As this node has read; of agents the 1,000 busiest.",
            answers: [.ok("The counts.", .named("MessageCounts"))], make: { _, _, _ in .stats }),
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "NewMessage",
            schema: .object([
                .required("sender", .name), .required("receiver", .name, "An agent, or `broadcast`."),
                .required("message_type", .text(choices: types)), .required("content", .any),
                .maybe("id", .uuid, "Your own, else one is made."), .maybe("run_id", .optional(.name)),
                .maybe("correlation_id", .optional(.name)), .maybe("metadata", .optional(.object([]))),
                .maybe("priority", .optional(.integer(0...10)), "10 comes first; 5 by default."),
            ])),
        NamedSchema(
            name: "Message",
            schema: .object(
                [
                    .required("id", .uuid), .required("sender", .text()), .required("receiver", .text()),
                    .required("message_type", .text(choices: types)), .required("content", .any),
                    .maybe("run_id", .text()), .maybe("correlation_id", .text()), .required("metadata", .object([])),
                    .required("priority", .integer(0...10)),
                ] + Schema.accepted)),
        NamedSchema(
            name: "MessageCounts",
            schema: .object([
                .required("messages", .count), .required("by_type", .map(.count)),
                .required("by_agent", .map(.object([.required("sent", .count), .required("received", .count)]))),
                .required("mailboxes", .count), .required("waiting", .count), .required("dropped", .count),
            ])),
    ]
}

extension Query {
    /// The agent whose mailbox is asked for.
    fileprivate func mailbox() throws(BadQuery) -> String {
        guard let agent = self["agent"], !agent.isEmpty else {
            throw BadQuery(message: "Validation error: query parameter agent: required, the agent whose mailbox it is")
        }
        return agent
    }
}
