import CLISupport
import HyphaClient
import JSON

struct PromptAgentListCommand: AsyncCommand {
    var options = ClientOptions()
    var limit = 100

    static let page = HelpPage(
        name: "prompt-agent list", summary: "List the prompt agents.",
        examples: [("prompt-agent list", "with their models and prompts")])
    static var flags: [Flag<Self>] { [limitFlag(\.limit)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.list(
            "/api/prompt-agents", "prompt agent", limit: limit,
            ["AGENT": "agent_id", "MODEL": "model", "PROMPT": "system_prompt"])
    }
}

struct PromptAgentShowCommand: AsyncCommand {
    var options = ClientOptions()
    var agent = ""

    static let page = HelpPage(
        name: "prompt-agent show", summary: "Show a prompt agent's settings.",
        examples: [("prompt-agent show poet", "one setting per line")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.agent, "The agent's name")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws { try await options.show("/api/prompt-agents/\(agent)") }
}

struct PromptAgentSetCommand: AsyncCommand {
    var options = ClientOptions()
    var agent = ""
    var model: String?, system: String?, temperature: Double?, maximumTokens: Int?

    static let page = HelpPage(
        name: "prompt-agent set", summary: "Create a prompt agent, or change some of its settings.",
        detail:
            "A prompt agent is a model and a system prompt, which a gateway runs. A change keeps the other settings.",
        examples: [("prompt-agent set poet --model small --system 'Answer in verse.'", "create the agent poet")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.agent, "The agent's name")] }
    static var flags: [Flag<Self>] {
        [
            .value("model", "NAME", \.model, "Set the model; required for a new agent", variable: false, Read.text),
            .value("system", "TEXT", \.system, "Set the system prompt", variable: false, { $0 }),
            .value(
                "temperature", "NUMBER", \.temperature, "Set the temperature", variable: false,
                Read.decimal("a number from 0 to 2") { (0...2).contains($0) }),
            .value(
                "max-tokens", "COUNT", \.maximumTokens, "Set the length limit of a response", variable: false,
                Read.integer(1...1 << 31)),
        ] + ClientOptions.flags(\.options)
    }

    private var changes: JSONValue {
        .members([
            "model": model.map { .string($0) }, "system_prompt": system.map { .string($0) },
            "temperature": temperature.map { JSONValue($0) }, "max_tokens": maximumTokens.map { JSONValue($0) },
        ])
    }

    func check() throws(UsageError) {
        guard changes == [:] else { return }
        throw Self.usageError("a setting is missing; add --model, --system, --temperature or --max-tokens")
    }

    func execute() async throws {
        let (client, path) = (options.client, "/api/prompt-agents/\(agent)" as Client.Path)
        var known: JSONValue = [:]
        do { known = try await client.request(.get, path) } catch let error as APIError where error.isAbsent {
            guard model != nil else {
                throw Problem("there is no prompt agent \(printable(agent)); add --model to create it")
            }
        }
        options.show(try await client.request(.put, path, body: known.overwritten(by: changes)))
    }
}

struct PromptAgentDeleteCommand: AsyncCommand {
    var options = ClientOptions()
    var agent = ""

    static let page = HelpPage(
        name: "prompt-agent delete", summary: "Delete a prompt agent.",
        examples: [("prompt-agent delete poet", "delete the agent poet")])
    static var operands: [Operand<Self>] { [Operand("NAME", \.agent, "The agent's name")] }
    static var flags: [Flag<Self>] { ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.client.request(.delete, "/api/prompt-agents/\(agent)")
        options.confirm("\(agent) is deleted")
    }
}
