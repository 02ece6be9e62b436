import CLISupport
import Glibc
import HyphaClient
import JSON

struct MessageSendCommand: AsyncCommand {
    var options = ClientOptions()
    var receiver = "", text = ""
    var sender: String?

    static let page = HelpPage(
        name: "message send", summary: "Send a message to an agent's mailbox, and print its id.",
        examples: [("message send bob 'how far?' --agent ada", "a message from ada to bob")])
    static var operands: [Operand<Self>] {
        [Operand("RECEIVER", \.receiver, "The owner of the mailbox"), Operand("TEXT", \.text, "The message")]
    }
    static var flags: [Flag<Self>] { [actingAgentFlag(\.sender).required] + ClientOptions.flags(\.options) }

    func execute() async throws {
        let body: JSONValue = [
            "sender": .optional(sender), "receiver": .string(receiver), "message_type": "notification",
            "content": .string(text),
        ]
        try await options.post("/api/bus/messages", body)
    }
}

struct MessageReceiveCommand: AsyncCommand {
    var options = ClientOptions()
    var waitMs: UInt64?

    static let page = HelpPage(
        name: "message receive", summary: "Print an agent's waiting messages, and remove them from its mailbox.",
        detail:
            "A message is removed only after it was printed. If the mailbox has dropped some, the command fails once.",
        examples: [("message receive --agent bob", "up to 100 of bob's messages")])
    static var flags: [Flag<Self>] {
        let wait = Flag<Self>.value(
            "wait", "DURATION", \.waitMs, "How long to wait for the first message", default: "0s", variable: false,
            Read.duration(0...600_000))
        return [wait] + ClientOptions.flagsWithAgent(\.options)
    }

    func execute() async throws {
        let unwritable = Problem("standard output is closed or full; the messages stay in the mailbox")
        if isOutputClosed() { throw unwritable }
        try await options.identified(for: Self.self).client.withInbox { inbox in
            for message in try await inbox.receive(wait: .milliseconds(waitMs ?? 0)) {
                let text = "\(cell(message["sender"])): \(message["content"]?.plain ?? "")"
                let output = options.json ? line(message) : printable(text) + "\n"
                guard writeAll(Array(output.utf8), to: STDOUT_FILENO) else { throw unwritable }
            }
            if isOutputClosed() { throw unwritable }
        }
    }
}

struct MessageListCommand: AsyncCommand {
    var options = ClientOptions()
    var agent: String?
    var all = false
    var limit = 100

    static let page = HelpPage(
        name: "message list", summary: "List the latest direct messages, or those that wait in an agent's mailbox.",
        detail: "Listing messages does not remove them from a mailbox.",
        examples: [
            ("message list", "the messages of all agents"), ("message list --agent bob", "bob's mailbox"),
            ("message list --agent bob --all", "all messages that bob sent or received"),
        ])
    static var flags: [Flag<Self>] {
        [
            agentFilterFlag(\.agent, "Only the messages that wait for this agent"),
            .toggle("all", \.all, "Include messages that the agent has sent or already taken", variable: false),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let isHistory = all || agent == nil
        let path: Client.Path = isHistory ? "/api/bus/history" : "/api/bus/peek"
        try await options.list(
            path.query(["agent_id": agent]), "message", limit: limit, isOldestFirst: isHistory,
            ["TIME": "timestamp", "FROM": "sender", "TO": "receiver", "TYPE": "message_type", "MESSAGE": "content"])
    }
}
