import HyphaClient
import CLISupport
import JSON

struct ChatsCommand: AsyncCommand {
    var access = Access()
    var chat = ""
    var words: String?
    var limit = 100

    static let page = HelpPage(
        name: "chats", summary: "List chats, show what is said in one, or say something there.",
        examples: [
            ("chats --agent ada", "those that ada is in"), ("chats plans --limit 20", "its last twenty messages"),
            ("chats plans --agent ada --say 'on friday?'", "ada speaks"),
        ])
    static var operands: [Operand<Self>] { [Operand("CHAT", \.chat, "The chat with this id", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("agent", "NAME", \.access.agent, "The agent that asks or speaks", Read.text),
            .value("say", "TEXT", \.words, "Send this message to the chat", variable: false, Read.text),
            limitFlag(\.limit),
        ] + Access.flags(\.access)
    }

    func check() throws(UsageError) {
        if words != nil, chat.isEmpty || access.agent == nil {
            throw Self.refusal("--say needs a chat and --agent, for example hypha chats plans --agent ada --say hello")
        }
    }

    func execute() async throws {
        if chat.isEmpty {
            let path = Client.Path("/api/chats").query(["agent_id": access.agent])
            return try await access.list(
                path, "chat", limit: limit,
                ["CHAT": "id", "TOPIC": "topic", "MEMBERS": "participants", "LAST MESSAGE": "last_activity_at"])
        }
        let messages: Client.Path = "/api/chats/\(chat)/messages"
        if let words, let agent = access.agent {
            return try await access.post(messages, ["from": .string(agent), "content": .string(words)])
        }
        try await access.list(
            messages, "message", limit: limit, isOldestFirst: true,
            ["TIME": "timestamp", "FROM": "from", "MESSAGE": "content"])
    }
}
