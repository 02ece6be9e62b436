import CRDT
import JSON

extension DocumentKind {
    /// An agent, by agent id: its manifest, its registration, and what other protocols know of it.
    package static let agent = DocumentKind(rawValue: "agent")
    /// A capability that others include, by name: the field `within/<other>` for each of those.
    package static let capability = DocumentKind(rawValue: "capability")
}

/// The fields of a capability's document.
package enum CapabilityField {
    fileprivate static let prefix = "within/"
    package static func within(_ other: String) -> String { prefix + other }
}

/// What the names of the fields begin with that hold an agent's skills.
package enum SkillField {
    package static let capability: StaticString = "capability/"
    package static let resource: StaticString = "resource/"
}

/// Caches the capability graph and its closure for agents, until their documents change. It is a class so that code
/// which only borrows the engine can fill it.
final class SkillCache: @unchecked Sendable {
    static let maximumAgents = 1_024

    fileprivate var graph: [String: [String]]?
    fileprivate var byAgent: [String: Set<String>] = [:]

    func follow(_ change: Change) {
        switch change {
        case .document(.capability, _), .everything: (graph, byAgent) = (nil, [:])
        case .document(.agent, let key): if !byAgent.isEmpty { byAgent[String(decoding: key, as: UTF8.self)] = nil }
        case .document, .event: break
        }
    }
}

extension Engine {
    /// Whether an agent was introduced, through whichever protocol, and has not retired.
    package func isAgent(_ id: String) -> Bool { documents.exists(DocumentKind.agent.name(id)) }

    /// The capability that announces a model gateway. Nodes send a gateway other agents' prompts and private memory, so
    /// announcing it and taking work under that agent's name both need `write cluster gateway`.
    package static let gatewaySkill = "llm"

    /// Whether an agent has announced itself as a gateway. Resources and including capabilities do not count, because
    /// any agent may write them.
    package func isGateway(_ agent: String) -> Bool {
        documents.value(of: "\(SkillField.capability)\(Self.gatewaySkill)", in: DocumentKind.agent.name(agent)) != nil
    }

    /// Refuses a caller who may not act as a gateway.
    package func checkMayBeGateway() throws(NodeError) {
        do throws(NodeError) {
            try check(.write, .cluster, "gateway")
        } catch {
            throw NodeError(
                status: error.status,
                message: "an agent with the capability \(Self.gatewaySkill) is a model gateway: \(error.message)")
        }
    }

    /// Whether an agent has a skill, or one that includes it, as a capability or as a resource.
    package func hasSkill(_ skill: String, _ agent: String) -> Bool {
        guard skill != Self.gatewaySkill else { return isGateway(agent) }
        let name = DocumentKind.agent.name(agent)
        meter.charge(steps: 8)
        let fields = [SkillField.capability, SkillField.resource]
        if fields.contains(where: { documents.value(of: "\($0)\(skill)", in: name) != nil }) { return true }
        return documents.exists(DocumentKind.capability.name(skill)) && includedSkills(of: agent).contains(skill)
    }

    /// The capabilities that an agent's own skills include, also through others.
    private func includedSkills(of agent: String) -> Set<String> {
        if let known = skills.byAgent[agent] { return known }
        let graph = capabilityGraph
        var open: [String] = []
        for prefix in ["\(SkillField.capability)", "\(SkillField.resource)"] {
            let fields = documents.fields(of: DocumentKind.agent.name(agent), prefix: prefix)
            open += fields.map { $0.name.dropping(bytes: prefix.utf8.count) }
        }
        var found: Set<String> = []
        while let skill = open.popLast() {
            let included = graph[skill] ?? []
            meter.charge(steps: 4 + included.count)
            open += included.filter { found.insert($0).inserted }
        }
        if skills.byAgent.count >= SkillCache.maximumAgents { skills.byAgent = [:] }
        skills.byAgent[agent] = found
        return found
    }

    /// For each capability, those that it includes directly.
    package var capabilityGraph: [String: [String]] {
        if let known = skills.graph { return known }
        var graph: [String: [String]] = [:]
        for key in keys(of: .capability) {
            let name = String(decoding: key, as: UTF8.self)
            for other in capabilities(directlyIncluding: name) { graph[other, default: []].append(name) }
        }
        skills.graph = graph
        return graph
    }

    /// For how many credits an agent does a task, as its manifest says in `price`; 0 if it does not say.
    package func price(of agent: String) -> Double {
        documents.value(of: "extra/price", in: DocumentKind.agent.name(agent)).flatMap { try? JSONValue($0) }?.double
            ?? 0
    }

    /// The capabilities of which it was said that they include this one.
    package func capabilities(directlyIncluding name: String) -> [String] {
        let fields = documents.fields(of: DocumentKind.capability.name(name), prefix: CapabilityField.prefix)
        meter.charge(steps: 4 * fields.count)
        return fields.map { $0.name.dropping(bytes: CapabilityField.prefix.utf8.count) }
    }

    /// A capability, and all that include it, also through others.
    package func capabilities(including name: String) -> [String] {
        var (found, seen, at) = ([name], Set([name]), 0)
        while at < found.count, found.count < Self.maximumIncluding {
            for other in capabilities(directlyIncluding: found[at])
            where found.count <= Self.maximumIncluding && seen.insert(other).inserted {
                found.append(other)
            }
            at += 1
        }
        return found
    }

    private static let maximumIncluding = 100

    /// Refuses agents that were never introduced.
    package func checkAgent(_ id: String) throws(NodeError) { guard isAgent(id) else { throw .unknownAgent(id) } }
}

extension NodeError {
    /// An agent was never introduced, or this node has not read of it.
    package static func unknownAgent(_ id: String) -> NodeError {
        .notFound(
            "unknown agent \(id.shown): introduce it with PUT /api/manifests/{agent_id}; if that was done at another node, "
                + "send that answer's Hypha-Clock along")
    }
}
