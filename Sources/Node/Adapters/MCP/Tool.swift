import JSON
import Kit

/// A tool for models. The record of its arguments yields both its input schema and the checks of a call.
struct Tool: Sendable {
    let name: String
    /// Its entry in `tools/list`.
    let json: JSONValue
    let call: @Sendable (MCP.Client, _ arguments: JSONValue) throws -> ExchangeStep

    init<Arguments: ToolArguments>(
        _ name: String, _ about: String, isReadOnly: Bool = false,
        run: @escaping @Sendable (MCP.Client, Arguments) throws -> ExchangeStep
    ) {
        let hints: JSONValue = [
            "readOnlyHint": .bool(isReadOnly), "destructiveHint": .bool(false), "openWorldHint": .bool(false),
        ]
        self.name = name
        json = [
            "name": .string(name), "description": .string(about), "inputSchema": Arguments.inputSchema,
            "annotations": hints,
        ]
        call = { try run($0, Arguments(json: $1)) }
    }
}

extension JSONField {
    fileprivate static func text(_ name: String, _ path: Path<String?>, _ about: String) -> Self {
        field(name, path, .optional(.text), about)
    }

    /// A wait in milliseconds, given in seconds. Defaults stay below 30 seconds, after which many clients give up.
    fileprivate static func wait(_ path: Path<Int>, for subject: String) -> Self {
        let type = JSONType<Double>.number(0...600).converting(read: { Int($0 * 1_000) }, write: { Double($0) / 1_000 })
        return field("wait_s", path, type, "How long to wait for \(subject), in seconds.")
    }
}

struct Overview: ToolArguments {
    var word: String?
    static let fields: [JSONField<Self>] = [.text("about", \.word, "Only what has this word in it.")]
}

struct Delegate: ToolArguments {
    var task: String?, agent: String?, skill: String?, waitMs = 25_000, taskID: String?, answer: String?
    static let fields: [JSONField<Self>] = [
        .text(
            "task", \.task,
            "What is to be done, with all that somebody needs to know who has not seen this conversation."),
        .text("to", \.agent, "The agent that is to do it; left out, whoever can."),
        .text("skill", \.skill, "Which capability that agent needs, if you name no agent."),
        .wait(\.waitMs, for: "the result"), .text("task_id", \.taskID, "Go on with this task, in place of a new one."),
        .text("answer", \.answer, "With task_id: the answer to what its agent has asked."),
    ]
}

struct TakeTask: ToolArguments {
    var skill: String?, waitMs = 25_000
    static let fields: [JSONField<Self>] = [
        .text("skill", \.skill, "What you can do, if you have not said so before."), .wait(\.waitMs, for: "one"),
    ]
}

struct FinishTask: ToolArguments {
    var taskID = "", result: JSONValue?, error: String?
    static let fields: [JSONField<Self>] = [
        .required("task_id", \.taskID, .text, "As take_task gave it."),
        .field("result", \.result, .optional(.json), "What whoever needs it gets."),
        .text("error", \.error, "Why it failed, in place of a result."),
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
        .required("key", \.key, .text, "A short name, under which it replaces what was there."),
        .required("value", \.value, .json, "What others should know."),
        .field("space", \.space, .text, "Which shared space."),
    ]
}

struct Recall: ToolArguments {
    var query = "", space = "global"
    static let fields: [JSONField<Self>] = [
        .required("query", \.query, .text, "A key, or words."), .field("space", \.space, .text, "Which shared space."),
    ]
}

struct EmitSignal: ToolArguments {
    var scope = "", pattern = "", value: Double?, reason: String?
    static let fields: [JSONField<Self>] = [
        .required("scope", \.scope, .text, "The matter, such as `build.docs`."),
        .required("pattern", \.pattern, .text, "The way to do it that you mean."),
        .field(
            "value", \.value, .optional(.number(-1...1)),
            "From -1 for harmful to 1 for good; left out, you only propose it."),
        .text("why", \.reason, "In a few words."),
    ]
}
