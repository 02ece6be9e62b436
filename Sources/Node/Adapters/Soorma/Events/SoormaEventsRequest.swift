import Engine
import JSON
import Kit
import Soorma

/// What Soorma's event service is asked. Its events are bus events on a closed set of topics.
package enum SoormaEventsRequest: ServiceRequest {
    /// `POST /v1/events/publish`; the body is `{event}`.
    case publish
    /// `GET /v1/events/stream`: patterns of topics, and the agent whose queue groups share the events.
    case stream(topics: [String], agentID: String, agentName: String?)

    package var needs: [Need] {
        switch self {
        case .publish: []
        case .stream(_, let agent, let name): [.act(as: Tenancy.agent(of: agent))] + (name.map { [.act(as: $0)] } ?? [])
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .publish: RequestTraits(.write, needsState: false, isSoorma: true)
        case .stream: RequestTraits(.stream, isSoorma: true)
        }
    }
}
