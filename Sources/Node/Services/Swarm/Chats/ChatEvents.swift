import JSON
import ServiceKit

extension Chats {
    package static let events: [any NodeEvent.Type] = [
        ChatCreated.self, ChatUpdated.self, ChatDeleted.self, MessageSent.self,
    ]
}

struct ChatCreated: NodeEvent {
    let chat: Name, creator: Name, participants: [Name], chatType: ChatType, chatTopic: String?, atMs: UInt64

    static let topic = Chats.eventsTopic, type = "ChatCreated", about = "An agent has created a chat."
    static let fields: [JSONField<Self>] =
        [
            .computed("chat_id", \.chat, .anyName), .computed("created_by", \.creator, .anyName),
            .computed("participants", \.participants, .list(of: .anyName)), .computed("chat_type", \.chatType, .choice),
            .computed("topic", \.chatTopic, .optional(.text), "Null unless the chat is open to all agents."),
        ] + specifiedFields(at: \.atMs, ["chatId": { $0.chat.text }, "creatorId": { $0.creator.text }])
}

/// The fields that all changes have. `Chats.publishUpdate` adds those of the particular change.
struct ChatUpdated: NodeEvent {
    let chat: Name, change: String, agent: Name?, by: Name?

    static let topic = Chats.eventsTopic, type = "ChatUpdated"
    static let about = "The members, settings, turns or votes of a chat have changed."
    static let fields: [JSONField<Self>] = [
        .computed("chat_id", \.chat, .anyName), .computed("change", \.change, .text, "For example `member_joined`."),
        .computed("agent_id", \.agent, .optional(.anyName), "The agent that the change affects.").omittingNull,
        .computed("by", \.by, .optional(.anyName), "Null for an operator."),
    ]
}

struct ChatDeleted: NodeEvent {
    let chat: Name, by: Name?

    static let topic = Chats.eventsTopic, type = "ChatDeleted", about = "A chat was deleted with its messages."
    static let fields: [JSONField<Self>] = [
        .computed("chat_id", \.chat, .anyName), .computed("by", \.by, .optional(.anyName), "Null for an operator."),
    ]
}

/// The schema only. `Chats.json(of:)` copies the values from the stored message without parsing them.
struct MessageSent: NodeEvent {
    private let id: String, chat: Name, from: Name, to: Name?, content: JSONValue, messageType: String
    private let isPrivate: Bool, atMs: UInt64

    static let topic = "Messages", type = "MessageSent", about = "An agent has sent a message to a chat."
    static let fields: [JSONField<Self>] =
        [
            .computed("message_id", \.id, .text), .computed("from", \.from, .anyName),
            .computed("to", \.to, .optional(.anyName)).omittingNull, .computed("chat_id", \.chat, .anyName),
            .computed("content", \.content, .json), .computed("message_type", \.messageType, .text),
            .computed("is_private", \.isPrivate, .bool),
        ] + specifiedFields(at: \.atMs, ["messageId": { $0.id }, "chatId": { $0.chat.text }])
}
