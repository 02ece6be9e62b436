import JSON

/// What clients are told that there is. It never depends on the client or on what was called before, so that models' prompts can be
/// kept.
extension MCP {
    /// A schema of an object whose members are texts, unless told otherwise. Names with `*` are required.
    private static func tool(
        _ name: String, _ about: String, reads: Bool = false, _ arguments: KeyValuePairs<String, Argument>
    ) -> JSONValue {
        var (properties, required) = ([(key: String, value: JSONValue)](), [JSONValue]())
        for (key, argument) in arguments {
            let name = key.hasSuffix("*") ? String(key.dropLast()) : key
            if name != key { required.append(.string(name)) }
            properties.append((name, argument.schema))
        }
        return [
            "name": .string(name), "description": .string(about),
            "inputSchema": [
                "type": "object", "properties": .object(properties), "required": .array(required),
                "additionalProperties": .bool(false),
            ],
            "annotations": [
                "readOnlyHint": .bool(reads), "destructiveHint": .bool(false), "openWorldHint": .bool(false),
            ],
        ]
    }

    private enum Argument {
        case text(String)
        case number(ClosedRange<Int>, String)

        var schema: JSONValue {
            switch self {
            case .text(let about): ["type": "string", "description": .string(about)]
            case .number(let range, let about):
                [
                    "type": "number", "minimum": .number(range.lowerBound), "maximum": .number(range.upperBound),
                    "description": .string(about),
                ]
            }
        }
    }

    static let tools: JSONValue = [
        tool(
            "overview",
            "Who you are, which agents are there and what they can do, open tasks, what waits for you, and what works well.",
            reads: true, ["about": .text("Only what has this word in it.")]),
        tool(
            "delegate",
            "Have another agent do something, and wait for its result. If it takes longer, you get a task_id: call again with that.",
            [
                "task": .text(
                    "What is to be done, with all that somebody needs to know who has not seen this conversation."),
                "to": .text("The agent that is to do it; left out, whoever can."),
                "skill": .text("Which capability that agent needs, if you name no agent."),
                "wait_s": .number(0...600, "How long to wait, in seconds; 25 unless told."),
                "task_id": .text("Go on with this task, in place of a new one."),
                "answer": .text("With task_id: the answer to what its agent has asked."),
            ]),
        tool(
            "take_task", "Take the oldest task that you may do. Do it, then call finish_task.",
            [
                "skill": .text("What you can do, if you have not said so before."),
                "wait_s": .number(0...600, "How long to wait for one, in seconds; 25 unless told."),
            ]),
        tool(
            "finish_task", "Hand in the result of a task that you have taken, or say why you cannot do it.",
            [
                "task_id*": .text("As take_task gave it."),
                "result": .text("What whoever needs it gets."),
                "error": .text("Why it failed, in place of a result."),
            ]),
        tool(
            "send_message", "Send a message that nobody has to answer.",
            [
                "to*": .text("An agent, `everybody`, or `chat:ID`."), "text*": .text("The message."),
            ]),
        tool(
            "check_inbox", "Take the messages that wait for you, and see which chats have something new.",
            ["wait_s": .number(0...600, "How long to wait for a message, in seconds; not at all unless told.")]),
        tool(
            "remember", "Keep something where all agents find it.",
            [
                "key*": .text("A short name, under which it replaces what was there."),
                "value*": .text("What others should know."),
                "space": .text("Which shared space; `global` unless told."),
            ]),
        tool(
            "recall", "Find what was remembered: by its key, else by words.", reads: true,
            ["query*": .text("A key, or words."), "space": .text("Which shared space; `global` unless told.")]),
        tool(
            "emit_signal",
            "Tell everybody that something works well or badly. Signals fade unless others confirm them.",
            [
                "scope*": .text("The matter, such as `build.docs`."),
                "pattern*": .text("The way to do it that you mean."),
                "value": .number(-1...1, "From -1 for harmful to 1 for good; left out, you only propose it."),
                "why": .text("In a few words."),
            ]),
    ]

    /// A list of objects from rows of `uri or name | title | description`.
    private static func list(_ key: String, _ rows: String) -> JSONValue {
        .array(
            rows.split(separator: "\n").map { row in
                let parts = row.split(separator: "|").map {
                    JSONValue.string($0.split(separator: " ").joined(separator: " "))
                }
                return [key: parts[0], "name": parts[1], "description": parts[2], "mimeType": "application/json"]
            })
    }

    static let resources = list(
        "uri",
        """
        signals://all     | Signals | What works well and badly, by how strong that is
        agents://all      | Agents  | Who is there, and what each can do
        tasks://open      | Tasks   | What anybody may do
        cluster://members | Nodes   | The machines of the cluster, and how far each has read
        """)

    static let templates = list(
        "uriTemplate",
        """
        signals://{scope}     | Signals of a scope | What works well and badly there
        context://{namespace} | Shared context     | All keys of a namespace, and what they hold
        task://{id}           | Task               | One task, and how far it is
        chat://{id}           | Chat               | The newest messages of a chat
        trace://{trace_id}    | Trace              | What has happened together, as a tree
        """)

    static let prompts: JSONValue = [
        [
            "name": "join_team", "title": "Work for the team",
            "description": "Take tasks that others have posted, one after the other.",
            "arguments": [
                ["name": "skills", "description": "What you can do, with commas between.", "required": .bool(true)]
            ],
        ],
        [
            "name": "review_trace", "title": "Find out what went wrong",
            "description": "Look at what has happened together, and say what to do better.",
            "arguments": [
                ["name": "trace_id", "description": "The id of an execution, or of a trace.", "required": .bool(true)]
            ],
        ],
    ]
}
