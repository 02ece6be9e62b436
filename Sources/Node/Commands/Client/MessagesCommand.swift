import HyphaClient
import CLISupport
import JSON

struct MessagesCommand: AsyncCommand {
    var access = Access()
    var agent = ""
    var all = false
    var words: String?
    var sender: String?
    var limit = 100

    static let page = HelpPage(
        name: "messages", summary: "Show the messages that wait for an agent, or send it one.",
        detail: "The messages stay in the mailbox. The agent itself takes them out.",
        examples: [
            ("messages bob", "what waits for bob"), ("messages bob --all", "what bob sent and got, taken or not"),
            ("messages bob --from ada --send 'how far?'", "ada asks bob"),
        ])
    static var operands: [Operand<Self>] { [Operand("AGENT", \.agent, "The agent whose messages they are")] }
    static var flags: [Flag<Self>] {
        [
            .toggle("all", \.all, "Also those that it has sent or taken", variable: false),
            .value("send", "TEXT", \.words, "Send this to the agent", variable: false, Read.text),
            .value("from", "NAME", \.sender, "Who sends it", variable: false, Read.text),
            limitFlag(\.limit),
        ] + Access.flags(\.access)
    }

    func check() throws(UsageError) {
        if (words == nil) != (sender == nil) {
            throw Self.refusal("--send and --from go together: hypha messages bob --from ada --send 'how far?'")
        }
    }

    func execute() async throws {
        if let words, let sender {
            let body: JSONValue = [
                "sender": .string(sender), "receiver": .string(agent), "message_type": "notification",
                "content": .string(words),
            ]
            return try await access.post("/api/bus/messages", body)
        }
        let path: Client.Path = all ? "/api/bus/history?agent_id=\(agent)" : "/api/bus/peek?agent_id=\(agent)"
        try await access.list(
            path, "message", limit: limit, isOldestFirst: all,
            ["TIME": "timestamp", "FROM": "sender", "TO": "receiver", "TYPE": "message_type", "MESSAGE": "content"])
    }
}
