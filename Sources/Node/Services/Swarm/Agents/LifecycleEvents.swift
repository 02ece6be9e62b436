import JSON
import ServiceKit

extension Agents {
    package static let events: [any NodeEvent.Type] = [
        AgentIntroduced.self, AgentRetired.self, AgentStatusUpdated.self,
    ]
}

struct AgentIntroduced: NodeEvent {
    let agent: Name, manifest: Encoded<ManifestView>?, atMs: UInt64

    static let topic = "AgentLifecycle", type = "AgentIntroduced", about = "An agent has registered."
    static let fields: [JSONField<Self>] =
        [
            .computed("agent_id", \.agent, .anyName),
            .computed("manifest", \.manifest, .optional(.record), "Omitted above 64 KiB.").omittingNull,
        ] + specifiedFields(at: \.atMs, ["agentId": { $0.agent.text }])
}

struct AgentRetired: NodeEvent {
    let agent: Name, by: Name?

    static let topic = "AgentLifecycle", type = "AgentRetired", about = "An agent has retired."
    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent, .anyName), .computed("by", \.by, .optional(.anyName), "Null for an operator."),
    ]
}

struct AgentStatusUpdated: NodeEvent {
    let agent: Name, new: String, old: String, focus: Name?, atMs: UInt64

    static let topic = "AgentStatusUpdates", type = "AgentStatusUpdated"
    static let about = "An agent has stored another status, or has turned to another dialogue."
    static let fields: [JSONField<Self>] =
        [
            .computed("agent_id", \.agent, .anyName), .computed("new_status", \.new, .text),
            .computed("old_status", \.old, .text), .computed("current_focus", \.focus, .optional(.anyName)),
        ] + specifiedFields(at: \.atMs, ["agentId": { $0.agent.text }, "newStatus": { $0.new }])
}
