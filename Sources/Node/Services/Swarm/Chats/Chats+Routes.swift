import Engine
import JSON
import ServiceKit

struct ChatPath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.chat(\.id)]
}

extension JSONField {
    /// The path parameter `id` of the routes below `/api/chats`.
    static func chat(_ path: Path<Name>) -> Self {
        required("id", path, .anyName, "The chat's id.").alias("chat_id", "_id")
    }
}

extension Chats {
    private typealias Handler<Input, Output: JSONRepresentable> =
        @Sendable (inout Chats, Input, inout Transaction) throws -> Response<Output>

    private static let tag = Tag("Chats")
    private static let (reads, writes) = (Need.read(.chat, "{id}"), Need.write(.chat, "{id}"))
    private static let forbidden =
        "The agent is not a member, or its role does not allow this. The message names members that may do it."
    private static let unknown = "Unknown chat or agent."

    private static func served<Input: Sendable, Output>(_ handler: @escaping Handler<Input, Output>) -> Handler<
        Input, Output
    > {
        { chats, input, tx in try chats.serving(&tx) { try handler(&$0, input, &$1) } }
    }

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/chats", "List chats, the newest first",
            about: "All chats, or those of one agent. A calling agent sees its own chats and those that it may join.",
            tag: tag, needs: [.read(.chat)], statuses: [200: "The chats.", 404: unknown],
            handler: served { try $0.list($1, $2) }),
        Route(
            .post, "/api/chats", "Create a chat",
            about: "The creator becomes the owner. Two agents have at most one private chat: creating it again returns "
                + "the existing one, and adds an agent that has left again.",
            tag: tag, needs: [.write(.chat)],
            statuses: [
                201: "The new chat.", 200: "The chat already exists.", 403: "`created_by` is not the calling agent.",
                404: "Unknown agent.",
                409: "Another chat has this id, the creator's chat has been renamed, or an agent is in too many chats.",
                413: "Too many participants at once.", 507: "The limit of chats is reached.",
            ], audit: .exempt(.content), handler: served { try $0.create($1, &$2) }
        ).idempotent(.byID),
        Route(
            .get, "/api/chats/{id}", "Get a chat", about: "For its members, and for all agents if the chat is open.",
            tag: tag, needs: [reads], statuses: [200: "The chat.", 403: forbidden, 404: unknown],
            handler: served { try $0.show($1, $2) }),
        // Also needs read access, because the response contains the whole chat.
        Route(
            .patch, "/api/chats/{id}", "Change a chat's topic, and who may join",
            about: "A merge patch (RFC 7396), for the owner and admins.", tag: tag, needs: [writes, reads],
            statuses: [
                200: "The changed chat.", 403: forbidden, 404: unknown,
                409: "The body has members that differ from the current ones.",
            ], audit: .unlessOwn("chat.changed"),
            handler: served { try $0.patch($1, &$2) }
        ).with { $0.body?.isRequired = true },
        Route(
            .delete, "/api/chats/{id}", "Delete a chat and its messages", about: "For its owner.", tag: tag,
            needs: [writes], traits: .end, statuses: [403: forbidden, 404: unknown], audit: .unlessOwn("chat.deleted"),
            handler: served { try $0.delete($1, &$2) }),
        Route(
            .get, "/api/chats/{id}/members", "List a chat's members, and whether they are present",
            about: "Ordered by id. For its members, and for all agents if the chat is open.", tag: tag, needs: [reads],
            statuses: [200: "The members.", 403: forbidden, 404: unknown],
            handler: served { try $0.listMembers($1, $2) }),
        Route(
            .put, "/api/chats/{id}/members/{agent_id}", "Join, add an agent, or change a role",
            about:
                "To join, an agent gives its own id. To add another agent, it gives that agent's id. For an existing "
                + "member, the request sets the role.",
            tag: tag, needs: [writes],
            statuses: [
                201: "The new member.", 200: "The agent was already a member. The response has its current role.",
                403: forbidden,
                404: unknown, 409: "A limit is reached. The message names it.",
            ], audit: .unlessOwn("chat_member.set", with: ["role"]), handler: served { try $0.setMember($1, &$2) }),
        Route(
            .delete, "/api/chats/{id}/members/{agent_id}", "Leave, or remove a member",
            about:
                "Every member may leave. In a group chat, the owner and admins may remove all members but the owner.",
            tag: tag, needs: [writes], traits: .end, statuses: [403: forbidden, 404: unknown],
            audit: .unlessOwn("chat_member.removed"),
            handler: served { try $0.removeMember($1, &$2) }),
        Route(
            .post, "/api/chats/{id}/messages", "Send a message to a chat",
            about:
                "Repeating the request with the same `id` creates no duplicate, for at least ten minutes and as long "
                + "as the message is stored.", tag: tag,
            needs: [writes],
            statuses: [
                201: "The message as stored.", 200: "The message as first stored under this id.", 403: forbidden,
                404: unknown, 409: "The id already exists with different content, or another agent has the turn.",
            ], audit: .exempt(.content), rawBody: NewChatMessage.self
        ) { (chats, destination: MessageDestination, body, tx) in
            try chats.serving(&tx) { try $0.post(destination, body, &$1) }
        }
        .idempotent(.byID),
        Route(
            .get, "/api/chats/{id}/messages", "List a chat's messages, the oldest first",
            about: "The newest `limit` messages, or those before or after a message. They count as delivered to the "
                + "calling member. A request without an agent shows all but private messages.",
            tag: tag, needs: [reads], statuses: [200: "The messages.", 403: forbidden, 404: unknown],
            handler: served { try $0.listMessages($1, $2) }),
        Route(
            .get, "/api/chats/{id}/feed", "Catch up with a chat, or follow it",
            about: "The messages that earlier responses have not returned, the oldest first. They include older ones "
                + "that have arrived since, as after a partition, and count as delivered to the calling member. With "
                + "`wait_ms`, the response comes as soon as there is a message, or else after that time.",
            tag: Tag("Chats", label: "chat_feeds"), needs: [reads],
            statuses: [200: "The messages, and the next cursor.", 403: forbidden, 404: unknown],
            handler: served { try $0.feed($1, $2) }),
        Route(
            .post, "/api/chats/{id}/messages/{message_id}/read", "Mark messages as read, up to this one", tag: tag,
            needs: [reads],
            statuses: [200: "The number of messages that are still unread.", 403: forbidden, 404: unknown],
            audit: .exempt(.delivery),
            handler: served { try $0.markRead($1, &$2) }),
        Route(
            .get, "/api/agents/{agent_id}/unread", "Count an agent's unread messages",
            about:
                "Counts the messages from others that the agent may see, and that were sent after it joined the chat "
                + "and that it has not marked as read.",
            tag: tag, needs: [.act(as: "{agent_id}")],
            statuses: [200: "The total, and the count for each chat.", 403: forbidden, 404: unknown],
            handler: served { try $0.showUnread($1, $2) }),
    ]
}
