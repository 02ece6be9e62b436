import Kit

extension Chats {
    private static let tag = Tag(name: "Chats", label: "chats")

    private static let id = Operation.Parameter.path("id", .wanted, "The chat's id.")
    private static let agentID = Operation.Parameter.path("agent_id", .name, "The agent's id.")
    private static let forbidden = Operation.Answer.refusal(
        403, "Not a member, or the role has no right to this; it says who has.")
    private static let unknown = Operation.Answer.refusal(404, "Unknown chat or agent.")
    private static let limit = Operation.Parameter.limit(default: Paging.defaultLimit)
    private static let joining = Schema.text(choices: ["open", "invite"])
    private static let newProcessor = Schema.Property.orNull(
        "processor",
        .object(
            [
                .required("topic", .name), .orNull("timeout_ms", .integer(10...60_000)),
                .orNull("otherwise", .text(choices: ["store", "refuse"])),
            ], isOpen: false),
        "Whoever answers events on this topic may change messages before they are stored.")

    package static let routes: [Endpoint<ChatRequest>] = [
        // MARK: Chats
        Endpoint(
            method: .get, path: "/api/chats", tag: tag, summary: "Chats, the newest first",
            about:
                "All chats, or those of one agent. An agent that asks sees its own chats and those that it may join.",
            parameters: [
                .query(
                    "agent", .name, "Only chats of this agent. Without `Hypha-Agent` it is also the agent that asks."),
                .query("before", .text(), "Only chats that were created before this one."), limit,
            ],
            answers: [.ok("The chats.", .array(.named("Chat"))), unknown],
            make: { _, query, _ in
                let page = try query.page()
                return .chats(agent: try query.agent(), before: page.before, limit: page.limit)
            }),
        Endpoint(
            method: .post, path: "/api/chats", tag: tag, summary: "Create a chat",
            about:
                "The agent that creates it is its owner. Two agents have one private chat: created again, it is the "
                + "one that exists, and an agent that had left it is back.",
            body: Operation.Content(
                schema: .object(
                    [
                        .required("chat_type", .text(choices: ["private", "group"])),
                        .orNull("created_by", .name, "The agent that creates it; by default the one that asks."),
                        .orNull("participants", .array(.name, length: 0...1_000)), .orNull("topic", .name),
                        .orNull("join", joining, "Who may join; `open` by default for groups."), newProcessor,
                        .orNull(
                            "access_rights", .map(.named("ChatRole")),
                            "Roles of participants; the creator is the owner."),
                        .orNull("id", .name, "Its id; one is made by default, and always for private chats."),
                    ], isOpen: false)),
            answers: [
                .created("The new chat.", .named("Chat")), .ok("It exists already.", .named("Chat")),
                .refusal(403, "`created_by` is not the agent that asks."), .refusal(404, "Unknown agent."),
                .refusal(409, "Another chat has this id, or an agent is in too many chats."),
                .refusal(413, "Too many participants at once."), .refusal(507, "There are too many chats."),
            ], make: { _, _, _ in .create }),
        Endpoint(
            method: .get, path: "/api/chats/{id}", tag: tag, summary: "One chat",
            about: "For its members, and for all if anybody may join it.", parameters: [id],
            answers: [.ok("The chat.", .named("Chat")), forbidden, unknown],
            make: { path, _, _ in .chat(path["id"] ?? "") }),
        Endpoint(
            method: .patch, path: "/api/chats/{id}", tag: tag, summary: "Change a chat's topic, and who may join",
            about: "A merge patch (RFC 7396). The owner and admins may.", parameters: [id],
            body: Operation.Content(
                schema: .object([.orNull("topic", .name), .orNull("join", joining), newProcessor], isOpen: false)),
            answers: [.ok("The chat as it is now.", .named("Chat")), forbidden, unknown],
            make: { path, _, _ in .patch(path["id"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/chats/{id}", tag: tag, summary: "Delete a chat and its messages",
            about: "Its owner may.", parameters: [id], answers: [.noContent("It is gone."), forbidden, unknown],
            make: { path, _, _ in .delete(path["id"] ?? "") }),

        // MARK: Members
        Endpoint(
            method: .put, path: "/api/chats/{id}/members/{agent_id}", tag: tag,
            summary: "Join, bring in an agent, or change a role",
            about:
                "An agent joins with its own id, and brings in another with that one's. For a member it sets the role.",
            parameters: [id, agentID],
            body: Operation.Content(
                schema: .object([.orNull("role", .named("ChatRole"))], isOpen: false), isRequired: false),
            answers: [
                .created("It is a member now.", .named("ChatMember")),
                .ok("It was a member already; this is its role now.", .named("ChatMember")), forbidden, unknown,
                .refusal(409, "A limit is reached: it says which one and what to do."),
            ],
            make: { path, _, _ in .setMember(chat: path["id"] ?? "", agent: path["agent_id"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/chats/{id}/members/{agent_id}", tag: tag, summary: "Leave, or remove a member",
            about:
                "Every member may leave. The owner and admins may remove others, but not the owner, and nobody from "
                + "a private chat.",
            parameters: [id, agentID], answers: [.noContent("It is no member any more."), forbidden, unknown],
            make: { path, _, _ in .removeMember(chat: path["id"] ?? "", agent: path["agent_id"] ?? "") }),

        // MARK: Messages
        Endpoint(
            method: .post, path: "/api/chats/{id}/messages", tag: tag, summary: "Send a message to a chat",
            about: "The same id again is the same message, for at least ten minutes and while it is stored.",
            parameters: [id],
            body: Operation.Content(
                schema: .object([
                    .maybe("id", .uuid), .orNull("from", .name, "The sender; by default the agent that asks."),
                    .orNull("to", .name, "The member to whom it is addressed."),
                    .orNull("message_type", .name, "`text` by default."), .required("content", .any),
                    .orNull("is_private", .boolean(), "Only `from` and `to` see it."),
                    .orNull("token", .integer(0...(1 << 53 - 1)), "The token of the sender's turn."),
                    .maybe("langchain_context", .any),
                ])),
            answers: [
                .created("The message as stored.", .named("ChatMessage")),
                .ok("As first stored under this id.", .named("ChatMessage")), forbidden, unknown,
                .refusal(409, "Another content under a known id, or somebody else has the turn."),
            ], make: { path, _, _ in .post(chat: path["id"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/chats/{id}/messages", tag: tag, summary: "A chat's messages, the oldest first",
            about:
                "The newest `limit` messages, those before, or those after a message. A member that gets messages "
                + "here counts as having received them. A request without an agent shows all but private messages.",
            parameters: [
                id, .query("after", .text(), "The first ones after this message's id, stamp or time."),
                .query("before", .text(), "Only messages before this message's id, stamp or time."), limit,
            ],
            answers: [.ok("The messages.", .array(.named("ChatMessage"))), forbidden, unknown],
            make: { path, query, _ in
                let page = try query.page()
                return .messages(
                    chat: path["id"] ?? "", after: query["after"], before: page.before, limit: page.limit)
            }),
        Endpoint(
            method: .post, path: "/api/chats/{id}/messages/{message_id}/read", tag: tag,
            summary: "Mark messages as read, up to this one",
            parameters: [id, .path("message_id", .uuid, "The message's id.")],
            body: Operation.Content(
                schema: .object(
                    [
                        .orNull("agent_id", .name, "The member that has read; by default the agent that asks.")
                    ], isOpen: false),
                isRequired: false),
            answers: [
                .ok(
                    "How many messages are unread now.",
                    .object([
                        .required("chat_id", .text()), .required("agent_id", .text()), .required("unread", .count),
                    ])),
                forbidden, unknown,
            ],
            make: { path, _, _ in .markRead(chat: path["id"] ?? "", message: path["message_id"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/agents/{agent_id}/unread", tag: tag,
            summary: "How many messages an agent has not read",
            about:
                "Messages from others that it may see, sent since it joined the chat and after the last one that it "
                + "has marked as read.", parameters: [agentID],
            answers: [
                .ok(
                    "In all its chats, and in each.",
                    .object([
                        .required("agent_id", .text()), .required("unread", .count),
                        .required(
                            "chats", .array(.object([.required("chat_id", .text()), .required("unread", .count)]))),
                    ])), forbidden, unknown,
            ], make: { path, _, _ in .unread(agent: path["agent_id"] ?? "") }),
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(name: "ChatRole", schema: .text(choices: ["owner", "admin", "member", "guest"])),
        NamedSchema(
            name: "Chat",
            schema: .object([
                .required("id", .text()), .required("chat_type", .text(choices: ["private", "group"])),
                .required("created_by", .text()), .required("participants", .array(.text())),
                .required("access_rights", .map(.named("ChatRole"))), .required("topic", .optional(.text())),
                .required("join", joining), .required("created_at", .time), .required("last_activity", .time),
                .maybe("processor", .object([.required("topic", .text())])),
                .maybe(
                    "acting_admin",
                    .text(
                        about: "The longest-standing member, which counts as an admin while there is no owner or admin."
                    )),
            ])),
        NamedSchema(
            name: "ChatMember",
            schema: .object([
                .required("chat_id", .text()), .required("agent_id", .text()), .required("role", .named("ChatRole")),
                .required("by", .optional(.text(about: "The agent that brought it in."))), .required("since", .time),
            ])),
        NamedSchema(
            name: "ChatMessage",
            schema: .object([
                .required("id", .uuid), .required("chat_id", .text()), .required("from", .text()),
                .maybe("to", .text()), .required("message_type", .text()), .required("content", .any),
                .required("is_private", .boolean()), .maybe("langchain_context", .any), .required("timestamp", .time),
                .required("origin", .text()), .required("replica", .text()), .required("seq", .integer(1...Int.max)),
                .required("stamp", .text()), .required("status", .text(choices: ["sent", "delivered", "read"])),
                .maybe(
                    "after_removal",
                    .boolean(about: "Its sender was no member when it was sent. Only admins see it.")),
            ])),
    ]
}
