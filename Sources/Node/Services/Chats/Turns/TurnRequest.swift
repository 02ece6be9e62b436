import Engine
import JSON
import Kit

/// What a client can ask about who may speak in a chat.
package enum TurnRequest: ServiceRequest {
    /// `GET /api/chats/{id}/speaker`.
    case speaker(chat: String)
    /// `PATCH /api/chats/{id}/speaker`: how turns are taken there.
    case setRules(chat: String)
    /// `POST /api/chats/{id}/speaker/request`; the body is `{agent_id, priority}`.
    case ask(chat: String)
    /// `POST /api/chats/{id}/speaker/grant`; the body may be `{agent_id}`, else the next agent in the queue gets the
    /// turn.
    case grant(chat: String)
    /// `POST /api/chats/{id}/speaker/release`; the body is `{agent_id, token}`.
    case release(chat: String)
    /// `POST /api/chats/{id}/speaker/revoke`.
    case revoke(chat: String)

    package var needs: [Need] {
        switch self {
        case .speaker(let chat): [.read(.chat, chat)]
        case .setRules(let chat), .ask(let chat), .grant(let chat), .release(let chat), .revoke(let chat):
            [.write(.chat, chat)]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .speaker: .read
        case .setRules, .ask, .grant: .write
        case .release, .revoke: .end
        }
    }
}
