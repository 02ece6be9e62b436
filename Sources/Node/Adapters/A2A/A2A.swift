import JSON
import Kit

/// The Agent2Agent protocol (docs/guides/a2a.md): each agent of the cluster has a card and an endpoint of its own, and the cluster has
/// one that gives work to whoever can do it. A message becomes a task, which its agent does at whatever node it is connected to.
///
/// One endpoint speaks both generations, 1.x and 0.3, as their methods have different names.
package struct A2A: Service {
    package init() {}

    static let headers: [StaticString] = ["a2a-version", "idempotency-key"]
    private static let name = "a2a"

    /// Answers `POST /a2a/{agent_id}`, or `POST /a2a` for the cluster.
    static func begin(_ call: AdapterCall, to agent: String?) -> Exchange {
        let request: RemoteCall
        do throws(RemoteCall.Fault) { request = try RemoteCall(call.body) } catch {
            return Exchange(nil, .end(RemoteCall.refusal(error)))
        }
        guard request.id != nil else { return Exchange(nil, .end(nil, status: 202)) }
        if let version = call.headers["a2a-version"], !version.isEmpty,
            !["1.", "0.3"].contains(where: version.hasPrefix)
        {
            let message = "A2A-Version \(version.prefix(16)): 1.0 and 0.3 are spoken here"
            return Exchange(nil, .end(RemoteCall.error(request.id, -32_009, message)))
        }
        let known = Client(request: request, target: agent, atMs: call.atMs, key: call.headers["idempotency-key"])
        return call.begin(as: call.agent ?? name, refuse: { known.refuse(-32_603, $0) }) { agent in
            var client = known
            client.agent = agent
            return client.answer()
        }
    }

    // MARK: - Cards

    /// Answers `GET /a2a` with the cards of all agents.
    static func cards(_ call: AdapterCall) -> ExchangeStep {
        .ask(.get("/api/agents?limit=1000")) { answer in
            guard answer.isGood else { return .end(answer.body, status: answer.status) }
            let agents = answer.body.elements ?? []
            return clusterCard(call) { .end(["agents": .array([$0] + agents.map { card($0, call) })]) }
        }
    }

    /// Answers `GET …/.well-known/agent-card.json`, of an agent or of the cluster.
    static func card(of agent: String?, _ call: AdapterCall) -> ExchangeStep {
        guard let agent else { return clusterCard(call) { .end($0) } }
        return .ask(.get("/api/agents/\(agent)")) { answer in
            answer.isGood ? .end(card(answer.body, call)) : .end(answer.body, status: answer.status)
        }
    }

    /// The cluster has the skills of all its agents.
    private static func clusterCard(_ call: AdapterCall, then: @escaping @Sendable (JSONValue) -> ExchangeStep)
        -> ExchangeStep
    {
        .ask(.get("/api/capabilities?limit=1000")) { answer in
            let skills = (answer.body.elements ?? []).filter { $0["agents"]?.elements?.isEmpty == false }
            let about =
                "A cluster of agents: a message goes to whoever can do it. Name the skill in `metadata.skill` if it needs one."
            return then(card("hypha", about, skills, "\(call.base)/a2a", call))
        }
    }

    private static func card(_ agent: JSONValue, _ call: AdapterCall) -> JSONValue {
        let name = agent["agent_id"]?.plain ?? ""
        let about = agent["description"]?.string ?? agent["metadata"]?["description"]?.string ?? "The agent \(name)"
        let url = "\(call.base)/a2a/\(name.percentEncoded)"
        return card(name, about, agent["capabilities"]?.elements ?? [], url, call)
    }

    /// A card that clients of both generations can read.
    private static func card(
        _ name: String, _ about: String, _ skills: [JSONValue], _ url: String, _ call: AdapterCall
    ) -> JSONValue {
        var seen: Set<String> = []
        let shown = skills.compactMap { skill -> JSONValue? in
            let id = skill.skillName
            guard seen.insert(id).inserted else { return nil }
            let about = skill["description"]?.string ?? id
            return ["id": .string(id), "name": .string(id), "description": .string(about), "tags": [.string(id)]]
        }
        let binding: JSONValue = ["url": .string(url), "protocolBinding": "JSONRPC", "protocolVersion": "1.0"]
        let scheme: JSONValue = ["type": "http", "scheme": "bearer", "httpAuthSecurityScheme": ["scheme": "bearer"]]
        let types: JSONValue = ["text/plain", "application/json"]
        return .members([
            "name": .string(name), "description": .string(about), "version": .string(call.version),
            "supportedInterfaces": [binding], "url": .string(url), "preferredTransport": "JSONRPC",
            "protocolVersion": "0.3.0", "capabilities": ["streaming": .bool(true), "pushNotifications": .bool(false)],
            "defaultInputModes": types, "defaultOutputModes": types, "skills": .array(shown),
            "securitySchemes": call.base.hasPrefix("https:") ? ["bearer": scheme] : nil,
        ])
    }
}
