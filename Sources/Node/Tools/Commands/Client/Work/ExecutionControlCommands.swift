import CLISupport
import HyphaClient
import JSON

/// The settings of an answer to an approval step.
struct StepAnswer {
    var options = ClientOptions()
    var execution = "", step = ""
    var agent: String?, digest: String?

    static func operands<Settings>(_ path: WritableKeyPath<Settings, StepAnswer>) -> [Operand<Settings>] {
        [
            Operand("EXECUTION", path.appending(path: \.execution), "The execution that waits"),
            Operand("STEP", path.appending(path: \.step), "Its approval step"),
        ]
    }

    static func flags<Settings>(_ path: WritableKeyPath<Settings, StepAnswer>) -> [Flag<Settings>] {
        [actingAgentFlag(path.appending(path: \.agent)), questionDigestFlag(path.appending(path: \.digest))]
            + ClientOptions.flags(path.appending(path: \.options))
    }

    /// Sends the answer, and shows the execution.
    func send(approves: Bool) async throws {
        let (client, path) = (options.client, "/api/executions/\(execution)" as Client.Path)
        let body: JSONValue = [
            "approved": .bool(approves), "agent_id": .optional(agent), "question_digest": .optional(digest),
        ]
        do {
            try await client.request(.post, "\(path)/steps/\(step)/answer", body: body)
        } catch let error as APIError where error.isAbsent {
            // A durable function asks in a child execution, which this list names.
            throw Problem("\(printable(error.problem)); see `hypha approval list`")
        }
        await ExecutionText.show(try await client.request(.get, path), options)
    }
}

struct ExecutionApproveCommand: AsyncCommand {
    var answer = StepAnswer()

    static let page = HelpPage(
        name: "execution approve", summary: "Approve a step that waits for a person.",
        examples: [("execution approve order-7 agree --agent ann", "approve the step agree as ann")])
    static var operands: [Operand<Self>] { StepAnswer.operands(\.answer) }
    static var flags: [Flag<Self>] { StepAnswer.flags(\.answer) }

    func execute() async throws { try await answer.send(approves: true) }
}

struct ExecutionRejectCommand: AsyncCommand {
    var answer = StepAnswer()

    static let page = HelpPage(
        name: "execution reject", summary: "Reject a step that waits for a person.",
        examples: [("execution reject order-7 agree --agent ann", "reject the step agree as ann")])
    static var operands: [Operand<Self>] { StepAnswer.operands(\.answer) }
    static var flags: [Flag<Self>] { StepAnswer.flags(\.answer) }

    func execute() async throws { try await answer.send(approves: false) }
}

struct ExecutionCancelCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""
    var isForced = false

    static let page = HelpPage(
        name: "execution cancel", summary: "Cancel an execution, and undo its finished steps.",
        examples: [("execution cancel order-7 --force", "do not wait for its finally blocks")])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Cancel this execution")] }
    static var flags: [Flag<Self>] {
        [skipCleanupFlag(\.isForced)]
            + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        await ExecutionText.show(try await options.client.cancel(execution: id, force: isForced), options)
    }
}

struct ExecutionPauseCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""

    static let page = HelpPage(
        name: "execution pause", summary: "Keep an execution from beginning further steps.",
        examples: [("execution pause order-7", "its running steps still finish")])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Pause this execution")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws { await ExecutionText.show(try await options.client.pause(execution: id), options) }
}

struct ExecutionResumeCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""
    var workflow: String?
    var accepts = false

    static let page = HelpPage(
        name: "execution resume", summary: "Continue a paused execution, or those of a workflow.",
        detail: "With --accept, an operation that the code has renamed runs again under its new name.",
        examples: [("execution resume --workflow order", "continue all that a bug has paused")])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Resume this execution", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value(
                "workflow", "NAME", \.workflow, "Its executions that a bug or a restore has paused", variable: false,
                Read.text),
            acceptFlag(\.accepts),
        ] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        try Self.checkOne(of: ["EXECUTION": !id.isEmpty, "--workflow": workflow != nil], isRequired: true)
    }

    func execute() async throws {
        guard let workflow else {
            return await ExecutionText.show(try await options.client.resume(execution: id, accept: accepts), options)
        }
        let count = try await options.client.resume(workflow: workflow, accept: accepts)
        let text = "resumed \(count) execution\(count == 1 ? "" : "s")\n"
        printOutput(options.json ? line(["resumed": JSONValue(count)]) : text)
    }
}

struct ExecutionRetryCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""
    var isForced = false

    static let page = HelpPage(
        name: "execution retry", summary: "Continue a failed execution at its failed step.",
        detail: "It keeps its ids and its finished work. After an undo, fork it instead.",
        examples: [("execution retry order-7", "ship the order, without charging it again")])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Retry this execution")] }
    static var flags: [Flag<Self>] { [forceRetryFlag(\.isForced)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        await ExecutionText.show(try await options.client.retry(execution: id, force: isForced), options)
    }
}

struct ExecutionForkCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""
    var from = ""

    static let page = HelpPage(
        name: "execution fork", summary: "Start a new execution from a step of another.",
        detail: "It reuses the earlier outcomes. The rest runs under new ids and idempotency keys.",
        examples: [("execution fork order-7 --from charge", "charge the order again, and continue from there")])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Fork this execution")] }
    static var flags: [Flag<Self>] {
        [
            Flag.value(
                "from", "STEP", \.from, "The first step or operation that runs again", variable: false, Read.text
            ).required
        ]
            + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let (client, task) = options.starting()
        await ExecutionText.show(try await client.fork(execution: id, from: from, forTask: task), options)
    }
}
