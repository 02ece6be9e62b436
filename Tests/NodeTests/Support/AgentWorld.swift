import CRDT
@testable import Agents
@testable import Engine
@testable import Events
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

extension NodeWorld {
    /// Writes an active agent's manifest directly, and replicates it.
    mutating func registerAgent(_ agent: String, at i: Int, with capabilities: [String] = []) {
        let fields = capabilities.map {
            DocumentMap.Change.set(field: "capability/\($0)", value: Array("true".utf8))
        }
        let status = DocumentMap.Change.set(field: "status", value: Array("\"active\"".utf8))
        put(DocumentKind.agent.name(Name(agent)), [.create, status] + fields, at: i)
        deliver()
    }

    /// Removes an agent's manifest directly, and replicates the removal.
    mutating func removeAgent(_ agent: String, at i: Int) {
        put(DocumentKind.agent.name(Name(agent)), [.remove], at: i)
        feed(.tick, [], to: i)
        deliver()
    }

    /// The ids of the agents that a search finds.
    mutating func findAgents(
        _ i: Int, status: String? = nil, resource: String? = nil, capability: String? = nil, after: String? = nil,
        limit: Int = 100
    ) -> [String] {
        let query: Request.Query = [
            "status": status, "resource": resource, "capability": capability, "limit": limit,
            "cursor": after.map { Page<Name>.cursor(at: Name($0)) },
        ]
        return send(i, .get("/api/agents", query: query)).list.compactMap { $0["agent_id"] as? String }
    }

    /// The `data` of the events on a topic, oldest first, each with the event's `type` and `timestamp`.
    mutating func announced(_ i: Int, _ topic: String) -> [[String: Any]] {
        send(i, .get("/api/events/topic/\(topic)?limit=1000")).list.reversed().compactMap { event in
            (event["data"] as? [String: Any])?.merging(event.filter { ["type", "timestamp"].contains($0.key) }) { $1 }
        }
    }

    mutating func pass(milliseconds: UInt64) { now = now.advanced(milliseconds: milliseconds) }
}
