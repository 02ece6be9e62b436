import Engine
import JSON
import Kit

/// What a client can ask about agents: their manifests, and the registry's view of the same documents.
package enum AgentRequest: ServiceRequest {
    /// `GET /api/manifests`: in the order of ids, those behind `after`.
    case manifests(status: String?, resource: String?, capability: String?, after: String?, limit: Int)
    /// `PUT /api/manifests/{agent_id}`; the body is a manifest.
    case introduce(String)
    /// `GET /api/manifests/{agent_id}`.
    case manifest(String)
    /// `PATCH /api/manifests/{agent_id}`; the body is a merge patch (RFC 7396).
    case patch(String)
    /// `DELETE /api/manifests/{agent_id}` and `DELETE /api/registry/agents/{name}`.
    case retire(String)
    /// `GET /agents/{agent_id}`: the public profile, for people as a page.
    case profile(String, asPage: Bool)
    /// `POST /api/registry/agents`; the body is `{name, agent_type, capabilities, …}`.
    case register
    /// `GET /api/registry/agents`: in the order of names, those behind `after`.
    case registered(type: String?, status: String?, capability: String?, after: String?, limit: Int)
    /// `GET /api/capabilities`: in the order of their names, those behind `after`.
    case capabilities(after: String?, limit: Int)
    /// `PUT /api/capabilities/{name}`; the body is `{includes}`.
    case relate(String)
    /// `GET /api/registry/agents/{name}`.
    case registration(String)
    /// `GET /api/registry/least-busy`. Where several agents tie, `key` decides.
    case leastBusy(capability: String?, key: String?)
    /// `POST /api/registry/agents/{name}/heartbeat`.
    case heartbeat(String)
    /// `POST /api/registry/agents/{name}/status`; the body is `{status}`.
    case setStatus(String)

    package var needs: [Need] {
        switch self {
        case .manifests, .registered, .leastBusy, .capabilities: [.read(.agent)]
        case .relate: [.write(.cluster, "registry")]
        case .manifest(let agent), .profile(let agent, _), .registration(let agent): [.read(.agent, agent)]
        case .introduce(let agent), .patch(let agent), .retire(let agent), .heartbeat(let agent), .setStatus(let agent):
            [.act(as: agent)]
        // The body names the agent, which is the caller's own.
        case .register: []
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .manifests, .registered, .capabilities: .list
        case .manifest, .profile, .registration, .leastBusy: .read
        case .introduce, .patch, .retire, .register, .heartbeat, .setStatus, .relate: .write
        }
    }

    /// The agent that the request changes; nil for a read, and where the body names it.
    var changedAgent: String? {
        switch self {
        case .introduce(let agent), .patch(let agent), .retire(let agent), .heartbeat(let agent), .setStatus(let agent):
            agent
        case .manifests, .manifest, .profile, .register, .registered, .registration, .leastBusy, .capabilities,
            .relate:
            nil
        }
    }
}
