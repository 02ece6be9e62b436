import CRDT
import Gossip
import JSON

extension DocumentKind {
    /// An agent, by agent id: its manifest, and its data for other protocols.
    package static let agent = DocumentKind(rawValue: "agent")
    /// An agent that consists of a model and a prompt, by its name. A gateway does its work.
    package static let prompt = DocumentKind(rawValue: "prompt")
    /// One document per capability that other capabilities include. It has a field `within/<other>` for each of them.
    package static let capability = DocumentKind(rawValue: "capability")
}

/// The fields of a capability's document.
package enum CapabilityField {
    fileprivate static let prefix = "within/"
    package static func within(_ other: Name) -> String { prefix + other.text }
}

/// The name prefixes of the fields that hold an agent's skills.
package enum SkillField {
    package static let capability: StaticString = "capability/"
    package static let resource: StaticString = "resource/"
}

/// Caches the capability graph, its closure for agents, and the gateways, until their documents change. It is a class so
/// that code which only borrows the engine can fill it.
final class SkillCache: @unchecked Sendable {

    fileprivate var graph: [Name: [Name]]?
    fileprivate var byAgent = Cache<Name, Set<Name>>(maximumCount: 1_024)
    fileprivate var gateways: Set<Name>?

    func follow(_ change: Change, _ documents: borrowing DocumentMap) {
        if case .everything = change { gateways = nil }
        switch change {
        case .document(.capability, _), .everything:
            graph = nil
            byAgent.removeAll()
        case .document(.agent, let key):
            if !byAgent.isEmpty { byAgent[key] = nil }
            guard gateways != nil else { return }
            if documents.isGateway(key) { gateways?.insert(key) } else { gateways?.remove(key) }
        case .document, .event: break
        }
    }
}

extension DocumentMap {
    fileprivate static let gatewayField = "\(SkillField.capability)\(AgentDirectory.gatewaySkill)"

    fileprivate func isGateway(_ agent: Name) -> Bool {
        value(of: Self.gatewayField, in: DocumentKind.agent.name(agent)) != nil
    }
}

/// A service's view of the cluster's agents and their skills. The `Agents` service writes their documents.
package struct AgentDirectory: ~Copyable, EngineView {
    let scope: Transaction.Scope

    /// Whether an agent has registered, through any protocol, and has not retired.
    package func exists(_ id: Name) -> Bool { engine.exists(.agent, id) }

    /// The capability that marks an agent as a model gateway. A gateway receives other agents' prompts and private
    /// memory, so both announcing it and taking work under that agent's name need `write cluster gateway`.
    package static let gatewaySkill: Name = "llm"

    /// Whether an agent has the gateway capability itself. A resource of that name, or a capability that includes it,
    /// does not count, because any agent may write those.
    package func isGateway(_ agent: Name) -> Bool {
        engine.value(of: DocumentMap.gatewayField, in: .agent, agent) != nil
    }

    /// The registered gateways, sorted. The first call reads all agents.
    var gateways: [Name] {
        let found = engine.skills.gateways ?? Set(engine.keys(of: .agent).filter { isGateway($0) })
        engine.skills.gateways = found
        return found.sorted()
    }

    /// Refuses a caller who may not act as a gateway.
    package func checkMayBeGateway() throws(NodeError) {
        do throws(NodeError) {
            try engine.check(.write, .cluster, "gateway")
        } catch {
            throw NodeError(
                error.code, "an agent with the capability \(Self.gatewaySkill) is a model gateway: \(error.message)")
        }
    }

    package func hasSkill(_ skill: Name, _ agent: Name) -> Bool { engine.hasSkill(skill, agent) }

    /// The skills for which `hasSkill` may be true.
    package func skills(of agent: Name) -> Set<Name> {
        engine.includedSkills(of: agent).union(engine.ownSkills(of: agent))
    }

    package var capabilityGraph: [Name: [Name]] { engine.capabilityGraph }

    /// The credits that an agent charges for a task, from `price` in its manifest; 0 by default.
    package func price(of agent: Name) -> Double {
        let stored = engine.value(of: "price", in: .agent, agent)
        return stored.flatMap { try? JSONValue($0) }?.double ?? 0
    }

    /// The most tasks that an agent may hold in the whole cluster, from its manifest; nil for no limit.
    package func clusterConcurrency(of agent: Name) -> Int? {
        let stored = engine.value(of: "cluster_concurrency", in: .agent, agent)
        return stored.flatMap { try? JSONValue($0) }?.wholeNumber
    }

    /// From an agent's manifest.
    package func taskDefaults(of agent: Name) -> TaskDefaults {
        let stored = engine.value(of: "task_defaults", in: .agent, agent)
        return stored.flatMap { TaskDefaults(manifestValue: $0) } ?? TaskDefaults()
    }

    package func capabilities(directlyIncluding name: Name) -> [Name] { engine.capabilities(directlyIncluding: name) }

    /// A capability, and those that include it directly or transitively. With `byOperators`, only the relations that
    /// operators have declared count.
    package func capabilities(including name: Name, byOperators: Bool = false) -> [Name] {
        var (found, seen, at) = ([name], Set([name]), 0)
        while at < found.count, found.count < Self.maximumIncluding {
            let included = found[at]
            for other in capabilities(directlyIncluding: included)
            where !byOperators || isOperators(relationOf: other, to: included) {
                if found.count <= Self.maximumIncluding, seen.insert(other).inserted { found.append(other) }
            }
            at += 1
        }
        return found
    }

    private static let maximumIncluding = 100

    /// Throws 404 unless the agent is registered.
    package func check(_ id: Name) throws(NodeError) { guard exists(id) else { throw .unknownAgent(id) } }
}

extension NodeError {
    /// The agent is not registered, or its registration has not reached this node yet.
    package static func unknownAgent(_ id: Name) -> NodeError {
        .notFound("unknown agent \(id.shown)").because(
            .agentNotRegistered,
            advice: "register it with PUT /api/agents/{agent_id}; if it was registered at another node, send the "
                + "Hypha-Clock of that response")
    }
}

extension Engine {
    /// Whether an agent has a skill, or one that includes it, as a capability or as a resource.
    func hasSkill(_ skill: Name, _ agent: Name) -> Bool {
        guard skill != AgentDirectory.gatewaySkill else { return documents.isGateway(agent) }
        let name = DocumentKind.agent.name(agent)
        meter.charge(steps: 8)
        let fields = [SkillField.capability, SkillField.resource]
        if fields.contains(where: { documents.value(of: "\($0)\(skill)", in: name) != nil }) { return true }
        return documents.exists(DocumentKind.capability.name(skill)) && includedSkills(of: agent).contains(skill)
    }

    fileprivate func ownSkills(of agent: Name) -> [Name] {
        var found: [Name] = []
        for prefix in ["\(SkillField.capability)", "\(SkillField.resource)"] {
            let fields = documents.fields(of: DocumentKind.agent.name(agent), prefix: prefix)
            found += fields.map { Name($0.name.dropping(bytes: prefix.utf8.count)) }
        }
        return found
    }

    /// The capabilities that an agent's own skills include, directly or transitively.
    fileprivate func includedSkills(of agent: Name) -> Set<Name> {
        if let known = skills.byAgent[agent] { return known }
        let graph = capabilityGraph
        var open = ownSkills(of: agent)
        var found: Set<Name> = []
        while let skill = open.popLast() {
            let included = graph[skill] ?? []
            meter.charge(steps: 4 + included.count)
            open += included.filter { found.insert($0).inserted }
        }
        skills.byAgent[agent] = found
        return found
    }

    /// For each capability, those that it includes directly.
    var capabilityGraph: [Name: [Name]] {
        if let known = skills.graph { return known }
        var graph: [Name: [Name]] = [:]
        for name in keys(of: .capability) {
            for other in capabilities(directlyIncluding: name) { graph[other, default: []].append(name) }
        }
        skills.graph = graph
        return graph
    }

    /// The capabilities that are declared to include this one.
    func capabilities(directlyIncluding name: Name) -> [Name] {
        let fields = documents.fields(of: DocumentKind.capability.name(name), prefix: CapabilityField.prefix)
        meter.charge(steps: 4 * fields.count)
        return fields.map { Name($0.name.dropping(bytes: CapabilityField.prefix.utf8.count)) }
    }
}
