import CLISupport
import HyphaClient
import JSON

struct ChatSayCommand: TurnTakingCommand {
    var options = ClientOptions()
    var chat = ""
    var text = ""
    var receiver: String?
    var isPrivate = false
    var turn: Int?
    var id: String?

    static let page = HelpPage(
        name: "chat say", summary: "Send a message to a chat, and print its id.",
        detail: "If the agent needs the turn and --turn is not given, it waits for the turn, speaks, and passes it on.",
        examples: [
            ("chat say plans 'On Friday?' --agent ada", "a message for all members"),
            ("chat say plans 'Between us' --to bob --private --agent ada", "one that only bob can read"),
        ])
    static var operands: [Operand<Self>] { [chatOperand(\.chat), Operand("TEXT", \.text, "The message")] }
    static var flags: [Flag<Self>] {
        [
            .value("to", "NAME", \.receiver, "The member to whom it is addressed", variable: false, Read.text),
            .toggle("private", \.isPrivate, "Hide it from all members but that of --to", variable: false),
            turnFlag(\.turn, "Fail if the turn with this token has ended"), idFlag(\.id, of: "message"),
        ] + ClientOptions.flagsWithAgent(\.options)
    }

    func check() throws(UsageError) {
        if isPrivate, receiver == nil { throw Self.usageError("--private needs --to") }
    }

    func execute() async throws {
        let chat = try await options.identified(for: Self.self).chat(chat)
        do { try await say(in: chat, turn: turn) } catch let error as APIError
            where turn == nil && error.has(.turnRequired)
        {
            try await sayInOwnTurn(in: chat)
        }
    }

    private func sayInOwnTurn(in chat: Chat) async throws {
        printError("waiting for the turn in chat \(printable(chat.id))")
        var chat = chat
        // Outlast the failure of the node that grants the turns.
        chat.client.retryTimeout = .seconds(60)
        let token = try await chat.takeTurn()
        do { try await say(in: chat, turn: token) } catch {
            chat.client.retryTimeout = .zero
            // A separate task sends the request even if this one was cancelled.
            await Task { [chat] in _ = try? await chat.passTurn(token) }.value
            throw error
        }
        try await chat.passTurn(token)
    }

    private func say(in chat: Chat, turn: Int?) async throws {
        let message = try await chat.say(.string(text), to: receiver, isPrivate: isPrivate, turn: turn, id: id)
        printOutput(options.json ? line(message) : printable(cell(message["id"])) + "\n")
    }
}

/// The flags `--last` and `--cursor`, which select the first message to print.
struct FeedOptions {
    var last: Int?
    var cursor: String?

    static func flags<Settings>(_ path: WritableKeyPath<Settings, FeedOptions>) -> [Flag<Settings>] {
        [
            .value(
                "last", "COUNT", path.appending(path: \.last), "Start with this many of the newest messages",
                variable: false, Read.integer(0...1_000)),
            .value(
                "cursor", "CURSOR", path.appending(path: \.cursor), "Start after the cursor of an earlier command",
                variable: false, Read.text),
        ]
    }

    var start: Chat.Start? { last.map { .last($0) } ?? cursor.map { .after(cursor: $0) } }

    func check(for command: any Command.Type) throws(UsageError) {
        try command.checkOne(of: ["--last": last != nil, "--cursor": cursor != nil])
    }
}

struct ChatReadCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var feed = FeedOptions()

    static let page = HelpPage(
        name: "chat read", summary: "Print a chat's messages, the oldest first.",
        detail: """
            With --json or --cursor, it ends by printing `cursor: CURSOR` to standard error. Pass that to --cursor, at any
            node, to get the messages that you have not had, including those that a healed partition has brought.
            """,
        examples: [("chat read plans --agent ada", "all messages"), ("chat read plans --last 20", "the newest twenty")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] { FeedOptions.flags(\.feed) + ClientOptions.flagsWithAgent(\.options) }

    func check() throws(UsageError) { try feed.check(for: Self.self) }

    func execute() async throws {
        let chat = options.chat(chat)
        var page = try await chat.read(from: feed.start ?? .beginning)
        options.print(page)
        while page.hasMore {
            page = try await chat.read(from: .after(cursor: page.cursor))
            options.print(page)
        }
        if options.json || feed.cursor != nil { printCursor(page.cursor) }
    }
}

struct ChatFollowCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var feed = FeedOptions()

    static let page = HelpPage(
        name: "chat follow", summary: "Print a chat's new messages, until Ctrl-C.",
        detail: """
            If its node fails, the command continues at the next --node, without losing a message. With --cursor, it prints
            each new cursor to standard error.
            """,
        examples: [
            ("chat follow plans --agent ada", "the messages from now on"),
            ("chat follow plans --last 10", "the last ten first"),
        ])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] { FeedOptions.flags(\.feed) + ClientOptions.flagsWithAgent(\.options) }

    func check() throws(UsageError) { try feed.check(for: Self.self) }

    func execute() async throws {
        let chat = options.chat(chat)
        var page = try await chat.read(from: feed.start ?? .last(0))
        printError("following chat \(printable(chat.id))")
        while true {
            options.print(page)
            if feed.cursor != nil, !page.messages.isEmpty { printCursor(page.cursor) }
            page = try await nextPage(of: chat, after: page.cursor)
        }
    }

    /// Waits for messages, and for a node if none is reachable.
    private func nextPage(of chat: Chat, after cursor: String) async throws -> Chat.Page {
        var backoff = Backoff()
        while true {
            do { return try await chat.read(from: .after(cursor: cursor), wait: .seconds(30)) } catch let error
                where Client.isRetryable(error, isIdempotent: true)
            {
                printError("\(printable("\(error)")); reconnecting")
                try await backoff.wait()
            }
        }
    }
}

struct ChatMarkReadCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var message = ""

    static let page = HelpPage(
        name: "chat mark-read", summary: "Mark a chat's messages as read.",
        examples: [("chat mark-read plans --agent ada", "ada has read everything")])
    static var operands: [Operand<Self>] {
        [
            chatOperand(\.chat),
            Operand(
                "MESSAGE", \.message, "The id of the last message to mark; the newest by default", isOptional: true),
        ]
    }
    static var flags: [Flag<Self>] { ClientOptions.flagsWithAgent(\.options) }

    func execute() async throws {
        let chat = try await options.identified(for: Self.self).chat(chat)
        let last: String? =
            if message.isEmpty { try await chat.read(from: .last(1)).messages.last?["id"]?.string } else { message }
        var count: JSONValue = ["chat_id": .string(chat.id), "unread": 0]
        if let last { count = try await chat.request(.post, "/messages/\(last)/read", retry: .idempotent) }
        printOutput(options.json ? line(count) : "\(cell(count["unread"])) unread\n")
    }
}

extension ClientOptions {
    fileprivate func print(_ page: Chat.Page) {
        if page.hasGap { printError("some messages may be missing, because the cluster no longer stores them") }
        printOutput(page.messages.map(json ? line : messageText).joined())
    }
}

private func messageText(_ message: JSONValue) -> String {
    let receiver = message["to"]?.string.map { " to \($0)" + (message["is_private"] == true ? " (private)" : "") }
    let parties = padded(cell(message["from"]) + (receiver ?? ""), 12)
    return printable("\(cell(message["timestamp"]))  \(parties)  \(message["content"]?.plain ?? "")") + "\n"
}
