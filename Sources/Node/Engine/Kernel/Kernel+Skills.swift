import CRDT
import Gossip
import JSON

extension Kernel {
    /// Whether an agent has a skill, or one that includes it, as a capability or as a resource.
    func hasSkill(_ skill: Name, _ agent: Name) -> Bool {
        guard skill != SkillField.gateway else { return documents.isGateway(agent) }
        let name = DocumentKind.agent.name(agent)
        meter.charge(steps: 8)
        let fields = [SkillField.capability, SkillField.resource]
        if fields.contains(where: { documents.value(of: "\($0)\(skill)", in: name) != nil }) { return true }
        return documents.exists(DocumentKind.capability.name(skill)) && includedSkills(of: agent).contains(skill)
    }

    func ownSkills(of agent: Name) -> [Name] {
        var found: [Name] = []
        for prefix in ["\(SkillField.capability)", "\(SkillField.resource)"] {
            let fields = documents.fields(of: DocumentKind.agent.name(agent), prefix: prefix)
            found += fields.map { Name($0.name.dropping(bytes: prefix.utf8.count)) }
        }
        return found
    }

    /// The capabilities that an agent's own skills include, directly or transitively.
    func includedSkills(of agent: Name) -> Set<Name> {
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

/// The fields of a capability's document.
package enum CapabilityField {
    fileprivate static let prefix = "within/"
    package static func within(_ other: Name) -> String { prefix + other.text }
}

/// The name prefixes of the fields that hold an agent's skills.
package enum SkillField {
    package static let capability: StaticString = "capability/"
    package static let resource: StaticString = "resource/"

    /// The capability that marks an agent as a model gateway. A gateway receives other agents' prompts and private
    /// memory, so both announcing it and taking work under that agent's name need `write cluster gateway`.
    static let gateway: Name = "llm"
}

/// Caches the capability graph, its closure for agents, and the gateways, until their documents change. It is a class so
/// that code which only borrows the engine can fill it.
final class SkillCache: @unchecked Sendable {
    fileprivate var graph: [Name: [Name]]?
    fileprivate var byAgent = Cache<Name, Set<Name>>(maximumCount: 1_024)
    var gateways: Set<Name>?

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
    static let gatewayField = "\(SkillField.capability)\(SkillField.gateway)"

    fileprivate func isGateway(_ agent: Name) -> Bool {
        value(of: Self.gatewayField, in: DocumentKind.agent.name(agent)) != nil
    }
}

extension DocumentKind {
    /// An agent, by agent id: its manifest, and its data for other protocols.
    package static let agent = DocumentKind(rawValue: "agent")
    /// An agent that consists of a model and a prompt, by its name. A gateway does its work.
    package static let prompt = DocumentKind(rawValue: "prompt")
    /// One document per capability that other capabilities include. It has a field `within/<other>` for each of them.
    package static let capability = DocumentKind(rawValue: "capability")
}
