import CRDT
import JSON
import ServiceKit

/// Builds agent cards (A2A 1.0, section 8).
///
/// Clients of both versions fetch a card without saying which they speak, so it has the fields of both by default. A
/// validator that allows only those of 1.0 can send `A2A-Version`, or use the URL below `/a2a/1.0`.
struct AgentCard: Sendable {
    let call: AdapterCall
    let hasLegacyFields: Bool

    init(_ call: AdapterCall, isStrict: Bool = false) {
        (self.call, hasLegacyFields) = (call, !isStrict && call.headers["a2a-version"]?.hasPrefix("1") != true)
    }

    /// Responds with the cards of the cluster and of its agents.
    func list() -> ExchangeStep {
        .ask(.get("/api/agents?limit=1000")) { response in
            guard response.isGood else { return .end(response.body, status: response.status) }
            return ofCluster { .end(["agents": .array([$0] + (response.body.elements ?? []).map(card))]) }
        }
    }

    /// Responds with the card of an agent, or of the cluster.
    func respond(for agent: String?) -> ExchangeStep {
        guard let agent else { return ofCluster { cacheable($0, modifiedAt: nil) } }
        return .ask(.get("/api/agents/\(agent)")) { response in
            guard response.isGood else { return .end(response.body, status: response.status) }
            return cacheable(card(response.body), modifiedAt: response.body["updated_at"]?.string)
        }
    }

    /// Adds the headers of A2A 1.0, section 8.6.
    private func cacheable(_ card: JSONValue, modifiedAt: String?) -> ExchangeStep {
        let tag = "\"\(String(XXH64.hash(card.encoded().span.bytes), radix: 16))\""
        var headers = [(name: "Cache-Control", value: "private, max-age=10"), ("ETag", tag), ("Vary", "A2A-Version")]
        if let ms = modifiedAt.flatMap(ISOTime.milliseconds) { headers.append(("Last-Modified", Self.httpDate(ms))) }
        let isKnown = call.headers["if-none-match"]?.contains(tag) == true
        return .end(ExchangeStep.Ending(status: isKnown ? 304 : 200, body: isKnown ? nil : card, headers: headers))
    }

    /// The IMF-fixdate of RFC 9110, section 5.6.7.
    private static func httpDate(_ milliseconds: UInt64) -> String {
        let (days, iso) = (milliseconds / 86_400_000, Array(ISOTime.text(milliseconds: milliseconds)))
        let weekday = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"][Int(days % 7)]
        let months = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"]
        let month = months[Int(ISOTime.civil(days: days).month) - 1]
        return "\(weekday), \(String(iso[8..<10])) \(month) \(String(iso[0..<4])) \(String(iso[11..<19])) GMT"
    }

    /// The cluster has the skills of all its agents.
    private func ofCluster(then: @escaping @Sendable (JSONValue) -> ExchangeStep) -> ExchangeStep {
        .ask(.get("/api/capabilities?limit=1000")) { response in
            let skills = (response.body.elements ?? []).filter { $0["agents"]?.elements?.isEmpty == false }
            let about =
                "A cluster of agents. A message goes to any agent, or to one with the skill in `metadata.skill`."
            return then(card("hypha", about, skills, "\(call.base)/a2a"))
        }
    }

    private func card(_ agent: JSONValue) -> JSONValue {
        let name = agent["agent_id"]?.plain ?? ""
        let about = agent["description"]?.string ?? agent["metadata"]?["description"]?.string ?? "The agent \(name)"
        return card(name, about, agent["capabilities"]?.elements ?? [], "\(call.base)/a2a/\(name.percentEncoded)")
    }

    private func card(_ name: String, _ about: String, _ skills: [JSONValue], _ url: String) -> JSONValue {
        var seen: Set<String> = []
        let shown = skills.compactMap { skill -> JSONValue? in
            let id = skill.skillName
            guard seen.insert(id).inserted else { return nil }
            // A skill has no field for a schema, and strict clients refuse unknown fields.
            var about = skill["description"]?.string ?? id
            if let schema = skill["input_schema"] { about += "\n\nInput (JSON Schema): \(schema.plain)" }
            if let schema = skill["output_schema"] { about += "\n\nResult (JSON Schema): \(schema.plain)" }
            return ["id": .string(id), "name": .string(id), "description": .string(about), "tags": [.string(id)]]
        }
        let types: JSONValue = ["text/plain", "application/json", "*/*"]
        let needsToken = call.isAuthenticated || call.base.hasPrefix("https:")
        var scheme: JSONValue = ["httpAuthSecurityScheme": ["scheme": "bearer"]]
        if hasLegacyFields { scheme = scheme.merging(["type": "http", "scheme": "bearer"]) }
        let card = JSONValue.members([
            "name": .string(name), "description": .string(about), "version": .string(call.version),
            "supportedInterfaces": [["url": .string(url), "protocolBinding": "JSONRPC", "protocolVersion": "1.0"]],
            "capabilities": ["streaming": .bool(true), "pushNotifications": .bool(false)],
            "defaultInputModes": types, "defaultOutputModes": types, "skills": .array(shown),
            "securitySchemes": needsToken ? ["bearer": scheme] : nil,
            "securityRequirements": needsToken ? [["schemes": ["bearer": ["list": []]]]] : nil,
        ])
        let legacy = JSONValue.members([
            "url": .string(url), "preferredTransport": "JSONRPC", "protocolVersion": "0.3.0",
            "security": needsToken ? [["bearer": []]] : nil,
        ])
        return card.overwritten(by: hasLegacyFields ? legacy : nil)
    }
}
