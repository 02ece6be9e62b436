import Engine
import JSON
import Kit

/// What a client can ask about chats and their messages.
package enum ChatRequest: ServiceRequest {
    /// `POST /api/chats`; the body is `{chat_type, created_by, participants, topic, …}`.
    case create
    /// `GET /api/chats`: those of an agent, or all; the newest first, before one of them.
    case chats(agent: String?, before: String?, limit: Int)
    /// `GET /api/chats/{id}`.
    case chat(String)
    /// `PATCH /api/chats/{id}`.
    case patch(String)
    /// `DELETE /api/chats/{id}`.
    case delete(String)
    /// `PUT /api/chats/{id}/members/{agent_id}`; the body may be `{role}`. Joins, brings in, or changes the role.
    case setMember(chat: String, agent: String)
    /// `DELETE /api/chats/{id}/members/{agent_id}`: leaves, or removes.
    case removeMember(chat: String, agent: String)
    /// `POST /api/chats/{id}/messages`; the body is one message.
    case post(chat: String)
    /// `GET /api/chats/{id}/messages`: after or before a message's id, a stamp or a time.
    case messages(chat: String, after: String?, before: String?, limit: Int)
    /// `POST /api/chats/{id}/messages/{message_id}/read`: all messages up to this one were read.
    case markRead(chat: String, message: String)
    /// `GET /api/agents/{agent_id}/unread`.
    case unread(agent: String)

    /// What an agent may do in a chat depends on its role there, too.
    package var needs: [Need] {
        switch self {
        case .create: [.write(.chat)]
        case .chats: [.read(.chat)]
        case .chat(let chat), .messages(let chat, _, _, _), .markRead(let chat, _): [.read(.chat, chat)]
        // The response shows the whole chat.
        case .patch(let chat): [.write(.chat, chat), .read(.chat, chat)]
        case .delete(let chat), .setMember(let chat, _), .removeMember(let chat, _), .post(let chat):
            [.write(.chat, chat)]
        case .unread(let agent): [.act(as: agent)]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .chats, .messages: .list
        case .chat, .unread: .read
        case .create, .patch, .setMember, .post, .markRead: .write
        case .delete, .removeMember: .end
        }
    }
}
