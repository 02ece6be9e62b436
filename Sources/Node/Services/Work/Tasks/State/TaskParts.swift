import Engine
import JSON

/// Everything that an agent receives to do a task.
struct TaskInput: Equatable, JSONRecord {
    var value: JSONValue?
    var parts: [TaskPart] = []
    var conversation: Name?
    var metadata: JSONValue?
    /// The span of a step.
    var trace: TraceContext?

    static let fields: [JSONField<Self>] = [
        .field("input", \.value, .optional(.json), "The input for the agent; `description` by default.").omittingNull,
        .field("parts", \.parts, TaskPart.list, "Text, data and files for the agent.").omitting(json: "[]"),
        .ifSet("conversation_id", \.conversation, .name, "Groups the tasks of one conversation."),
        .ifSet("metadata", \.metadata, .object, "The client's own fields, which the agent receives."),
    ]

    init() {}
}

/// Everything that an agent returns.
struct TaskOutput: Equatable, Sendable {
    var value = JSONValue.null
    var parts: [TaskPart] = []
    var metadata: JSONValue?
}
