import CLISupport
import HyphaClient
import JSON

struct ApprovalsCommand: AsyncCommand {
    var options = ClientOptions()
    var task = ""
    var answer: String?
    var step: String?
    var workflow: String?
    var limit = 100

    static let page = HelpPage(
        name: "approvals", summary: "List the pending approvals and questions, or answer a question.",
        modes: ["[--workflow] [--limit]", "TASK --answer [--step]"],
        examples: [
            ("approvals", "list everything that waits for a person"),
            ("approvals t1 --answer yes", "answer the oldest question of task t1"),
        ])
    static var operands: [Operand<Self>] { [Operand("TASK", \.task, "The task that asks", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("workflow", "NAME", \.workflow, "Only those of this workflow", variable: false, Read.text),
            .value("answer", "TEXT", \.answer, "Send this answer", variable: false, Read.text),
            .value("step", "NAME", \.step, "The question to answer; by default the oldest", variable: false, Read.text),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        guard let answer else { return try await list() }
        let (client, path) = (options.client, "/api/tasks/\(task)" as Client.Path)
        // Without a name, the node would accept the text as mere input even if no question is pending.
        let name = if let step { step } else { try await client.request(.get, path)["question_step"]?.string }
        guard let name else { throw Problem("task \(task) has no pending question; see `hypha approvals`") }
        let body: JSONValue = ["step": .string(name), "text": .string(answer)]
        let answered = try await client.request(.post, "\(path)/input", body: body)
        printOutput(options.json ? line(answered) : "answered \(printable(name))\n")
    }

    private func list() async throws {
        let path = Client.Path("/api/approvals").query(["workflow": workflow])
        let (groups, hasMore) = try await options.client.items(path, limit: limit)
        guard !options.json else { return printOutput(groups.map(line).joined()) }
        guard !groups.isEmpty else { return printOutput("no approvals or questions\n") }
        var table = Table(["KIND", "ID", "STEP", "FOR", "ASKED", "QUESTION"])
        for group in groups {
            for item in group["approvals"]?.elements ?? [] {
                // The id and the step are not shortened, because an answer needs them.
                let (id, step) = (item["task_id"] ?? group["execution_id"], item["step"])
                table.add([
                    cell(item["kind"]), id?.plain ?? "", step?.plain ?? "", cell(item["by"]), cell(item["asked_at"]),
                    cell(item["question"]),
                ])
            }
        }
        let hint = "use `hypha approvals ID --step STEP --answer TEXT` or `hypha execution ID --approve STEP`"
        printOutput(table.text + hint + (hasMore ? "; use --limit COUNT to see more\n" : "\n"))
    }
}
