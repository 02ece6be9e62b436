import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// A step or a posted task, as its agent receives it.
struct Assignment: JSONView {
    let state: TaskState, claim: TaskClaim
    let input: TaskInput
    /// For a gateway: the agent whose work it does.
    let prompt: (agent: Name, settings: Prompt)?
    let concurrencyKey: Name?, confirmsStop: Bool, stopAfterMs: UInt64?

    static let schemaName: String? = "Work"
    static let fields: [JSONField<Self>] = [
        .computed("id", \.state.id, .anyName), .incarnation { $0.state.incarnation },
        .computed("execution_id", \.state.shownExecution, .optional(.anyName)).omittingNull,
        .computed("workflow", \.state.shownWorkflow, .optional(.anyName)).omittingNull,
        .computed("step", \.state.shownStep, .optional(.text)).omittingNull,
        .computed("description", \.state.terms.description, .text),
        .computed("created_by", \.state.terms.createdBy, .anyName),
        .computed(
            "capability", \.state.terms.skills.first, .optional(.anyName),
            "The capability for which the agent was chosen."),
        .computed("attempt", \.claim.attempt, .count), .computed("token", \.claim.token, .record),
        .computed("input", { $0.input.value ?? .string($0.state.terms.description) }, .json),
        .computed("parts", \.input.parts, TaskPart.list).omitting(json: "[]"),
        .computed("conversation_id", \.input.conversation, .optional(.anyName)).omittingNull,
        .computed("concurrency_key", \.concurrencyKey, .optional(.anyName), "The key under which the task runs.")
            .omittingNull,
        .computed(
            "confirms_stop", { $0.confirmsStop ? true : nil }, .optional(.bool),
            "After `cancel`, send heartbeats until the work has stopped, and then `fail`. Other tasks wait for that."
        ).omittingNull,
        .computed("strict", \.state.terms.strict, .bool, "Upload the blobs of this task at the level `majority`.")
            .omitting(json: "false"),
        .computed("metadata", \.input.metadata, .optional(.object)).omittingNull,
        .computed(
            "traceparent", { $0.input.trace ?? $0.state.record.trace }, .optional(.record),
            "The parent for the agent's spans."
        ).omittingNull,
        .computed(
            "journal", \.state.record.line.head, .optional(.record), "The head of its journal, unless that is empty."
        ).omittingNull,
        .computed(
            "losses", \.claim.losses, .count, "How many of its workers have disappeared since it last made progress."
        ).omitting(json: "0"),
        .computed("checkpoint", \.state.record.checkpoint, .json, "The checkpoint of an earlier attempt."),
        .computed(
            "deadline_at", { $0.state.timeoutMs(of: $0.claim) ?? $0.claim.lease.untilMs }, .time,
            "The timeout of the attempt; without one, the end of its lease."),
        .computed("lease_expires_at", \.claim.lease.untilMs, .time, "Each heartbeat extends this time."),
        .stopAfterMs { $0.stopAfterMs },
        .computed("cancellation", \.state.cancellation, .optional(.record), "Set if the task only has to clean up.")
            .omittingNull,
        .computed(
            "agent_id", { $0.prompt?.agent }, .optional(.anyName),
            "For a gateway: the prompt agent that the task is for."
        )
        .omittingNull,
        .computed(
            "prompt", { $0.prompt?.settings }, .optional(.record), "For a gateway: that agent's model and prompt."
        ).omittingNull,
    ]
}
