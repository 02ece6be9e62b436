import Engine
import JSON
import Kit

/// What a client can ask about tasks, and about how well agents did them.
package enum TaskRequest: ServiceRequest {
    /// `POST /api/tasks`; the body is one task.
    case post
    /// `GET /api/tasks`: the newest first.
    case tasks(status: String?, skill: String?, agent: String?, for: String? = nil, before: String?, limit: Int)
    /// `GET /api/tasks/{id}`; with a time, once it is over or its agent asks something.
    case task(String, waitMs: Int = 0)
    /// `GET /api/tasks/{id}/events`: what has happened to it since a cursor; with a time, once there is something.
    case events(of: String, after: String? = nil, waitMs: Int = 0)
    /// `POST /api/tasks/{id}/input`; the body is `{text}` or `{data}`, for the agent that does it.
    case tell(String)
    /// `DELETE /api/tasks/{id}`: nobody needs it any more.
    case cancel(String)
    /// `POST /api/tasks/{id}/claim`; the body is `{agent_id, lease_ms}`. Again by the same agent, it renews the lease.
    case claim(String)
    /// `POST /api/tasks/{id}/complete`; the body is `{agent_id, token, result}`.
    case complete(String)
    /// `POST /api/tasks/{id}/fail`; the body is `{agent_id, token, reason}`.
    case fail(String)
    /// `POST /api/tasks/{id}/rate`; the body is `{rating, note}`, by the agent that posted the task or the one that did it.
    case rate(String)
    /// `POST /api/tasks/{id}/bids`; the body is `{agent_id, price, note}`.
    case bid(String)
    /// `GET /api/agents/{agent_id}/reputation`.
    case reputation(agent: String)

    package var needs: [Need] {
        switch self {
        case .post: [.write(.task)]
        case .tasks: [.read(.task)]
        case .task(let task, _), .events(let task, _, _): [.read(.task, task)]
        case .tell(let task), .cancel(let task), .claim(let task), .complete(let task), .fail(let task),
            .rate(let task), .bid(let task):
            // The response shows the task.
            [.write(.task, task), .read(.task, task)]
        case .reputation(let agent): [.read(.agent, agent)]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .tasks: .list
        case .task, .events, .reputation: .read
        case .post, .claim, .rate, .tell, .bid: .write
        case .cancel, .complete, .fail: .end
        }
    }
}
