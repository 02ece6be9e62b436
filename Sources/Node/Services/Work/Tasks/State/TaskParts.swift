import Engine
import JSON

/// Everything that an agent receives to do a task.
package struct TaskInput: Equatable, JSONRecord {
    package var value: JSONValue?
    package var parts: [TaskPart] = []
    package var conversation: Name?
    package var metadata: JSONValue?
    /// The span of a step.
    package var trace: TraceContext?

    package static let fields: [JSONField<Self>] = [
        .field("input", \.value, .optional(.json), "The input for the agent; `description` by default.").omittingNull,
        .field("parts", \.parts, TaskPart.list, "Text, data and files for the agent.").omitting(json: "[]"),
        .ifSet("conversation_id", \.conversation, .name, "Groups the tasks of one conversation."),
        .ifSet("metadata", \.metadata, .object, "The client's own fields, which the agent receives."),
    ]

    package init() {}
}

/// Everything that an agent returns.
package struct TaskOutput: Equatable, Sendable {
    package var value = JSONValue.null
    package var parts: [TaskPart] = []
    package var metadata: JSONValue?
}
