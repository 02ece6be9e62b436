import JSON
import ServiceKit

/// The extension `io.modelcontextprotocol/tasks` of revision 2026-07-28. A long call returns a handle, which the client
/// can poll at any node.
extension MCP.Client {
    private static let pollMs = 2_000

    /// A task as the extension shows it.
    func shown(_ task: JSONValue, _ result: TaskContent) -> JSONValue {
        let question = task["question"].flatMap { $0 == .null ? nil : $0 }
        let status =
            switch task["status"]?.string {
            case "completed", "failed", "expired": "completed"
            case "cancelled": "cancelled"
            default: question == nil ? "working" : "input_required"
            }
        // The status `failed` is for protocol errors. A failed tool call is completed, and its result has `isError`.
        let form = question.map {
            JSONValue.object([(SeenQuestion(ofTask: task)?.id ?? "question", Self.form($0.plain))])
        }
        return .members([
            "taskId": task["id"], "status": .string(status), "createdAt": task["created_at"],
            "lastUpdatedAt": task["updated_at"], "ttlMs": .number(Int(keepFinishedMs)),
            "pollIntervalMs": .number(Self.pollMs),
            "statusMessage": status == "working" ? .string("\(task["status"]?.plain ?? "")") : nil,
            "result": status == "completed" ? Self.outcome(of: task, result) : nil,
            "inputRequests": status == "input_required" ? form : nil,
        ])
    }

    /// The result of a tool call that continues as a task.
    func handle(of task: JSONValue, type: String) -> ExchangeStep {
        TaskContent.load(task, .result) { content in
            guard case .object(let members) = shown(task, content) else {
                return refuse(-32_603, "the task has no form")
            }
            return .end(request.result(.object([("resultType", .string(type))] + members)))
        }
    }

    private func find(then: @escaping @Sendable (APIResponse) -> ExchangeStep) -> ExchangeStep {
        .find(task: taskID, where: { _ in false }) { answer in
            answer.isGood ? then(answer) : refuse(answer.isAbsent ? -32_602 : -32_603, answer.advice)
        }
    }

    private var taskID: String { request.params["taskId"]?.string ?? "" }

    /// Runs one of the methods below, all of which name a task.
    func aboutTask(_ method: () -> ExchangeStep) -> ExchangeStep {
        taskID.isEmpty ? refuse(-32_602, "taskId: required, the id that the tool call returned") : method()
    }

    func showTask() -> ExchangeStep {
        find { handle(of: $0.body["task"] ?? .null, type: "complete") }
    }

    func updateTask() -> ExchangeStep { .awaitQuestion(ofTask: taskID, then: answerQuestion) }

    @Sendable private func answerQuestion() -> ExchangeStep {
        find { answer in
            let responses = request.params["inputResponses"]
            let question = answer.body["task"].flatMap(SeenQuestion.init(ofTask:))
            // The extension says to ignore a response whose key is not outstanding. `tasks/get` still shows an open question.
            guard let question, let given = responses?[question.id] else { return result([:]) }
            let text = given["content"]?["answer"]?.plain ?? Self.declined
            let body = SeenQuestion.naming(question, in: ["text": .string(text)])
            return .ask(.post("/api/tasks/\(taskID)/input", body)) { answer in
                answer.isGood ? result([:]) : refuse(-32_602, answer.advice)
            }
        }
    }

    func cancelTask() -> ExchangeStep {
        find { _ in
            // Cancelling a task that has ended is not an error.
            .ask(.delete("/api/tasks/\(taskID)")) { answer in
                answer.isGood || answer.status == 409 ? result([:]) : refuse(-32_602, answer.advice)
            }
        }
    }
}
