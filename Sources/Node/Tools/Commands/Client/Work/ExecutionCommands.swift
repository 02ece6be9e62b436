import CLISupport
import HyphaClient
import JSON

struct ExecutionListCommand: AsyncCommand {
    var options = ClientOptions()
    var workflow: String?, agent: String?, status: String?, conversation: String?
    var limit = 100

    static let page = HelpPage(
        name: "execution list", summary: "List executions, newest first.",
        examples: [("execution list --status running", "the running executions")])
    static var flags: [Flag<Self>] {
        [
            workflowFilterFlag(\.workflow), agentFilterFlag(\.agent, "Only those with a step of this agent"),
            statusFilterFlag(\.status), conversationFilterFlag(\.conversation), limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let path = Client.Path("/api/executions").query([
            "workflow": workflow, "agent_id": agent, "conversation_id": conversation, "status": status,
        ])
        try await options.list(
            path, "execution", limit: limit, row: workRow,
            [
                "EXECUTION": "id", "NAME": "name", "STATUS": "status", "STARTED": "started_at", "MS": "duration_ms",
                "USD": "cost", "ERROR": "error.message",
            ])
    }
}

struct ExecutionShowCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""
    var showsPrompts = false

    static let page = HelpPage(
        name: "execution show", summary: "Show an execution's steps on a timeline, and their journals.",
        examples: [("execution show order-7 --prompts", "with the prompts of its model calls")])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Show this execution")] }
    static var flags: [Flag<Self>] { [promptsFlag(\.showsPrompts)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        guard !showsPrompts || !options.json else {
            throw Problem("--prompts excludes --json; use hypha task steps TASK --json")
        }
        let run = try await options.client.request(.get, "/api/executions/\(id)")
        await ExecutionText.show(run, options)
        guard !options.json else { return }
        for step in run["steps"]?.elements ?? [] {
            guard let task = step["task_id"]?.string else { continue }
            guard let count = step["elements"]?.wholeNumber else {
                printOutput(try await journal(of: task))
                continue
            }
            let failed = (step["failed_elements"]?.elements ?? []).compactMap(\.wholeNumber)
            let shown = (failed + (0..<count).filter { !failed.contains($0) }).prefix(Self.maximumElements)
            var text = ""
            for index in shown { text += try await journal(of: "\(task).\(index)") }
            if !text.isEmpty, count > shown.count {
                text += "\n\(shown.count) of \(count) elements; use `hypha task steps \(printable(task)).INDEX`\n"
            }
            printOutput(text)
        }
    }

    /// The most elements of a `for_each` whose journals are shown. Failed ones come first.
    private static let maximumElements = 20

    /// The recorded steps of a task under its id; empty if there are none.
    private func journal(of task: String) async throws -> String {
        do {
            let text = try await options.stepsText(of: task, showsPrompts: showsPrompts)
            return text.isEmpty ? "" : "\n\(printable(task))\n" + text
        } catch let error as APIError where error.isAbsent {
            // There is no task for an element that has not begun, or for a result that a fork has copied.
            return ""
        }
    }
}

struct ExecutionDeleteCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""
    var before: String?
    var workflow: String?
    var status: String?

    static let page = HelpPage(
        name: "execution delete", summary: "Delete finished executions, with their children and calls.",
        detail: "This cannot be undone. An execution that is started again under a deleted id runs again.",
        examples: [("execution delete --before 2026-01-01T00:00:00Z", "delete those that ended before 2026")])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Delete this execution", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [endedBeforeFlag(\.before), workflowFilterFlag(\.workflow), statusFilterFlag(\.status)]
            + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        try Self.checkOne(of: ["EXECUTION": !id.isEmpty, "--before": before != nil], isRequired: true)
        try Self.checkOne(of: ["EXECUTION": !id.isEmpty, "--workflow": workflow != nil])
        try Self.checkOne(of: ["EXECUTION": !id.isEmpty, "--status": status != nil])
    }

    func execute() async throws {
        let matching = Client.Path("/api/executions").query(["end_at": before, "workflow": workflow, "status": status])
        try await options.deleteAll(id.isEmpty ? matching : "/api/executions/\(id)", "execution")
    }
}
