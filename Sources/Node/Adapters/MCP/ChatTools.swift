import JSON
import ServiceKit

/// The tools for joining a chat and writing in it.
extension MCP.Client {
    static let chatTools = [
        Tool(
            "chat_join", "Join a group chat. You must do so before you read it or write in it.",
            returning: Membership.self
        ) { try $0.join($1) },
        Tool("chat_say", "Write a message in a chat.", returning: SentMessage.self) { $0.say($1) },
        Tool(
            "chat_members", "List a chat's members, their roles and whether they are present.",
            returning: ToolPage<MemberRow>.self, isReadOnly: true
        ) { $0.listMembers($1) },
        Tool("chat_leave", "Leave a chat.", returning: ChatID.self) { $0.leave($1) },
    ]

    // MARK: - Joining

    private func join(_ arguments: JoinChat) throws(NodeError) -> ExchangeStep {
        guard arguments.creates || arguments.topic == nil && arguments.members == nil && arguments.isOpen else {
            throw .invalid(field: "create", "must be true with topic, members or open, which describe a new chat")
        }
        return ask(registration()) { _ in
            enter(arguments.chat) { missing in arguments.creates ? create(arguments) : fail(missing.advice) }
        }
    }

    private func create(_ arguments: JoinChat) -> ExchangeStep {
        let chat = JSONValue.members([
            "id": .string(arguments.chat), "created_by": .string(agent), "topic": arguments.topic.map { .string($0) },
            "join": arguments.isOpen ? "open" : "invite", "participants": arguments.members.map { .texts($0) },
        ])
        return .ask(.post("/api/chats", chat)) { creation in
            // If another agent was faster, this node has its chat by now.
            guard creation.isGood || creation.reason == .chatExists else { return fail(creation.advice) }
            return enter(arguments.chat) { fail($0.advice) }
        }
    }

    private func enter(_ chat: String, ifMissing: @escaping @Sendable (APIResponse) -> ExchangeStep) -> ExchangeStep {
        .ask(.put("/api/chats/\(chat)/members/\(agent)", [:])) { response in
            guard response.isGood else { return response.isAbsent ? ifMissing(response) : fail(response.advice) }
            let role = response.body["role"]?.plain ?? ""
            return succeed(
                "You are in the chat \"\(chat)\" with the role \(role). Call chat_read with `last` to see earlier messages.",
                Membership(chat: chat, role: role))
        }
    }

    private func leave(_ arguments: InChat) -> ExchangeStep {
        ask(.delete("/api/chats/\(arguments.chat)/members/\(agent)")) { _ in
            succeed("You have left the chat.", ChatID(chat: arguments.chat))
        }
    }

    // MARK: - Writing

    /// The message carries no token, so the node checks only who has the turn now.
    func say(_ arguments: Say) -> ExchangeStep {
        let message = JSONValue.members([
            "id": key.map { .string($0) }, "from": .string(agent), "content": .string(arguments.content),
            "to": arguments.addressee.map { .string($0) }, "is_private": .bool(arguments.isPrivate),
        ])
        return ask(.post("/api/chats/\(arguments.chat)/messages", message)) {
            succeed("Sent.", SentMessage(id: $0.body["id"]?.plain ?? ""))
        }
    }

    // MARK: - Members

    private func listMembers(_ arguments: ListMembers) -> ExchangeStep {
        list(
            MemberRow.self, at: "/api/chats/\(arguments.chat)/members", cursor: arguments.cursor,
            ifEmpty: "The chat has no members.")
    }
}

// MARK: - Arguments

extension JSONField {
    static func chat(_ path: Path<String>) -> Self { required("chat", path, .text, "The chat's id.") }
}

struct InChat: ToolArguments {
    var chat = ""
    static let fields: [JSONField<Self>] = [.chat(\.chat)]
}

private struct JoinChat: ToolArguments {
    var chat = "", creates = false, topic: String?, isOpen = true, members: [String]?
    static let fields: [JSONField<Self>] = [
        .chat(\.chat), .field("create", \.creates, .bool, "Create the chat if it does not exist."),
        .text("topic", \.topic, "The subject of a new chat."),
        .field("open", \.isOpen, .bool, "Whether any agent may join a new chat."),
        .texts("members", \.members, "The other members of a new chat."),
    ]
}

struct Say: ToolArguments {
    var chat = "", content = "", addressee: String?, isPrivate = false
    static let fields: [JSONField<Self>] = [
        .chat(\.chat), .required("content", \.content, .text, "The message."),
        .text("to", \.addressee, "The member that you address."),
        .field("private", \.isPrivate, .bool, "Only that member can read it."),
    ]
}

private struct ListMembers: ToolArguments {
    var chat = "", cursor: String?
    static let fields: [JSONField<Self>] = [.chat(\.chat), .cursor(\.cursor)]
}

// MARK: - Results

private struct ChatID: ToolOutput {
    let chat: String
    static let fields: [JSONField<Self>] = [.computed("chat_id", \.chat, .text)]
}

private struct Membership: ToolOutput {
    let chat: String, role: String
    static let fields: [JSONField<Self>] = [.computed("chat_id", \.chat, .text), .computed("role", \.role, .text)]
}

private struct MemberRow: ToolRow {
    let name: String, role: String, isPresent: Bool

    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.name, .text), .computed("role", \.role, .text),
        .computed("present", \.isPresent, .bool),
    ]

    init(listed member: JSONValue) {
        (name, role) = (member["agent_id"]?.plain ?? "", member["role"]?.plain ?? "")
        isPresent = member["present"] == .bool(true)
    }

    var line: String { "\(name) (\(role), \(isPresent ? "present" : "absent"))" }
}
