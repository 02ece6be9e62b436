import JSON
import ServiceKit

/// A tool for models. The record of its arguments yields both its input schema and the checks of a call.
///
/// Some clients show their model only the text of a result, and others only its structured content. Each must therefore be
/// complete, and the description must name the next step.
struct Tool: Sendable {
    let name: String
    /// Its entry in `tools/list`.
    let json: JSONValue
    let call: @Sendable (MCP.Client, _ arguments: JSONValue) throws -> ExchangeStep

    init<Arguments: ToolArguments, Output: ToolOutput>(
        _ name: String, _ about: String, returning: Output.Type, isReadOnly: Bool = false,
        run: @escaping @Sendable (MCP.Client, Arguments) throws -> ExchangeStep
    ) {
        let hints: JSONValue = [
            "readOnlyHint": .bool(isReadOnly), "destructiveHint": .bool(false), "openWorldHint": .bool(false),
        ]
        self.name = name
        json = [
            "name": .string(name), "description": .string(about), "inputSchema": Arguments.inputSchema,
            "outputSchema": Output.outputSchema, "annotations": hints,
        ]
        call = { try run($0, Arguments(json: $1)) }
    }
}

extension JSONField {
    static func text(_ name: String, _ path: Path<String?>, _ about: String) -> Self {
        field(name, path, .optional(.text), about)
    }

    static func texts(_ name: String, _ path: Path<[String]?>, _ about: String) -> Self {
        field(name, path, .optional(.list(of: .text)), about)
    }

    static func cursor(_ path: Path<String?>) -> Self { text("cursor", path, "Continues the previous result.") }

    /// A wait in milliseconds, given in seconds. Defaults stay below 30 seconds, after which many clients give up.
    static func wait(_ path: Path<Int>, for subject: String) -> Self {
        let type = JSONType<Double>.number(0...600).converting(read: { Int($0 * 1_000) }, write: { Double($0) / 1_000 })
        return field("wait_s", path, type, "How long to wait for \(subject), in seconds.")
    }
}

struct Overview: ToolArguments {
    var word: String?
    static let fields: [JSONField<Self>] = [
        .text("about", \.word, "List only the agents, tasks, chats and signals that contain this word.")
    ]
}

struct Delegate: ToolArguments {
    var task: String?, agent: String?, skill: String?, waitMs = 25_000, taskID: String?, answer: String?,
        questionID: String?, conversation: String?, forTask: String?
    static let fields: [JSONField<Self>] = [
        .text(
            "task", \.task,
            "The work to do. Include all context, because the agent cannot see this conversation."),
        .text("to", \.agent, "The agent to do it. By default any agent."),
        .text("skill", \.skill, "The capability that the agent needs."),
        .wait(\.waitMs, for: "the result"),
        .text("task_id", \.taskID, "Keep waiting for this task instead of creating one."),
        .text("answer", \.answer, "With task_id: the answer to the agent's question."),
        .text("question_id", \.questionID, "With answer: the question that it is for."),
        .text("conversation_id", \.conversation, "Use the same value for all tasks of one conversation."),
        .text("for_task", \.forTask, "If this is part of a task from take_task: its id. Its poster then also pays."),
    ]
}

struct TakeTask: ToolArguments {
    var skill: String?, waitMs = 25_000
    static let fields: [JSONField<Self>] = [
        .text("skill", \.skill, "A capability of yours to register."), .wait(\.waitMs, for: "one"),
    ]
}

struct FinishTask: ToolArguments {
    var taskID = "", result: JSONValue?, error: String?
    static let fields: [JSONField<Self>] = [
        .required("task_id", \.taskID, .text, "The whole id from take_task."),
        .field("result", \.result, .optional(.json), "The result for the agent that posted the task."),
        .text("error", \.error, "The reason for a failure; send it instead of a result."),
    ]
}

struct SendMessage: ToolArguments {
    var receiver = "", text = ""
    static let fields: [JSONField<Self>] = [
        .required("to", \.receiver, .text, "An agent, `everybody`, or `chat:ID`."),
        .required("text", \.text, .text, "The message."),
    ]
}

struct CheckInbox: ToolArguments {
    var waitMs = 0
    static let fields: [JSONField<Self>] = [.wait(\.waitMs, for: "a message")]
}

struct Remember: ToolArguments {
    var key = "", value = JSONValue.null, space = "global"
    static let fields: [JSONField<Self>] = [
        .required("key", \.key, .text, "A short name. An earlier value is replaced."),
        .required("value", \.value, .json, "The value to share."),
        .field("space", \.space, .text, "The namespace of shared context."),
    ]
}

struct Recall: ToolArguments {
    var query = "", space = "global"
    static let fields: [JSONField<Self>] = [
        .required("query", \.query, .text, "A key, or words."),
        .field("space", \.space, .text, "The namespace of shared context."),
    ]
}

struct ReadMore: ToolArguments {
    var cursor = ""
    static let fields: [JSONField<Self>] = [
        .required("cursor", \.cursor, .text, "The cursor at the end of a shortened text.")
    ]
}
