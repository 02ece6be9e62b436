import CLISupport
import HyphaClient
import JSON

struct ChatTakeTurnCommand: TurnTakingCommand {
    var options = ClientOptions()
    var chat = ""
    var timeoutMs: UInt64?

    static let page = HelpPage(
        name: "chat take-turn", summary: "Wait for the turn to speak, and print its token.",
        detail: """
            The agent keeps the turn until hypha chat pass-turn, or for the chat's slot, a minute by default. After --timeout
            or Ctrl-C, it leaves the queue and the command fails.
            """,
        examples: [("chat take-turn debate --agent ada --timeout 30s", "wait for up to 30 seconds")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] {
        let timeout = Flag<Self>.value(
            "timeout", "DURATION", \.timeoutMs, "How long to wait", default: "no limit", variable: false,
            Read.duration(0...86_400_000))
        return [timeout] + ClientOptions.flagsWithAgent(\.options)
    }

    func execute() async throws {
        var chat = try await options.identified(for: Self.self).chat(chat)
        // Fail at once if no node is reachable. After that, outlast the failure of the node that grants the turns.
        try await chat.request(.get, "/speaker")
        chat.client.retryTimeout = .seconds(60)
        // Later commands speak in this turn.
        chat.holder = nil
        guard let token = try await chat.takeTurn(timeout: timeoutMs.map { .milliseconds($0) }) else {
            throw Problem("the turn did not come within \(durationText(timeoutMs ?? 0)); the agent has left the queue")
        }
        printOutput(options.json ? line(["chat_id": .string(chat.id), "token": JSONValue(token)]) : "\(token)\n")
    }
}

struct ChatPassTurnCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    var turn: Int?

    static let page = HelpPage(
        name: "chat pass-turn", summary: "Pass the agent's turn on, or leave the queue.",
        detail: "It is no error if the turn is already over.",
        examples: [("chat pass-turn debate --agent ada", "let the next agent speak")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] {
        [turnFlag(\.turn, "Pass only the turn with this token")] + ClientOptions.flagsWithAgent(\.options)
    }

    func execute() async throws {
        var chat = try await options.identified(for: Self.self).chat(chat)
        chat.holder = nil
        try await chat.passTurn(turn)
        options.showSpeaker(try await chat.request(.get, "/speaker"))
    }
}

struct ChatEndTurnCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""

    static let page = HelpPage(
        name: "chat end-turn", summary: "End the current speaker's turn, as an operator, owner, admin or moderator.",
        examples: [("chat end-turn debate", "take the turn from an agent that has stopped")])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] { ClientOptions.flagsWithAgent(\.options) }

    func execute() async throws {
        // It is not repeated after a lost response, because it would then end the next agent's turn too.
        options.showSpeaker(try await options.chat(chat).request(.post, "/speaker/revoke", body: [:]))
    }
}

struct ChatSetRulesCommand: AsyncCommand {
    var options = ClientOptions()
    var chat = ""
    // Nil keeps a rule, and JSON null removes it.
    var order: JSONValue?, maximumMessages: JSONValue?, moderator: JSONValue?
    var slotMs: UInt64?
    var isRequired: Bool?, isStrict: Bool?

    static let page = HelpPage(
        name: "chat set-rules", summary: "Change how a chat's members take turns, and show the rules.",
        detail: "Rules that you do not name stay as they are. The owner, admins and operators may change them.",
        examples: [
            ("chat set-rules debate --required --slot 10m", "every message needs a turn, of up to ten minutes"),
            ("chat set-rules debate --required=false --moderator ''", "lift two rules"),
        ])
    static var operands: [Operand<Self>] { [chatOperand(\.chat)] }
    static var flags: [Flag<Self>] {
        let orders: [(String, JSONValue?)] = [("fifo", "fifo"), ("priority", "priority")]
        return [
            .value("order", "fifo|priority", \.order, "The order of the queue", variable: false, Read.choice(orders)),
            .value(
                "slot", "DURATION", \.slotMs, "The maximum length of a turn", variable: false,
                Read.duration(100...86_400_000)),
            .value(
                "max-messages", "COUNT", \.maximumMessages, "End a turn after this many messages; '' for no limit",
                variable: false, readCount),
            .value(
                "moderator", "NAME", \.moderator, "The member that grants each turn; '' for none", variable: false,
                readName),
            .toggle("required", \.required, "Require the turn for every message; =false lifts it", variable: false),
            .toggle("strict", \.strict, "Allow only one speaker even in a partition; =false lifts it", variable: false),
        ] + ClientOptions.flagsWithAgent(\.options)
    }

    private var required: Bool {
        get { isRequired ?? false }
        set { isRequired = newValue }
    }

    private var strict: Bool {
        get { isStrict ?? false }
        set { isStrict = newValue }
    }

    private static func readCount(_ text: String) throws(BadValue) -> JSONValue? {
        .some(text.isEmpty ? JSONValue.null : JSONValue(try Read.integer(1...10_000)(text)))
    }

    private static func readName(_ text: String) throws(BadValue) -> JSONValue? {
        .some(text.isEmpty ? JSONValue.null : JSONValue.string(text))
    }

    func execute() async throws {
        let changes = JSONValue.members([
            "order": order, "slot_ms": slotMs.map { JSONValue(Int($0)) }, "max_messages": maximumMessages,
            "moderator": moderator, "required": isRequired.map { .bool($0) }, "strict": isStrict.map { .bool($0) },
        ])
        let state = try await options.chat(chat).request(.patch, "/speaker", body: changes)
        options.show(JSONValue.object(turnRules.map { ($0, state[$0] ?? .null) }))
    }
}

/// The fields of a chat's speaker state that are rules.
let turnRules = ["order", "slot_ms", "max_messages", "moderator", "required", "strict"]

/// A command that may wait for a turn. Ctrl-C cancels it instead of killing it, so that the agent leaves the queue.
protocol TurnTakingCommand: AsyncCommand {}

extension TurnTakingCommand {
    func run() throws {
        let signals = StopSignals()
        do {
            try blockingWait(unless: { signals.wait(milliseconds: 0) }, { try await execute() })
        } catch is CancellationError {
            throw Problem("interrupted; the agent no longer waits for the turn")
        }
    }
}

func turnFlag<Settings>(_ path: WritableKeyPath<Settings, Int?>, _ summary: String) -> Flag<Settings> {
    .value("turn", "TOKEN", path, summary, variable: false, Read.integer(0...Int.max))
}

extension ClientOptions {
    fileprivate func showSpeaker(_ state: JSONValue) {
        let text = printable("\(state["current_speaker"]?.string ?? "nobody") has the turn now")
        printOutput(json ? line(state) : text + "\n")
    }
}
