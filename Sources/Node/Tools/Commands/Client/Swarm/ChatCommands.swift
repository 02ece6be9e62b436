import CLISupport
import HyphaClient
import JSON

struct ChatListCommand: AsyncCommand {
    var options = ClientOptions()
    var member: String?
    var limit = 100

    static let page = HelpPage(
        name: "chat list", summary: "List chats, the newest first.",
        examples: [("chat list", "all chats that you can see"), ("chat list --agent ada", "ada's chats")])
    static var flags: [Flag<Self>] { [agentFilterFlag(\.member), limitFlag(\.limit)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        try await options.list(
            Client.Path("/api/chats").query(["agent_id": member]), "chat", limit: limit,
            ["CHAT": "id", "TOPIC": "topic", "MEMBERS": "participants", "LAST MESSAGE": "last_activity_at"])
    }
}

struct ChatShowCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""

    static let page = HelpPage(
        name: "chat show", summary: "Show a chat's topic, who has the turn, who waits for it, and the rules.",
        examples: [("chat show debate", "who speaks, and who is next?")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] { ClientOptions.flagsWithAgent(\.options) }

    func execute() async throws {
        let chat = options.chat(chat)
        let (details, turns) = (try await chat.request(.get), try await chat.request(.get, "/speaker"))
        let about: [(String, JSONValue)] = ["id", "topic"].map { ($0, details[$0] ?? .null) }
        let state: [(String, JSONValue)] = (["current_speaker", "queue"] + turnRules).map { ($0, turns[$0] ?? .null) }
        options.show(JSONValue.object(about + state))
    }
}

/// The flags that describe a new chat.
struct NewChatOptions {
    var topic: String?
    var members: [String] = []
    var isInviteOnly = false

    static func flags<Settings>(_ path: WritableKeyPath<Settings, NewChatOptions>) -> [Flag<Settings>] {
        [
            .value("topic", "TOPIC", path.appending(path: \.topic), "The new chat's topic", variable: false, Read.text),
            .list("with", "NAME,…", path.appending(path: \.members), "Further members", variable: false, Read.text),
            .toggle(
                "invite-only", path.appending(path: \.isInviteOnly), "Let only its owner and admins add members",
                variable: false),
        ]
    }

    var isEmpty: Bool { topic == nil && members.isEmpty && !isInviteOnly }

    var json: JSONValue {
        ["topic": .optional(topic), "participants": .texts(members), "join": isInviteOnly ? "invite" : "open"]
    }
}

struct ChatCreateCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var settings = NewChatOptions()

    static let page = HelpPage(
        name: "chat create", summary: "Create a group chat that the agent owns.",
        detail: "It fails if another chat has the id. The agent is registered if necessary.",
        examples: [("chat create plans --agent ada --with bob --topic Friday", "a chat of ada and bob")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] { NewChatOptions.flags(\.settings) + ClientOptions.flagsWithAgent(\.options) }

    func execute() async throws {
        let chat = try await options.identified(for: Self.self).chat(chat)
        try await chat.create(with: settings.json)
        try await options.showMembers(of: chat)
    }
}

struct ChatJoinCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var creates = false
    var settings = NewChatOptions()

    static let page = HelpPage(
        name: "chat join", summary: "Join a chat. With --create, create it if there is none.",
        detail: "Any number of agents may do this at once, at any nodes. The agent is registered if necessary.",
        examples: [
            ("chat join plans --agent cy", "join an existing chat"),
            ("chat join lab --create --agent ada", "join it, or else create it"),
        ])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] {
        [.toggle("create", \.creates, "Create the chat if there is none", variable: false)]
            + NewChatOptions.flags(\.settings) + ClientOptions.flagsWithAgent(\.options)
    }

    func check() throws(UsageError) {
        guard creates || settings.isEmpty else {
            throw Self.usageError("--topic, --with and --invite-only need --create")
        }
    }

    func execute() async throws {
        let chat = try await options.identified(for: Self.self).chat(chat)
        try await chat.join(orCreateWith: creates ? .some(settings.json) : .none)
        try await options.showMembers(of: chat)
    }
}

struct ChatMembersCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""

    static let page = HelpPage(
        name: "chat members", summary: "List a chat's members, their roles, and whether they are present.",
        examples: [("chat members plans", "who is in the chat?")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] { ClientOptions.flagsWithAgent(\.options) }

    func execute() async throws { try await options.showMembers(of: options.chat(chat)) }
}

struct ChatAddCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var member = ""
    var role: String?

    static let page = HelpPage(
        name: "chat add", summary: "Add an agent to a chat, or change its role.",
        examples: [
            ("chat add plans cy --agent ada", "ada adds cy"),
            ("chat add plans cy --role admin --agent ada", "make cy an admin"),
        ])
    static var operands: [Operand<Self>] { [chatOperand(\.chat), Operand("NAME", \.member, "The agent to add")] }
    static var flags: [Flag<Self>] {
        let role = Flag<Self>.value(
            "role", "ROLE", \.role, "owner, admin, member or guest", default: "member", variable: false,
            Read.choice(["owner", "admin", "member", "guest"].map { ($0, Optional($0)) }))
        return [role] + ClientOptions.flagsWithAgent(\.options)
    }

    func execute() async throws {
        let body = JSONValue.members(["role": role.map { .string($0) }])
        let added = try await options.chat(chat).request(.put, "/members/\(member)", body: body)
        let text = printable("\(member) has the role \(cell(added["role"])) in \(cell(added["chat_id"]))")
        printOutput(options.json ? line(added) : text + "\n")
    }
}

struct ChatRemoveCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var member = ""

    static let page = HelpPage(
        name: "chat remove", summary: "Remove a member from a chat.",
        detail: "It cannot join again, until the owner or an admin adds it.",
        examples: [("chat remove plans cy --agent ada", "ada removes cy")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat), Operand("NAME", \.member, "The agent to remove")] }
    static var flags: [Flag<Self>] { ClientOptions.flagsWithAgent(\.options) }

    func execute() async throws {
        try await options.chat(chat).request(.delete, "/members/\(member)")
        options.confirm("\(member) was removed from \(chat)")
    }
}

struct ChatLeaveCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""

    static let page = HelpPage(
        name: "chat leave", summary: "Leave a chat.", examples: [("chat leave plans --agent bob", "bob leaves")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] { ClientOptions.flagsWithAgent(\.options) }

    func execute() async throws {
        let options = try await options.identified(for: Self.self)
        let agent = options.agent ?? ""
        try await options.chat(chat).request(.delete, "/members/\(agent)")
        options.confirm("\(agent) has left \(chat)")
    }
}

extension ClientOptions {
    fileprivate func showMembers(of chat: Chat) async throws {
        let members = try await chat.members().sorted { cell($0["agent_id"]) < cell($1["agent_id"]) }
        let columns: Columns = ["MEMBER": "agent_id", "ROLE": "role", "PRESENT": "present"]
        printOutput(json ? members.map(line).joined() : tableText(members, columns))
    }
}
