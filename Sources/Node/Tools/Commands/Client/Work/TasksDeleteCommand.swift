import CLISupport
import HyphaClient
import JSON

struct TasksDeleteCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""
    var before: String?
    var status: String?

    static let page = HelpPage(
        name: "tasks delete", summary: "Delete finished tasks and their results.",
        detail: "This cannot be undone. A task that is posted again under a deleted id runs again.",
        modes: ["TASK", "--before [--status]"],
        examples: [("tasks delete --before 2026-01-01T00:00:00Z", "delete the tasks that ended before 2026")])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "Delete the task with this id", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("before", "TIME", \.before, "All that ended before this ISO 8601 time", variable: false, Read.text),
            .value("status", "STATUS", \.status, "Only tasks with this status", variable: false, Read.text),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let path = Client.Path("/api/tasks").query([
            "id": task.isEmpty ? nil : task, "end_at": before, "status": status,
        ])
        try await options.deleteAll(path, "task")
    }
}
