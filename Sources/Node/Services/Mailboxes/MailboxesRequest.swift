import Engine
import JSON
import Kit

/// What a client can ask about direct messages.
package enum MailboxesRequest: ServiceRequest {
    /// `POST /api/bus/messages`; the body is one direct message as JSON.
    case postMessage
    /// `POST /api/bus/mailbox/{agent}/take`: takes at most so many messages, of one type or of all; with a time, once there is one.
    case take(agent: String, type: String?, most: Int, waitMs: Int = 0)
    /// `DELETE /api/bus/mailbox/{agent}`.
    case closeMailbox(agent: String)
    /// `GET /api/bus/peek`: the messages that `take` would take. They stay where they are.
    case peek(agent: String, type: String?, most: Int)
    /// `GET /api/bus/count`.
    case count(agent: String, type: String?)
    /// `GET /api/bus/history`: by sender or receiver and by run, after an id, a stamp or a time.
    case history(agent: String?, run: String? = nil, since: String?, limit: Int)
    /// `GET /api/bus/conversation/{correlation_id}`.
    case conversation(String, limit: Int)
    /// `GET /api/bus/stats`.
    case stats

    package var needs: [Need] {
        switch self {
        case .postMessage, .conversation, .history(nil, _, _, _): []
        case .take(let agent, _, _, _), .closeMailbox(let agent), .peek(let agent, _, _), .count(let agent, _),
            .history(let agent?, _, _, _):
            [.act(as: agent)]
        case .stats: [.read(.cluster, "status")]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .postMessage: RequestTraits(.write, needsState: false)
        case .take, .closeMailbox: .write
        case .peek, .history, .conversation: .list
        case .count, .stats: .read
        }
    }
}
