import CLISupport
import HyphaClient
import JSON

struct WorkflowListCommand: AsyncCommand {
    var options = ClientOptions()

    static let page = HelpPage(
        name: "workflow list", summary: "List the workflows.", examples: [("workflow list", "with their steps")])
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.list("/api/workflows", "workflow", ["WORKFLOW": "name", "STEPS": "steps.id"])
    }
}

struct WorkflowShowCommand: AsyncCommand {
    var options = ClientOptions()
    var name = ""

    static let page = HelpPage(
        name: "workflow show", summary: "Show a workflow as a graph.",
        examples: [("workflow show report", "its steps"), ("workflow show report --json", "its definition")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The workflow's name")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        let definition = try await options.client.request(.get, "/api/workflows/\(name)")
        printOutput(options.json ? line(definition) : Self.graph(of: definition))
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

struct WorkflowSetCommand: AsyncCommand {
    var options = ClientOptions()
    var name = "", file = ""

    static let page = HelpPage(
        name: "workflow set", summary: "Create a workflow, or replace its definition.",
        examples: [("workflow set report report.json", "define the workflow report")])
    static var operands: [Operand<Self>] {
        [Operand("NAME", \.name, "The workflow's name"), Operand("FILE", \.file, "The definition, as JSON")]
    }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        let definition: JSONValue
        do { definition = try JSONValue(Array(ProcessEnvironment.current.readFile(file).utf8)) } catch {
            throw Problem("\(file): \(error)")
        }
        let stored = try await options.client.request(.put, "/api/workflows/\(name)", body: definition)
        printOutput(options.json ? line(stored) : "\(printable(stored["message"]?.plain ?? ""))\n")
    }
}

struct WorkflowRunCommand: AsyncCommand {
    var options = ClientOptions()
    var name = ""
    var input: JSONValue = [:]
    var key: String?

    static let page = HelpPage(
        name: "workflow run", summary: "Run a workflow, and show its execution.",
        detail: "The exit code is 0 if the execution has completed, and 1 otherwise.",
        examples: [("workflow run report '{\"topic\":\"ants\"}'", "run it and print the result")])
    static var operands: [Operand<Self>] {
        [
            Operand("NAME", \.name, "The workflow's name"),
            Operand(
                "INPUT", \.input, "Its input, as JSON; by default {}", isOptional: true,
                Read.json(example: #"'{"topic":"ants"}'"#)),
        ]
    }
    static var flags: [Flag<Self>] { [concurrencyKeyFlag(\.key)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        let (client, task) = options.starting()
        let id = Client.randomID()
        let body: JSONValue = [
            "id": .string(id), "input": input, "concurrency_key": .optional(key), "for_task": .optional(task),
        ]
        let run: JSONValue
        do {
            run = try await client.request(.post, "/api/workflows/\(name)/execute", body: body, retry: .idempotent)
        } catch {
            if (error as? APIError)?.status ?? 0 >= 500 || (error as? ConnectionError)?.mayHaveBeenReceived == true {
                printError("the workflow may have started; before you run it again, see `hypha execution show \(id)`")
            }
            throw error
        }
        await ExecutionText.show(run, options)
        guard run["status"]?.string == "completed" else { throw ExitCode.failure }
    }
}

struct WorkflowDeleteCommand: AsyncCommand {
    var options = ClientOptions()
    var name = ""

    static let page = HelpPage(
        name: "workflow delete", summary: "Delete a workflow's definition.",
        examples: [("workflow delete report", "delete the workflow report")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.name, "The workflow's name")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws { try await options.client.request(.delete, "/api/workflows/\(name)") }
}
