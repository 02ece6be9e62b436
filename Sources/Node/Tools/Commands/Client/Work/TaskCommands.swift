import CLISupport
import HyphaClient
import JSON

struct TaskPostCommand: AsyncCommand {
    var options = ClientOptions()
    var description = ""
    var agent: String?, key: String?
    var capabilities: [String] = []

    static let page = HelpPage(
        name: "task post", summary: "Post a task, and print its id.",
        examples: [("task post 'sum the ledger' --capability arithmetic --agent ada", "post a task as ada")])
    static var operands: [Operand<Self>] { [Operand("TEXT", \.description, "The task's description")] }
    static var flags: [Flag<Self>] {
        [
            actingAgentFlag(\.agent).required,
            .list(
                "capability", "NAME", \.capabilities, "A capability that its agent needs", variable: false, Read.text),
            concurrencyKeyFlag(\.key),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let body: JSONValue = [
            "description": .string(description), "skills_required": .texts(capabilities),
            "created_by": .optional(agent),
            "concurrency_key": .optional(key), "for_task": .optional(options.starting(as: agent).forTask),
        ]
        try await options.post("/api/tasks", body)
    }
}

struct TaskListCommand: AsyncCommand {
    var options = ClientOptions()
    var status: String?, agent: String?, capability: String?, key: String?, conversation: String?
    var limit = 100

    static let page = HelpPage(
        name: "task list", summary: "List tasks, newest first.",
        examples: [("task list --status claimed", "the tasks in progress")])
    static var flags: [Flag<Self>] {
        [
            statusFilterFlag(\.status), agentFilterFlag(\.agent),
            filterFlag("capability", "NAME", \.capability, "Only those that need this capability"),
            filterFlag("concurrency-key", "KEY", \.key, "Only those that hold this key or wait for it"),
            conversationFilterFlag(\.conversation), limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let path = Client.Path("/api/tasks").query([
            "status": status, "skill": capability, "agent_id": agent, "conversation_id": conversation,
            "concurrency_key": key,
        ])
        try await options.list(
            path, "task", limit: limit, row: workRow,
            [
                "TASK": "id", "STATUS": "status", "FROM": "created_by", "ASSIGNED TO": "assigned_to",
                "UPDATED": "updated_at", "USD": "cost", "DESCRIPTION": "description",
            ])
    }
}

struct TaskShowCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""

    static let page = HelpPage(
        name: "task show", summary: "Show a task and its result.",
        examples: [("task show refund-7", "one field per line")])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "The task's id")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws { try await options.show("/api/tasks/\(task)") }
}

struct TaskStepsCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""
    var showsPrompts = false

    static let page = HelpPage(
        name: "task steps", summary: "Show the steps that a task has recorded in its journal.",
        examples: [("task steps refund-7 --prompts", "with the prompts of its model calls")])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "The task's id")] }
    static var flags: [Flag<Self>] { [promptsFlag(\.showsPrompts)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        let text = try await options.stepsText(of: task, showsPrompts: showsPrompts)
        guard !options.json else { return printOutput(text) }
        let totals = totalsLines(of: try await options.client.request(.get, "/api/tasks/\(task)"))
        printOutput((text.isEmpty ? "no recorded steps\n" : text) + totals.map { printable($0) + "\n" }.joined())
    }
}

struct TaskCancelCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""
    var isForced = false

    static let page = HelpPage(
        name: "task cancel", summary: "Cancel a task that has not finished.",
        detail: "Its agent cleans up first, if its journal asks for that. The task stays readable until it is deleted.",
        examples: [("task cancel refund-7 --agent ada", "cancel a task that ada has posted")])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "The task's id")] }
    static var flags: [Flag<Self>] {
        [actingAgentFlag(\.options.agent), skipCleanupFlag(\.isForced)] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let path: Client.Path = "/api/tasks/\(task)"
        options.show(try await options.client.request(.delete, path.query(["force": isForced ? "true" : nil])))
    }
}

struct TaskRetryCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""
    var accepts = false, isForced = false

    static let page = HelpPage(
        name: "task retry", summary: "Give a failed task a new set of attempts.",
        detail: "It keeps its id, its checkpoint and its recorded steps. Its reward is reserved again.",
        examples: [("task retry refund-7", "continue at the step that has failed")])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "The task's id")] }
    static var flags: [Flag<Self>] {
        [acceptFlag(\.accepts), forceRetryFlag(\.isForced)] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        options.show(try await options.client.retry(task: task, accept: accepts, force: isForced))
    }
}

struct TaskDeleteCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""
    var before: String?, status: String?

    static let page = HelpPage(
        name: "task delete", summary: "Delete finished tasks and their results.",
        detail: "This cannot be undone. A task that is posted again under a deleted id runs again.",
        examples: [
            ("task delete refund-7", "delete one task"),
            ("task delete --before 2026-01-01T00:00:00Z", "delete the tasks that ended before 2026"),
        ])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "The task's id", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [endedBeforeFlag(\.before), statusFilterFlag(\.status)] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        try Self.checkOne(of: ["TASK": !task.isEmpty, "--before": before != nil], isRequired: true)
        try Self.checkOne(of: ["TASK": !task.isEmpty, "--status": status != nil])
    }

    func execute() async throws {
        let path = Client.Path("/api/tasks").query([
            "id": task.isEmpty ? nil : task, "end_at": before, "status": status,
        ])
        try await options.deleteAll(path, "task")
    }
}
