import HyphaClient
import CLISupport
import JSON

struct ChatsCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var words: String?
    var limit = 100
    var creates = false, joins = false, leaves = false, showsMembers = false, endsTurn = false
    var topic: String?
    var others: [String] = []

    static let page = HelpPage(
        name: "chats", summary: "List chats, read or post messages, or create, join or leave a chat.",
        examples: [
            ("chats --agent ada", "list ada's chats"), ("chats plans --limit 20", "show the last twenty messages"),
            ("chats plans --agent ada --create --with bob", "create a chat that ada owns"),
            ("chats plans --agent cy --join", "join it as cy"),
            ("chats plans --agent ada --say 'on friday?'", "post a message as ada"),
            ("chats plans --end-turn", "take the turn from the current speaker"),
        ])
    static var operands: [Operand<Self>] { [Operand("CHAT", \.chat, "The chat with this id", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("agent", "NAME", \.options.agent, "The agent to act as", Read.text),
            .value("say", "TEXT", \.words, "Send this message to the chat", variable: false, Read.text),
            limitFlag(\.limit),
            .toggle("members", \.showsMembers, "Show the members and their roles", variable: false),
            .toggle("create", \.creates, "Create a group chat that any agent may join", variable: false),
            .value("topic", "TEXT", \.topic, "The topic of the new chat", variable: false, Read.text),
            .list("with", "NAME,…", \.others, "Further members of the new chat", variable: false, Read.text),
            .toggle("join", \.joins, "Join the chat", variable: false),
            .toggle("leave", \.leaves, "Leave the chat", variable: false),
            .toggle("end-turn", \.endsTurn, "End the current turn, as an operator, owner or admin", variable: false),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        if chat.isEmpty {
            let path = Client.Path("/api/chats").query(["agent_id": options.agent])
            return try await options.list(
                path, "chat", limit: limit,
                ["CHAT": "id", "TOPIC": "topic", "MEMBERS": "participants", "LAST MESSAGE": "last_activity_at"])
        }
        if creates || joins || leaves || showsMembers { return try await changeMembers() }
        if endsTurn { return try await endTurn() }
        let messages: Client.Path = "/api/chats/\(chat)/messages"
        if let words, let agent = options.agent {
            return try await options.post(messages, ["from": .string(agent), "content": .string(words)])
        }
        try await options.list(
            messages, "message", limit: limit, isOldestFirst: true,
            ["TIME": "timestamp", "FROM": "from", "MESSAGE": "content"])
    }

    private func endTurn() async throws {
        // It is not repeated after a lost response, because it would then end the next agent's turn too.
        let turn = try await options.client.request(.post, "/api/chats/\(chat)/speaker/revoke", body: [:])
        guard !options.json else { return printOutput(line(turn)) }
        printOutput(printable("the turn has ended; \(turn["current_speaker"]?.string ?? "nobody") has it now") + "\n")
    }

    /// Makes the change, if any, and shows the members.
    private func changeMembers() async throws {
        let (client, agent, path) = (options.client, options.agent ?? "", "/api/chats/\(chat)" as Client.Path)
        if creates {
            let body = JSONValue.members([
                "id": .string(chat), "chat_type": "group", "topic": topic.map { .string($0) },
                "participants": .texts([agent] + others.filter { $0 != agent }),
            ])
            try await client.request(.post, "/api/chats", body: body, retry: .idempotent)
        } else if joins {
            try await client.request(.put, "\(path)/members/\(agent)", body: [:])
        } else if leaves {
            // The agent may no longer read the chat.
            try await client.request(.delete, "\(path)/members/\(agent)")
            return printOutput(options.json ? "" : printable("\(agent) has left \(chat)") + "\n")
        }
        let found = try await client.request(.get, path)
        guard !options.json else { return printOutput(line(found)) }
        var table = Table(["MEMBER", "ROLE"])
        for member in (found["participants"]?.elements ?? []).map(\.plain).sorted() {
            table.add([member, cell(found["access_rights"]?[member])])
        }
        printOutput(table.text)
    }
}
