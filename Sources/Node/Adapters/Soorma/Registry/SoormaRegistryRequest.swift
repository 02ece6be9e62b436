import Engine
import JSON
import Kit
import Soorma

/// What Soorma's SDKs can ask of the registry.
package enum SoormaRegistryRequest: ServiceRequest {
    /// `POST /v1/agents`; the body is `{agent}`.
    case registerAgent
    /// `GET /v1/agents` and `/v1/agents/discover`.
    case agents(id: String?, name: String?, consumedEvent: String?, producedEvent: String?, includeExpired: Bool)
    /// `PUT` or `POST /v1/agents/{id}/heartbeat`.
    case heartbeat(agent: String)
    /// `DELETE /v1/agents/{id}`.
    case removeAgent(String)
    /// `POST /v1/events`; the body is `{event}`.
    case registerEvent
    /// `GET /v1/events`.
    case events(name: String?, topic: String?)
    /// `POST /v1/schemas`; the body is `{schema}`.
    case registerSchema
    /// `GET /v1/schemas`.
    case schemas(owner: String?)
    /// `GET /v1/schemas/{name}` and `/v1/schemas/{name}/versions/{version}`; without a version the latest.
    case schema(name: String, version: String?)

    package var needs: [Need] {
        switch self {
        case .agents: [.read(.agent)]
        // The body names the agent, which is the caller's own.
        case .registerAgent: []
        case .heartbeat(let agent), .removeAgent(let agent): [.act(as: Tenancy.agent(of: agent))]
        case .events, .schemas, .schema: [.read(.cluster, "registry")]
        case .registerEvent, .registerSchema: [.write(.cluster, "registry")]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .registerAgent, .heartbeat, .removeAgent, .registerEvent, .registerSchema:
            RequestTraits(.write, isSoorma: true)
        case .agents, .events, .schemas: RequestTraits(.read, isList: true, isSoorma: true)
        case .schema: RequestTraits(.read, isSoorma: true)
        }
    }
}
