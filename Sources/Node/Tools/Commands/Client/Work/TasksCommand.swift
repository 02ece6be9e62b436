import HyphaClient
import CLISupport
import JSON

struct TasksCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""
    var status: String?
    var agent: String?
    var skill: String?
    var description: String?
    var key: String?
    var conversation: String?
    var showsSteps = false
    var showsPrompts = false
    var limit = 100

    static let page = HelpPage(
        name: "tasks", summary: "List tasks, newest first, show one, or post one.",
        modes: [
            "[--status] [--skill] [--agent] [--conversation] [--concurrency-key] [--limit]", "TASK",
            "TASK --steps [--prompts]", "--post --agent [--skill] [--concurrency-key]",
        ],
        examples: [
            ("tasks --status claimed", "list the tasks in progress"),
            ("tasks --post 'sum the ledger' --skill arithmetic --agent ada", "post a task as ada"),
        ])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "Show the task with this id", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("status", "STATUS", \.status, "Only tasks with this status", variable: false, Read.text),
            .value("skill", "NAME", \.skill, "Only tasks that need this skill", variable: false, Read.text),
            .value("agent", "NAME", \.agent, "Only this agent's tasks; with --post, the task's creator", Read.text),
            .value("post", "TEXT", \.description, "Post a task with this description", variable: false, Read.text),
            .value(
                "concurrency-key", "KEY", \.key, "Only tasks queued on this key; with --post, the task's key",
                variable: false, Read.text),
            .value("conversation", "ID", \.conversation, "Only this conversation's turns", variable: false, Read.text),
            .toggle("steps", \.showsSteps, "Show the task's recorded steps", variable: false),
            .toggle("prompts", \.showsPrompts, "Also show the recorded prompts and responses", variable: false),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        if showsSteps { return try await showSteps() }
        if !task.isEmpty { return try await options.show("/api/tasks/\(task)") }
        if let description {
            let skills = JSONValue.texts(skill.map { [$0] } ?? [])
            let body: JSONValue = [
                "description": .string(description), "skills_required": skills, "created_by": .optional(agent),
                "concurrency_key": .optional(key), "for_task": .optional(options.starting(as: agent).forTask),
            ]
            return try await options.post("/api/tasks", body)
        }
        let path = Client.Path("/api/tasks").query([
            "status": status, "skill": skill, "agent_id": agent, "conversation_id": conversation,
            "concurrency_key": key,
        ])
        try await options.list(
            path, "task", limit: limit, row: workRow,
            [
                "TASK": "id", "STATUS": "status", "FROM": "created_by", "ASSIGNED TO": "assigned_to",
                "UPDATED": "updated_at", "USD": "cost", "DESCRIPTION": "description",
            ])
    }

    private func showSteps() async throws {
        let text = try await options.stepsText(of: task, showsPrompts: showsPrompts)
        guard !options.json else { return printOutput(text) }
        let totals = totalsLines(of: try await options.client.request(.get, "/api/tasks/\(task)"))
        printOutput((text.isEmpty ? "no recorded steps\n" : text) + totals.map { printable($0) + "\n" }.joined())
    }
}
