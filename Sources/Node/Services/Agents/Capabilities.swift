import CRDT
import Engine
import JSON
import Kit

/// What agents can do, and which capabilities include others: whoever can do "translation" can do "translation.de", too, if somebody
/// has said so.
extension Agents {
    /// The most capabilities with relations, and the most that one includes.
    private static let maximumRelations = 10_000
    private static let maximumIncluded = 1_000
    private static let maximumNameBytes = 1_024
    /// The most agents that are shown with a capability, and the most capabilities in one answer.
    private static let maximumShown = 100
    private static let maximumListed = 1_000

    /// The ids of the agents that have all of some terms and a capability, or one that includes it, in order.
    func find(
        _ terms: [(AgentTerm, String?)], capability: String?, after: String?, atMost limit: Int,
        _ tx: borrowing Transaction, where isWanted: (UInt32) -> Bool = { _ in true }
    ) -> [String] {
        guard let capability else { return find(terms, after: after, atMost: limit, where: isWanted) }
        let names = tx.agents.capabilities(including: capability)
        let found = names.flatMap { find(terms + [(.skill, $0)], after: after, atMost: limit, where: isWanted) }
        tx.meter.charge(steps: 10 * names.count + 8 * found.count)
        guard names.count > 1 else { return found }
        let ordered = Set(found.map { Array($0.utf8) }).sorted { $0.lexicographicallyPrecedes($1) }
        return ordered.prefix(limit).map { String(decoding: $0, as: UTF8.self) }
    }

    mutating func listCapabilities(
        _ call: Call, after: String?, limit: Int, _ tx: inout Transaction
    ) throws(NodeError) {
        index.refresh(tx.documents)
        let related = tx.keys(of: .capability).map { String(decoding: $0, as: UTF8.self) }
        var included: [String: [String]] = [:]
        for name in related {
            try tx.meter.require(for: "listing the relations of all capabilities")
            for other in tx.agents.capabilities(directlyIncluding: name) { included[other, default: []].append(name) }
        }
        let names = Set(index.texts(of: .skill) + related + included.keys)
        // A capability that only hidden agents have is part of their manifests.
        let seesAll = tx.caller.grants?.allows(.read, .agent, all: .everything) ?? true
        let shared = Set(related + included.keys)
        var shown: [String] = []
        for name in names.filter({ name in after.map { $0 < name } ?? true }).sorted() {
            guard shown.count < min(limit, Self.maximumListed) else { break }
            if !seesAll, !shared.contains(name) {
                let agents = find([(.skill, name)], after: nil, atMost: Self.maximumShown)
                guard agents.contains(where: { tx.caller.may(.read, .agent, $0) }) else { continue }
            }
            shown.append(name)
        }
        reaction.reply(call.id, list: shown, within: tx.meter) { name, out in
            out += capability(name, included[name] ?? [], tx).encoded()
            return true
        }
    }

    private func capability(_ name: String, _ included: [String], _ tx: borrowing Transaction) -> JSONValue {
        let agents = find([], capability: name, after: nil, atMost: Self.maximumShown, tx).filter {
            tx.may(.read, .agent, $0)
        }
        // Some agent may have described it.
        var about: String?
        let slice = tx.meter.slice()
        for agent in agents where about == nil {
            let value = tx.documents.value(
                of: "\(SkillField.capability)\(name)", in: DocumentKind.agent.name(agent))
            guard let value, !tx.meter.isOver(slice) else { continue }
            about = tx.meter.parse(value.span.bytes)?["description"]?.string
        }
        return .object([
            ("name", .string(name)), ("description", .optional(about)), ("includes", .texts(included.sorted())),
            ("included_in", .texts(tx.agents.capabilities(directlyIncluding: name))), ("agents", .texts(agents)),
        ])
    }

    /// Says which capabilities one includes: these, and no others.
    mutating func relate(
        _ name: String, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        guard let names = try RequestBody(bytes).texts("includes", most: Self.maximumIncluded) else {
            throw .invalid(field: "includes", "required, the names of other capabilities")
        }
        guard name.utf8.count <= Self.maximumNameBytes else {
            throw .invalid(
                "a capability's name has at most \(Self.maximumNameBytes) bytes, and this one has \(name.utf8.count)")
        }
        let wanted = names.filter { !$0.isSame(as: name) }
        if wanted.contains(AgentDirectory.gatewaySkill) { try tx.agents.checkMayBeGateway() }
        let field = CapabilityField.within(name)
        let graph = tx.agents.capabilityGraph
        let before = Set(graph[name] ?? [])
        let others = graph.values.reduce(0) { $0 + $1.count } - before.count
        guard others + wanted.count <= Self.maximumRelations || wanted.count <= before.count else {
            throw NodeError(
                status: 507,
                message: "there are \(others) other relations between capabilities, and there may be "
                    + "\(Self.maximumRelations); remove some")
        }
        var stamp: HybridTimestamp?
        for other in before.subtracting(wanted).sorted() {
            stamp = try tx.put(DocumentKind.capability.name(other), [.unset(field: field)])
        }
        for other in wanted where !before.contains(other) {
            stamp = try tx.putOrCreate(
                DocumentKind.capability.name(other), [.set(field: field, value: AgentView.isMember)])
        }
        index.refresh(tx.documents)
        reaction.reply(call.id, Reply(status: 200, stamp: stamp), capability(name, wanted, tx))
    }
}
