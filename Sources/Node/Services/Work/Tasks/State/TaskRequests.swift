import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

struct TaskTarget: JSONRecord {
    var task: Name = ""

    static let fields: [JSONField<Self>] = [.required("id", \.task, .anyName, "The task's id.")]
}

/// The fields that all actions on a task have.
struct TaskAction: JSONRecord {
    private var target = TaskTarget()
    var agent: Name?

    var task: Name { target.task }

    static let fields: [JSONField<Self>] = [
        .inline(\.target),
        .field("agent_id", \.agent, .optional(.name), "The agent that acts; the caller by default."),
    ]

    /// Nil if neither the body nor the caller names an agent.
    func sender(_ tx: borrowing Transaction) throws(NodeError) -> Name? {
        try tx.caller.agent(or: agent, "agent_id")
    }
}

struct TaskFilter: JSONRecord {
    var status: TaskState.Status?, skill: Name?, agent: Name?, assignee: Name?, conversation: Name?

    static let fields: [JSONField<Self>] = [
        .field("status", \.status, .optional(.choice), "Only tasks with this status."),
        .field("skill", \.skill, .optional(.anyName), "Only tasks that require this skill."),
        .field("agent_id", \.agent, .optional(.anyName), "Only tasks whose current or last worker is this agent."),
        .field(
            "for", \.assignee, .optional(.anyName),
            "Only tasks that are reserved for this agent, or whose current or last worker it is."),
        .field("conversation_id", \.conversation, .optional(.anyName), "Only tasks of this conversation."),
    ]

    func matches(_ entry: TaskSummary) -> Bool {
        if let status, status != entry.status { return false }
        if let skill, !entry.skills.contains(skill) { return false }
        if let agent, agent != entry.agent { return false }
        if let conversation, conversation != entry.conversation { return false }
        return assignee.map { $0 == entry.agent || entry.reservedFor.contains($0) } ?? true
    }
}

struct TaskQuery: JSONRecord {
    var filter = TaskFilter(), concurrencyKey: Name?, page = Page<HybridTimestamp>()

    static let fields: [JSONField<Self>] = [
        .inline(\.filter),
        .ifSet("concurrency_key", \.concurrencyKey, .anyName, "Only tasks that hold this key or wait for it."),
        .inline(\.page),
    ]
}
