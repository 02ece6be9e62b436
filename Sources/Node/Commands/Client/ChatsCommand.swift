import HyphaClient
import CLISupport
import JSON

struct ChatsCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var words: String?
    var limit = 100

    static let page = HelpPage(
        name: "chats", summary: "List chats, show a chat's messages, or post a message.",
        modes: ["[CHAT] [--agent] [--limit]", "CHAT --agent --say"],
        examples: [
            ("chats --agent ada", "list ada's chats"), ("chats plans --limit 20", "show the last twenty messages"),
            ("chats plans --agent ada --say 'on friday?'", "post a message as ada"),
        ])
    static var operands: [Operand<Self>] { [Operand("CHAT", \.chat, "The chat with this id", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("agent", "NAME", \.options.agent, "The agent to act as", Read.text),
            .value("say", "TEXT", \.words, "Send this message to the chat", variable: false, Read.text),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        if chat.isEmpty {
            let path = Client.Path("/api/chats").query(["agent_id": options.agent])
            return try await options.list(
                path, "chat", limit: limit,
                ["CHAT": "id", "TOPIC": "topic", "MEMBERS": "participants", "LAST MESSAGE": "last_activity_at"])
        }
        let messages: Client.Path = "/api/chats/\(chat)/messages"
        if let words, let agent = options.agent {
            return try await options.post(messages, ["from": .string(agent), "content": .string(words)])
        }
        try await options.list(
            messages, "message", limit: limit, isOldestFirst: true,
            ["TIME": "timestamp", "FROM": "from", "MESSAGE": "content"])
    }
}
