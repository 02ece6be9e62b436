import HyphaClient
import CLISupport
import JSON

struct MessagesCommand: AsyncCommand {
    var options = ClientOptions()
    var agent = ""
    var all = false
    var words: String?
    var sender: String?
    var limit = 100

    static let page = HelpPage(
        name: "messages", summary: "Show the messages in an agent's mailbox, or send it one.",
        detail: "Showing messages does not remove them from the mailbox.",
        modes: ["AGENT [--all] [--limit]", "AGENT --from --send"],
        examples: [
            ("messages bob", "show bob's mailbox"),
            ("messages bob --all", "show all messages that bob sent or received"),
            ("messages bob --from ada --send 'how far?'", "send a message from ada to bob"),
        ])
    static var operands: [Operand<Self>] { [Operand("AGENT", \.agent, "The owner of the mailbox")] }
    static var flags: [Flag<Self>] {
        [
            .toggle("all", \.all, "Include messages that the agent has sent or already taken", variable: false),
            .value("send", "TEXT", \.words, "Send this message to the agent", variable: false, Read.text),
            .value("from", "NAME", \.sender, "With --send: the sender", variable: false, Read.text),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        if let words, let sender {
            let body: JSONValue = [
                "sender": .string(sender), "receiver": .string(agent), "message_type": "notification",
                "content": .string(words),
            ]
            return try await options.post("/api/bus/messages", body)
        }
        let path: Client.Path = all ? "/api/bus/history?agent_id=\(agent)" : "/api/bus/peek?agent_id=\(agent)"
        try await options.list(
            path, "message", limit: limit, isOldestFirst: all,
            ["TIME": "timestamp", "FROM": "sender", "TO": "receiver", "TYPE": "message_type", "MESSAGE": "content"])
    }
}
