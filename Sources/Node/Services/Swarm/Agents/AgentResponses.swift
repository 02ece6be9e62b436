import CRDT
import Engine
import JSON
import ServiceKit

/// The part of a manifest that is public.
struct Profile: JSONView {
    let agent: AgentView, status: AgentStatus, online: String, reputation: Int

    static let schemaName: String? = "Profile"
    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent.id, .anyName), .computed("status", \.status.text, .text),
        .computed(
            "online_status", \.online, .oneOf(["online", "offline"]), "Whether the agent is connected to any node."),
        .computed("available_resources", { $0.agent.names(.resource) }, .list(of: .anyName)),
        .computed("public_profile", { $0.agent[.profile] }, .members),
        .computed(
            "reputation", \.reputation, .integer, "The agent's score, which good results raise and failures lower."),
    ]

    init(_ agent: AgentView, _ tx: borrowing Transaction) {
        (self.agent, online, reputation) = (agent, agent.onlineStatus(tx), Int(Reputation(of: agent.id, tx).score))
        status = AgentStatus(of: agent, tx)
    }
}

struct ManifestView: JSONView {
    private let profile: Profile, rooms: [Name], focus: Name?
    private var agent: AgentView { profile.agent }
    private var taskDefaults: TaskDefaults? { agent.value(.taskDefaults).flatMap { TaskDefaults(manifestValue: $0) } }
    private var lastSeenMs: UInt64? {
        let (seenMs, heartbeatMs) = (agent.number(.lastSeen), agent.heartbeatMs)
        return seenMs.map { max($0, heartbeatMs ?? 0) } ?? heartbeatMs
    }

    static let schemaName: String? = "Manifest"
    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent.id, .anyName),
        .computed(
            "status", \.profile.status.text, .text, "`busy` in place of `active` or `idle` while it has claimed a task."
        ),
        .computed("agent_type", { $0.agent.text(.type) }, .optional(.text)),
        .computed("description", { $0.agent.text(.description) }, .optional(.text)),
        .computed("price", { $0.agent.number(.price) }, .optional(.count)),
        .computed("cluster_concurrency", { $0.agent.number(.clusterConcurrency) }, .optional(.count)).omittingNull,
        .computed("task_defaults", \.taskDefaults, .optional(.record)).omittingNull,
        .computed("current_activities", { $0.agent.names(.activity) }, .list(of: .anyName)),
        .computed("room_participation", \.rooms, .list(of: .anyName)),
        .computed("available_resources", { $0.agent.names(.resource) }, .list(of: .anyName)),
        .computed("capabilities", \.agent.capabilities, .record),
        .computed("public_profile", { $0.agent[.profile] }, .members),
        .computed("metadata", { $0.agent[.metadata] }, .members),
        .computed(
            "online_status", \.profile.online, .oneOf(["online", "offline"]),
            "Whether the agent is connected to any node."),
        .computed(
            "last_seen_at", \.lastSeenMs, .optional(.time),
            "The time of the agent's last heartbeat, or the end of its last session."),
        .claimedTasks(\.profile.status),
        .computed("current_focus", \.focus, .optional(.anyName), "The dialogue that the agent is working on."),
        .computed(
            "reputation", \.profile.reputation, .integer,
            "The agent's score, which good results raise and failures lower."),
        .computed("updated_at", \.agent.updatedMs, .time),
    ]

    /// `room_participation` lists both the agent's `chats` and the rooms stored in its document.
    init(_ agent: AgentView, chats: [Name], _ tx: borrowing Transaction) {
        (profile, focus) = (Profile(agent, tx), AttentionQueue.focus(of: agent.id, tx))
        var rooms = agent.names(.room)
        for chat in chats where tx.may(.read, .chat, chat) {
            let at = rooms.partitionPoint { $0 >= chat }
            if at == rooms.count || rooms[at] != chat { rooms.insert(chat, at: at) }
        }
        self.rooms = rooms
    }
}

/// An agent, as a manifest or in an adapter's shape, and its workload.
package struct Load<Agent: JSONView>: JSONView {
    let agent: Agent, waiting: Int

    package static var fields: [JSONField<Self>] {
        [
            .inline(computed: { $0.agent }), .computed("waiting_messages", { $0.waiting }, .count),
        ]
    }
}

extension JSONType<[AgentView.Member]> {
    /// An object whose stored values are copied without being parsed.
    package static let members: Self = JSONType<[(key: Name, value: Encoded<JSONValue>)]>.entries(of: .record)
        .converting(read: { $0.map { (name: $0, value: $1.bytes) } }, write: { $0.map { ($0, Encoded(bytes: $1)) } })
}
