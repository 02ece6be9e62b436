import JSON

/// The lists of tools, resources and prompts. They are constant, so that a model's prompt cache stays valid.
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
        signals://all     | Signals | Rated approaches with their strengths
        agents://all      | Agents  | The agents and their skills
        tasks://open      | Tasks   | Tasks that wait for an agent
        cluster://members | Nodes   | The nodes and their replication progress
        """)

    static let templates = list(
        "uriTemplate",
        """
        signals://{scope}     | Signals of a scope | Rated approaches in one scope
        context://{namespace} | Shared context     | The keys and values of a namespace
        agent://{id}          | Agent              | An agent, and its skills with their schemas
        task://{id}           | Task               | A task and its status
        chat://{id}           | Chat               | The newest messages of a chat
        trace://{trace_id}    | Trace              | An execution or a trace as a tree
        """)

    static let prompts = [
        Prompt(
            name: "join_team", title: "Work for the team",
            about: "Take tasks that others have posted, one after the other.",
            argument: ("skills", "Your skills, separated by commas.")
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
            about: "Review a trace, and propose improvements.",
            argument: ("trace_id", "The id of an execution, or of a trace.")
        ) { trace in
            """
            Read the resource trace://\(trace.percentEncoded). Say in a few sentences what happened, what failed or took long, and \
            why. Then propose what to do differently, and tell the others with signal_propose.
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
