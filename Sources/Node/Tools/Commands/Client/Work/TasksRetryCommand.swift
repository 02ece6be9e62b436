import CLISupport
import HyphaClient
import JSON

struct TasksRetryCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""
    var accepts = false

    static let page = HelpPage(
        name: "tasks retry", summary: "Give a failed task a new set of attempts.",
        detail: "It keeps its id, its checkpoint and its recorded steps. Its reward is reserved again.",
        examples: [("tasks retry refund-7", "continue at the step that has failed")])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "Retry the task with this id")] }
    static var flags: [Flag<Self>] {
        [.toggle("accept", \.accepts, "Keep recorded outcomes that no longer match the code", variable: false)]
            + ClientOptions.flags(\.options)
    }

    func execute() async throws { options.show(try await options.client.retry(task: task, accept: accepts)) }
}
