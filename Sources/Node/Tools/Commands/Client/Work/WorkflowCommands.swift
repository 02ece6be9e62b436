import HyphaClient
import CLISupport
import JSON

struct WorkflowCommand: AsyncCommand {
    var options = ClientOptions()
    var name = ""
    var file = ""
    var input: JSONValue?
    var key: String?
    var deletes = false

    static let page = HelpPage(
        name: "workflow", summary: "List workflows, show one as a graph, define one, or run it.",
        modes: ["[NAME]", "NAME [--set] [--run]", "NAME [--set] --run --concurrency-key", "NAME --delete"],
        examples: [
            ("workflow report --set report.json", "create or update the workflow"),
            ("workflow report --run '{\"topic\":\"ants\"}'", "run it and print the result"),
        ])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "Show this workflow", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("set", "FILE", \.file, "Read the definition from this file", variable: false, Read.text),
            .value(
                "run", "JSON", \.input, "Run the workflow with this input", variable: false,
                Read.json(example: #"'{"topic":"ants"}'"#)),
            .value(
                "concurrency-key", "KEY", \.key, "With --run: wait for earlier work with this key", variable: false,
                Read.text),
            .toggle("delete", \.deletes, "Delete the workflow", variable: false),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        guard !name.isEmpty else {
            return try await options.list("/api/workflows", "workflow", ["WORKFLOW": "name", "STEPS": "steps.id"])
        }
        let (client, path) = (options.client, "/api/workflows/\(name)" as Client.Path)
        if !file.isEmpty {
            let text: String
            do { text = try ProcessEnvironment.current.readFile(file) } catch { throw Problem("\(file): \(error)") }
            let definition: JSONValue
            do { definition = try JSONValue(Array(text.utf8)) } catch { throw Problem("\(file): \(error)") }
            let stored = try await client.request(.put, path, body: definition)
            printOutput("\(printable(stored["message"]?.plain ?? ""))\n")
        }
        if let input {
            let (client, task) = options.starting()
            let body: JSONValue = ["input": input, "concurrency_key": .optional(key), "for_task": .optional(task)]
            let run = try await client.request(.post, "\(path)/execute", body: body)
            await ExecutionCommand.show(run, options)
            guard run["status"]?.string == "completed" else { throw ExitCode.failure }
        } else if deletes {
            try await client.request(.delete, path)
        } else if file.isEmpty {
            let definition = try await client.request(.get, path)
            printOutput(options.json ? line(definition) : Self.graph(of: definition))
        }
    }

    /// Draws each step below its dependencies and indented further.
    private static func graph(of definition: JSONValue) -> String {
        let steps = definition["steps"]?.elements ?? []
        func before(_ step: JSONValue) -> [String] {
            step["depends_on"]?.string.map { [$0] } ?? step["depends_on"]?.elements?.compactMap(\.string) ?? []
        }
        func id(of step: JSONValue) -> String { step["id"]?.string ?? "" }
        var depths: [String: Int] = [:]
        for _ in steps {
            for step in steps { depths[id(of: step)] = before(step).map { (depths[$0] ?? 0) + 1 }.max() ?? 0 }
        }
        return steps.sorted { depths[id(of: $0)] ?? 0 < depths[id(of: $1)] ?? 0 }.map { step in
            let id = id(of: step)
            let who = ["agent_id", "capability", "workflow", "approve", "wait"].first { step[$0] != nil } ?? ""
            let after = before(step).isEmpty ? "" : "  ← \(before(step).joined(separator: ", "))"
            let indent = String(repeating: "  ", count: depths[id] ?? 0)
            return printable("\(indent)\(id)  (\(who == "agent_id" ? "agent" : who) \(cell(step[who])))\(after)") + "\n"
        }.joined()
    }
}

struct ExecutionCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""
    var workflow: String?
    var worker: String?
    var status: String?
    var conversation: String?
    var showsPrompts = false
    var step = ""
    var rejects = false
    var agent: String?
    var limit = 100

    static let page = HelpPage(
        name: "execution", summary: "List workflow executions, newest first, or show or approve one.",
        modes: [
            "[--workflow] [--by] [--conversation] [--status] [--limit]", "EXECUTION [--prompts]",
            "EXECUTION --approve [--reject] [--agent]",
        ],
        examples: [
            ("execution --status running", "list running executions"),
            ("execution 6f3a…", "show its steps on a timeline"),
            ("execution 6f3a… --approve agree --agent ann", "approve the step agree"),
        ])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Show this execution", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("workflow", "NAME", \.workflow, "Only executions of this workflow", variable: false, Read.text),
            .value("by", "AGENT", \.worker, "Only executions with a step of this agent", variable: false, Read.text),
            .value("status", "STATUS", \.status, "Only executions with this status", variable: false, Read.text),
            .value("conversation", "ID", \.conversation, "Only this conversation's turns", variable: false, Read.text),
            .toggle("prompts", \.showsPrompts, "Also show the recorded prompts and responses", variable: false),
            .value("approve", "STEP", \.step, "Approve this step", variable: false, Read.text),
            .toggle("reject", \.rejects, "With --approve: reject the step instead", variable: false),
            .value("agent", "NAME", \.agent, "The agent that approves or rejects", Read.text),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        guard !showsPrompts || !options.json else {
            throw Problem("--prompts excludes --json; use hypha tasks TASK --steps --json")
        }
        guard !id.isEmpty else {
            let path = Client.Path("/api/executions").query([
                "workflow": workflow, "agent_id": worker, "conversation_id": conversation, "status": status,
            ])
            return try await options.list(
                path, "execution", limit: limit, row: workRow,
                [
                    "EXECUTION": "id", "NAME": "name", "STATUS": "status", "STARTED": "started_at",
                    "MS": "duration_ms", "USD": "cost", "ERROR": "error.message",
                ])
        }
        let (client, path) = (options.client, "/api/executions/\(id)" as Client.Path)
        if !step.isEmpty {
            let body: JSONValue = ["approved": .bool(!rejects), "agent_id": .optional(agent)]
            try await client.request(.post, "\(path)/steps/\(step)/answer", body: body)
        }
        let run = try await client.request(.get, path)
        await Self.show(run, options)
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
                text += "\n\(shown.count) of \(count) elements; use `hypha tasks \(printable(task)).INDEX --steps`\n"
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

    /// The exception that has failed or paused an execution, with its traceback.
    private static func failure(of run: JSONValue) -> [String] {
        guard let failure = run["failure"], failure != .null else { return [] }
        let lines = failure["traceback"]?.string?.split(separator: "\n").map { String($0) } ?? []
        // Python prints a step's exception before the `StepFailed` that it has caused.
        let isWrapped = failure["message"]?.string?.hasPrefix("StepFailed: ") == true
        let end = isWrapped ? lines.lastIndex { $0.hasPrefix("The above exception was the direct cause") } : nil
        let shown = Array(lines[..<(end ?? lines.count)].suffix(tracebackLines))
        let traceback = (shown.count < lines.count ? ["… use --json to see the whole traceback"] : []) + shown
        // The last line of a failed execution already has the message.
        guard failure["type"] != nil || run["completed_at"]?.string == nil else { return traceback }
        // The Python SDK begins its messages with the type, or with `StepFailed`, the step and the type.
        let message = failure["message"]?.string
        if let message, let step = failure["step"]?.string, message.hasPrefix("StepFailed: \(step)") {
            return [message] + traceback
        }
        let type = failure["type"]?.string.flatMap { message?.hasPrefix($0) == true ? nil : $0 }
        return [[failure["step"]?.string, type, message].compactMap { $0 }.joined(separator: ": ")] + traceback
    }

    static func show(_ run: JSONValue, _ options: ClientOptions) async {
        let output = await options.resolved(run["output"] ?? .null)
        printOutput(options.json ? line(run) : text(of: run.overwritten(by: ["output": output])))
    }

    private static let width = 40, tracebackLines = 30

    /// Formats an execution with a timeline of its steps and the reasons why it is waiting.
    static func text(of run: JSONValue) -> String {
        func ms(_ value: JSONValue?) -> UInt64? { value?.string.flatMap { ISOTime.milliseconds($0) } }
        let steps = run["steps"]?.elements ?? []
        let start = ms(run["started_at"]) ?? 0
        let moments = steps.flatMap { [$0["started_at"], $0["completed_at"]] } + [run["completed_at"]]
        let last = moments.compactMap(ms).max() ?? start
        let span = max(1, last - min(start, last))
        func column(_ moment: UInt64) -> Int { Int((moment - min(start, moment)) * UInt64(width) / span) }
        var table = Table(["STEP", "STATUS", "AGENT", "MS", "TIME"], rightAligned: [3])
        for step in steps {
            var (bar, taken) = ("", "")
            if let began = ms(step["started_at"]) {
                let ended = ms(step["completed_at"]) ?? last
                bar =
                    String(repeating: " ", count: column(began))
                    + String(repeating: "━", count: max(1, column(max(began, ended)) - column(began)))
                taken = ms(step["completed_at"]).map { "\($0 - min($0, began))" } ?? ""
            }
            table.add([cell(step["id"]), cell(step["status"]), cell(step["agent_id"]), taken, bar])
        }
        let why = run["waiting"]?.elements ?? []
        let waits = why.map { "\($0["step"]?.plain ?? ""): \($0["why"]?.plain ?? "")" }
        let lines = totalsLines(of: run) + waits + failure(of: run)
        let end = run["error"]?["message"]?.string ?? (run["output"] ?? .null).plain
        return printable(
            "\(run["name"]?.plain ?? "") \(run["id"]?.plain ?? "") is \(cell(workRow(run)["status"]))")
            + "\n" + table.text + lines.map { printable($0) + "\n" }.joined()
            + (run["completed_at"]?.string == nil ? "" : printable(end) + "\n")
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
        modes: ["EXECUTION", "--before [--workflow] [--status]"],
        examples: [("execution delete --before 2026-01-01T00:00:00Z", "delete those that ended before 2026")])
    static var operands: [Operand<Self>] { [Operand("EXECUTION", \.id, "Delete this execution", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("before", "TIME", \.before, "All that ended before this ISO 8601 time", variable: false, Read.text),
            .value("workflow", "NAME", \.workflow, "Only executions of this workflow", variable: false, Read.text),
            .value("status", "STATUS", \.status, "Only executions with this status", variable: false, Read.text),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let matching = Client.Path("/api/executions").query(["end_at": before, "workflow": workflow, "status": status])
        try await options.deleteAll(id.isEmpty ? matching : "/api/executions/\(id)", "execution")
    }
}
