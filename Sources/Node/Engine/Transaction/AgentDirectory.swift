import CRDT
import Gossip
import JSON

/// A service's view of the cluster's agents and their skills. The `Agents` service writes their documents.
package struct AgentDirectory: ~Copyable, EngineView {
    let scope: Transaction.Scope

    /// Whether an agent has registered, through any protocol, and has not retired.
    package func exists(_ id: Name) -> Bool { engine.kernel.exists(.agent, id) }

    /// See `SkillField.gateway`.
    package static let gatewaySkill = SkillField.gateway

    /// Whether an agent has the gateway capability itself. A resource of that name, or a capability that includes it,
    /// does not count, because any agent may write those.
    package func isGateway(_ agent: Name) -> Bool {
        engine.kernel.value(of: DocumentMap.gatewayField, in: .agent, agent) != nil
    }

    /// The registered gateways, sorted. The first call reads all agents.
    var gateways: [Name] {
        let found = engine.kernel.skills.gateways ?? Set(engine.kernel.keys(of: .agent).filter { isGateway($0) })
        engine.kernel.skills.gateways = found
        return found.sorted()
    }

    /// Refuses a caller who may not act as a gateway.
    package func checkMayBeGateway() throws(NodeError) {
        do throws(NodeError) {
            try engine.kernel.check(.write, .cluster, "gateway")
        } catch {
            throw NodeError(
                error.code, "an agent with the capability \(Self.gatewaySkill) is a model gateway: \(error.message)")
        }
    }

    package func hasSkill(_ skill: Name, _ agent: Name) -> Bool { engine.kernel.hasSkill(skill, agent) }

    /// The skills for which `hasSkill` may be true.
    package func skills(of agent: Name) -> Set<Name> {
        engine.kernel.includedSkills(of: agent).union(engine.kernel.ownSkills(of: agent))
    }

    package var capabilityGraph: [Name: [Name]] { engine.kernel.capabilityGraph }

    /// The credits that an agent charges for a task, from `price` in its manifest; 0 by default.
    package func price(of agent: Name) -> Double {
        let stored = engine.kernel.value(of: "price", in: .agent, agent)
        return stored.flatMap { try? JSONValue($0) }?.double ?? 0
    }

    /// The most tasks that an agent may hold in the whole cluster, from its manifest; nil for no limit.
    package func clusterConcurrency(of agent: Name) -> Int? {
        let stored = engine.kernel.value(of: "cluster_concurrency", in: .agent, agent)
        return stored.flatMap { try? JSONValue($0) }?.wholeNumber
    }

    /// From an agent's manifest.
    package func taskDefaults(of agent: Name) -> TaskDefaults {
        let stored = engine.kernel.value(of: "task_defaults", in: .agent, agent)
        return stored.flatMap { TaskDefaults(manifestValue: $0) } ?? TaskDefaults()
    }

    package func capabilities(directlyIncluding name: Name) -> [Name] {
        engine.kernel.capabilities(directlyIncluding: name)
    }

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

extension AgentDirectory {
    package var heartbeats: Heartbeats { _read { yield engine.heartbeats } }

    /// Records a heartbeat here and at the peers, without a write.
    package func noteHeartbeat(of agent: Name) { engine.heartbeats.add(agent, nowMs: engine.kernel.nowMs(reaction)) }
}
