import CLISupport
import HyphaClient
import JSON

struct ApprovalListCommand: AsyncCommand {
    var options = ClientOptions()
    var workflow: String?
    var limit = 100

    static let page = HelpPage(
        name: "approval list", summary: "List the pending approvals and questions.",
        examples: [("approval list", "everything that waits for a person")])
    static var flags: [Flag<Self>] {
        [workflowFilterFlag(\.workflow), limitFlag(\.limit)] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let path = Client.Path("/api/approvals").query(["workflow": workflow])
        let (groups, hasMore) = try await options.client.items(path, limit: limit)
        guard !options.json else { return printOutput(groups.map(line).joined()) }
        guard !groups.isEmpty else { return printOutput("no approvals or questions\n") }
        var table = Table(["KIND", "ID", "STEP", "FOR", "ASKED", "DIGEST", "QUESTION"])
        for group in groups {
            for item in group["approvals"]?.elements ?? [] {
                // The id, the step and the digest are not shortened, because an answer needs them.
                let (id, step) = (item["task_id"] ?? group["execution_id"], item["step"])
                table.add([
                    cell(item["kind"]), id?.plain ?? "", step?.plain ?? "", cell(item["by"]), cell(item["asked_at"]),
                    item["question_digest"]?.string ?? "", cell(item["question"]),
                ])
            }
        }
        let hint =
            "use `hypha approval answer ID TEXT --step STEP` or `hypha execution approve ID STEP`, with --digest DIGEST"
        printOutput(table.text + hint + (hasMore ? "; use --limit COUNT to see more\n" : "\n"))
    }
}

/// Binds an answer to the question that `hypha approval list` has shown.
func questionDigestFlag<Settings>(_ path: WritableKeyPath<Settings, String?>) -> Flag<Settings> {
    .value(
        "digest", "DIGEST", path, "Only if the question still has this digest",
        default: "the only one so far", variable: false, Read.text)
}

struct ApprovalAnswerCommand: AsyncCommand {
    var options = ClientOptions()
    var task = "", answer = ""
    var digest: String?
    var step: String?

    static let page = HelpPage(
        name: "approval answer", summary: "Answer a task's question.",
        detail: "For a workflow's approval step, use hypha execution approve or hypha execution reject.",
        examples: [
            ("approval answer t1 yes", "answer the first question of task t1"),
            ("approval answer t1 yes --step ask#2", "answer a later one, as hypha approval list shows it"),
        ])
    static var operands: [Operand<Self>] {
        [Operand("TASK", \.task, "The task that asks"), Operand("TEXT", \.answer, "The answer")]
    }
    static var flags: [Flag<Self>] {
        [
            .value(
                "step", "NAME", \.step, "The question to answer", default: "the only one so far", variable: false,
                Read.text),
            questionDigestFlag(\.digest),
        ]
            + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let (client, path) = (options.client, "/api/tasks/\(task)" as Client.Path)
        // Without a name, the node would accept the text as mere input even if no question is pending.
        if step == nil, try await client.request(.get, path)["question_step"]?.string == nil {
            throw Problem("task \(task) has no pending question; see `hypha approval list`")
        }
        let body = JSONValue.members([
            "step": step.map { .string($0) }, "text": .string(answer), "question_digest": digest.map { .string($0) },
        ])
        let answered = try await client.request(.post, "\(path)/input", body: body)
        printOutput(options.json ? line(answered) : "answered \(printable(step ?? task))\n")
    }
}
