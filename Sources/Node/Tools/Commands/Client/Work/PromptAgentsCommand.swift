import CLISupport
import HyphaClient
import JSON

struct PromptAgentsCommand: AsyncCommand {
    var options = ClientOptions()
    var agent = ""
    var model: String?, system: String?, temperature: Double?, maximumTokens: Int?
    var limit = 100
    var deletes = false

    static let page = HelpPage(
        name: "prompt-agents", summary: "List prompt agents, or show, create, change or delete one.",
        detail:
            "A prompt agent is a model and a system prompt, which a gateway runs. A change keeps the other settings.",
        modes: ["[--limit]", "AGENT [--model] [--system] [--temperature] [--max-tokens]", "AGENT --delete"],
        examples: [
            ("prompt-agents poet --model small --system 'Answer in verse.'", "create the agent poet"),
            ("prompt-agents", "list them"),
        ])
    static var operands: [Operand<Self>] { [Operand("AGENT", \.agent, "The agent with this id", isOptional: true)] }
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
            .toggle("delete", \.deletes, "Delete the agent", variable: false), limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        guard !agent.isEmpty else {
            return try await options.list(
                "/api/prompt-agents", "prompt agent", limit: limit,
                ["AGENT": "agent_id", "MODEL": "model", "PROMPT": "system_prompt"])
        }
        let (client, path) = (options.client, "/api/prompt-agents/\(agent)" as Client.Path)
        if deletes {
            try await client.request(.delete, path)
            return printOutput(options.json ? "" : "\(printable(agent)) is deleted\n")
        }
        let changes = JSONValue.members([
            "model": model.map { .string($0) }, "system_prompt": system.map { .string($0) },
            "temperature": temperature.map { JSONValue($0) }, "max_tokens": maximumTokens.map { JSONValue($0) },
        ])
        guard changes != [:] else { return try await options.show(path) }
        var known: JSONValue = [:]
        do { known = try await client.request(.get, path) } catch let error as APIError where error.isAbsent {
            guard model != nil else {
                throw Problem("there is no prompt agent \(printable(agent)); add --model to create it")
            }
        }
        options.show(try await client.request(.put, path, body: known.overwritten(by: changes)))
    }
}
