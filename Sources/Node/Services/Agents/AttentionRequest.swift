import Engine
import JSON
import Kit

/// What a client can ask about what an agent attends to.
package enum AttentionRequest: ServiceRequest {
    /// `GET /api/agents/{agent_id}/attention`.
    case queue(agent: String)
    /// `PUT /api/agents/{agent_id}/attention/{dialogue_id}`; the body is `{importance, deadline, relation, state}`.
    case set(agent: String, dialogue: String)
    /// `DELETE /api/agents/{agent_id}/attention/{dialogue_id}`.
    case drop(agent: String, dialogue: String)
    /// `POST /api/agents/{agent_id}/attention/next`; the body may hold the `state` of the dialogue that the agent
    /// leaves.
    case next(agent: String)

    package var needs: [Need] { [.act(as: agent)] }

    package var traits: RequestTraits {
        switch self {
        case .queue: .read
        case .set, .drop, .next: .write
        }
    }

    /// Whose attention it is about.
    var agent: String {
        switch self {
        case .queue(let agent), .set(let agent, _), .drop(let agent, _), .next(let agent): agent
        }
    }
}
