import JSON

/// What clients are told that there is. It never depends on the client or on what was called before, so that models' prompts can be
/// kept.
extension MCP {
    static let tools = JSONValue.array(Client.tools.map(\.json))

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

    static let prompts = [
        Prompt(
            name: "join_team", title: "Work for the team",
            about: "Take tasks that others have posted, one after the other.",
            argument: ("skills", "What you can do, with commas between.")
        ) { skills in
            """
            Work for the team. You can do: \(skills). Call take_task once with each of these as `skill`, then again and again \
            without one. Do each task that you get with care, and hand in its result with finish_task. If you lack something, \
            look for it with recall, or ask another agent with delegate. After each task call check_inbox. Stop when there was \
            nothing to do three times in a row, and sum up what you did.
            """
        },
        Prompt(
            name: "review_trace", title: "Find out what went wrong",
            about: "Look at what has happened together, and say what to do better.",
            argument: ("trace_id", "The id of an execution, or of a trace.")
        ) { trace in
            """
            Read the resource trace://\(trace.percentEncoded). Say in a few sentences what happened, what failed or took long, and \
            why. Then propose what to do differently, and tell the others with emit_signal.
            """
        },
    ]

    /// A prompt with one required argument.
    struct Prompt: Sendable {
        let name: String, title: String, about: String, argument: (name: String, about: String)
        let text: @Sendable (_ argument: String) -> String

        var json: JSONValue {
            let only: JSONValue = [
                "name": .string(argument.name), "description": .string(argument.about), "required": .bool(true),
            ]
            return ["name": .string(name), "title": .string(title), "description": .string(about), "arguments": [only]]
        }
    }
}
