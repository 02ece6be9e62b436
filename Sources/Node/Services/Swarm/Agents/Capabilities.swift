import CRDT
import Engine
import JSON
import ServiceKit

/// A capability in a manifest: a name, or a record that describes it.
package typealias AgentCapability = Either<Name, DescribedCapability>

package struct DescribedCapability: JSONRecord {
    package var name: Name = "", description: String?, metadata: JSONValue?
    var inputSchema: JSONValue?, outputSchema: JSONValue?

    package static let schemaName: String? = "DescribedCapability"
    package static let fields: [JSONField<Self>] = [
        .required("name", \.name, .name), .field("description", \.description, .optional(.text)).omittingNull,
        .ifSet("input_schema", \.inputSchema, .object, "A JSON Schema that describes a task's input to clients."),
        .ifSet("output_schema", \.outputSchema, .object, "A JSON Schema that describes a task's result to clients."),
        .field("metadata", \.metadata, .optional(.object), "Free-form data.").omittingNull,
    ]

    package init() {}
}

extension AgentCapability {
    package static let list = JSONType<[Self]>.list(of: .record, count: 0...AgentChanges.maximumSetMembers)

    package var name: Name {
        switch self {
        case .first(let name): name
        case .second(let described): described.name
        }
    }

    /// The value that is stored for this capability in the agent's document.
    package var stored: [UInt8] { if case .second = self { encoded() } else { AgentView.isMember } }
}

struct Capability: JSONView {
    let name: Name, description: String?, includes: [Name], includedIn: [Name], agents: [Name]

    static let schemaName: String? = "Capability"
    static let fields: [JSONField<Self>] = [
        .computed("name", \.name, .anyName), .computed("description", \.description, .optional(.text)),
        .computed("includes", \.includes, .list(of: .anyName)),
        .computed("included_in", \.includedIn, .list(of: .anyName)),
        .computed("agents", \.agents, .list(of: .anyName), "The first 100 agents that have it."),
    ]
}

struct CapabilityRelations: JSONRecord {
    var name: Name = "", includes: [Name] = []

    static let fields: [JSONField<Self>] = [
        .required("name", \.name, .name, "The capability."),
        .required("includes", \.includes, .distinct(.name, count: 0...1_000), "The names of other capabilities."),
        .readOnly(Capability.fieldNames),
    ]
}

/// Capabilities and their inclusion relations. If "translation" is declared to include "translation.de", every agent
/// with the first capability also has the second.
extension Agents {
    private static let maximumRelations = 10_000
    /// The maximum number of agents listed with a capability.
    private static let maximumShown = 100

    /// The sorted ids of the readable agents that have all the given terms, and either the capability or one that
    /// includes it. The index must be up to date.
    func find(
        _ terms: [(AgentTerm, Name?)], capability: Name? = nil, after: Name? = nil, atMost limit: Int,
        _ tx: borrowing Transaction, where isWanted: (UInt32) -> Bool = { _ in true }
    ) -> [Name] {
        let caller = tx.caller
        let names: [Name?] = capability.map { tx.agents.capabilities(including: $0) } ?? [nil]
        var found: [Name] = []
        for name in names {
            let end = found.count + limit
            index.find(terms + [(.skill, name)], after: after) { number in
                if isWanted(number), caller.may(.read, .agent, index.id(number)) { found.append(index.id(number)) }
                return found.count < end
            }
        }
        if capability != nil { tx.meter.charge(steps: 10 * names.count + 8 * found.count) }
        return names.count > 1 ? Array(Set(found).sorted().prefix(limit)) : found
    }

    mutating func listCapabilities(
        _ page: Page<Name>, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Capability]> {
        index.refresh(tx.documents)
        let related = tx.keys(of: .capability)
        var included: [Name: [Name]] = [:]
        for name in related {
            try tx.meter.require(for: "listing the relations of all capabilities")
            for other in tx.agents.capabilities(directlyIncluding: name) { included[other, default: []].append(name) }
        }
        let names = Set(index.texts(of: .skill) + related + included.keys)
        // Listing a capability that only hidden agents have would reveal part of their manifests.
        let seesAll = tx.caller.grants?.allows(.read, .agent, all: .everything) ?? true
        let shared = Set(related + included.keys)
        return try page.response(sorting: names, tx.meter) { name in
            guard seesAll || shared.contains(name) || !find([(.skill, name)], atMost: 1, tx).isEmpty else { return nil }
            return capability(name, included[name] ?? [], tx)
        }
    }

    private func capability(_ name: Name, _ included: [Name], _ tx: borrowing Transaction) -> Capability {
        let agents = find([], capability: name, atMost: Self.maximumShown, tx)
        // The description comes from the first agent that provides one.
        var about: String?
        let slice = tx.meter.slice()
        for agent in agents where about == nil {
            let value = tx.documents.value(of: AgentField.capability.name(name), in: DocumentKind.agent.name(agent))
            guard let value, !tx.meter.isOver(slice) else { continue }
            about = tx.meter.parse(value.span.bytes)?["description"]?.string
        }
        return Capability(
            name: name, description: about, includes: included.sorted(),
            includedIn: tx.agents.capabilities(directlyIncluding: name), agents: agents)
    }

    /// Refuses a change of an operator's list, or one that would move the work of a capability that is not the caller's.
    private static func checkMayRelate(
        _ name: Name, from before: [Name], to wanted: [Name], _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard !before.contains(where: { tx.agents.isOperators(relationOf: name, to: $0) }) else {
            throw .forbidden(
                "an operator has set the capabilities that \(name.shown) includes; ask an operator to change them, or "
                    + "choose another name")
        }
        if ([name] + wanted).contains(AgentDirectory.gatewaySkill) { try tx.agents.checkMayBeGateway() }
        try tx.agents.checkMayWork(for: [name] + before + wanted)
    }

    /// Replaces the set of capabilities that a capability includes.
    mutating func relate(_ relations: CapabilityRelations, _ tx: inout Transaction) throws(NodeError) -> Response<
        Capability
    > {
        let name = relations.name
        let wanted = relations.includes.filter { $0 != name }
        let field = CapabilityField.within(name)
        let graph = tx.agents.capabilityGraph
        let before = Set(graph[name] ?? [])
        let isOperator = tx.caller.isOperator
        if !isOperator, before != Set(wanted) { try Self.checkMayRelate(name, from: before.sorted(), to: wanted, tx) }
        if wanted.count > before.count {
            func held() -> Int {
                graph.reduce(0) { sum, entry in
                    let field = CapabilityField.within(entry.key)
                    return sum + entry.value.count { tx.owns(field, in: DocumentKind.capability.name($0)) }
                }
            }
            // The check is for the last of the new relations.
            let earlier = wanted.count - before.count - 1
            try Quota(Self.maximumRelations).check(
                tx.caller.owner, held: held() + earlier, total: graph.values.reduce(earlier) { $0 + $1.count },
                unit: "relations between capabilities", remedy: "remove some with PUT /api/capabilities/{name}")
        }
        var stamp: HybridTimestamp?
        for other in before.subtracting(wanted).sorted() {
            stamp = try tx.put(DocumentKind.capability.name(other), [.unset(field: field)])
        }
        // An operator also takes over the relations that an agent has declared.
        for other in wanted
        where !before.contains(other) || isOperator && !tx.agents.isOperators(relationOf: name, to: other) {
            stamp = try tx.putOrCreate(
                DocumentKind.capability.name(other), [.set(field: field, value: AgentView.isMember)])
        }
        index.refresh(tx.documents)
        return .ok(capability(name, wanted, tx), stamp: stamp)
    }
}
