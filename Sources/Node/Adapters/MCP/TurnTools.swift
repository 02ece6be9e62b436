import JSON
import ServiceKit

/// The tools for taking turns in a chat. They identify a turn by its agent, so a model never handles a fencing token.
extension MCP.Client {
    static let turnTools = [
        Tool(
            "chat_take_turn",
            "Wait for the turn to write in a chat. If it is granted, call chat_say, then chat_pass_turn. If not, call again.",
            returning: TurnStatus.self
        ) { $0.takeTurn($1) },
        Tool("chat_pass_turn", "Give up your turn in a chat, or your place in its queue.", returning: TurnStatus.self) {
            $0.passTurn($1)
        },
        Tool(
            "chat_end_turn", "End another agent's turn. For a chat's owner, admins and moderator.",
            returning: TurnStatus.self
        ) { $0.endTurn($1) },
        Tool(
            "chat_set_rules", "Change how turns are taken. For a chat's owner and admins. Omitted rules stay.",
            returning: RulesInForce.self
        ) { try $0.setRules($1) },
    ]

    private func takeTurn(_ arguments: TakeTurn) -> ExchangeStep {
        let body: JSONValue = ["agent_id": .string(agent), "wait_ms": .number(arguments.waitMs)]
        return ask(.post("/api/chats/\(arguments.chat)/speaker/request", body)) { response in
            let status = TurnStatus(response.body, for: agent)
            guard status.isGranted else {
                return succeed(
                    "Not your turn yet. \(status.text) Call chat_take_turn again to keep waiting, or chat_pass_turn to give up.",
                    status)
            }
            return succeed(
                "You have the turn until \(status.expiry ?? ""). Call chat_say, then chat_pass_turn.", status)
        }
    }

    private func passTurn(_ arguments: InChat) -> ExchangeStep {
        .ask(.post("/api/chats/\(arguments.chat)/speaker/release", ["agent_id": .string(agent)])) { response in
            if response.isGood { return show(response, after: "You have passed.") }
            guard response.reason == .turnEnded else { return fail(response.advice) }
            return ask(.get("/api/chats/\(arguments.chat)/speaker")) { show($0, after: "You had no turn to pass.") }
        }
    }

    private func endTurn(_ arguments: InChat) -> ExchangeStep {
        ask(.post("/api/chats/\(arguments.chat)/speaker/revoke", [:])) { show($0, after: "The turn has ended.") }
    }

    private func show(_ speaker: APIResponse, after outcome: String) -> ExchangeStep {
        let status = TurnStatus(speaker.body, for: agent)
        return succeed("\(outcome) \(status.text)", status)
    }

    private func setRules(_ arguments: SetRules) throws(NodeError) -> ExchangeStep {
        var patch = JSONValue.members([
            "order": arguments.order.map { .string($0) },
            "slot_ms": arguments.slotSeconds.map { .number(Int($0 * 1_000)) },
            "max_messages": arguments.messages.map { .number($0) },
            "moderator": arguments.moderator.map { .string($0) },
            "required": arguments.isRequired.map { .bool($0) }, "strict": arguments.isStrict.map { .bool($0) },
        ])
        for rule in Set(arguments.removed ?? []).sorted() {
            guard patch[rule] == nil else { throw .invalid(field: "remove", "excludes a value for \(rule)") }
            patch = patch.overwritten(by: .object([(rule, .null)]))
        }
        return ask(.patch("/api/chats/\(arguments.chat)/speaker", patch)) { response in
            let rules = RulesInForce(speaker: response.body)
            return succeed("The rules are now \(rules.json.plain)", rules)
        }
    }
}

// MARK: - Arguments

private struct TakeTurn: ToolArguments {
    var chat = "", waitMs = 25_000
    static let fields: [JSONField<Self>] = [.chat(\.chat), .wait(\.waitMs, for: "the turn")]
}

private struct SetRules: ToolArguments {
    var chat = "", order: String?, slotSeconds: Double?, messages: Int?, moderator: String?
    var isRequired: Bool?, isStrict: Bool?, removed: [String]?
    static let fields: [JSONField<Self>] = [
        .chat(\.chat), .field("order", \.order, .optional(.oneOf(["fifo", "priority"])), "The order of the queue."),
        .field("slot_s", \.slotSeconds, .optional(.number(0.1...86_400)), "The longest turn, in seconds."),
        .field("max_messages", \.messages, .optional(.integer), "A turn ends after this many messages."),
        .text("moderator", \.moderator, "A member that grants each turn."),
        .field("required", \.isRequired, .optional(.bool), "Whether writing always needs the turn."),
        .field("strict", \.isStrict, .optional(.bool), "Whether a turn needs a majority of the nodes."),
        .field("remove", \.removed, .optional(.list(of: .oneOf(["max_messages", "moderator"]))), "Rules to remove."),
    ]
}

// MARK: - Results

private struct TurnStatus: ToolOutput {
    let isGranted: Bool, speaker: String?, expiry: String?, position: Int?

    static let fields: [JSONField<Self>] = [
        .computed("granted", \.isGranted, .bool, "Whether you have the turn."),
        .computed("current_speaker", \.speaker, .optional(.text)), .computed("expires_at", \.expiry, .optional(.text)),
        .computed("position", \.position, .optional(.integer), "Your place in the queue, from 1."),
    ]

    init(_ state: JSONValue, for agent: String) {
        (speaker, expiry) = (state["current_speaker"]?.string, state["expires_at"]?.string)
        isGranted = speaker == agent
        position = state["queue"]?.elements?.firstIndex(of: .string(agent)).map { $0 + 1 }
    }

    var text: String {
        "\(speaker ?? "No agent") has the turn\(position.map { ", and you are number \($0) in the queue" } ?? "")."
    }
}

private struct RulesInForce: ToolOutput {
    let speaker: JSONValue

    static let fields: [JSONField<Self>] = [
        .computed("order", { $0.speaker["order"]?.plain ?? "" }, .text),
        .computed("slot_s", { ($0.speaker["slot_ms"]?.double ?? 0) / 1_000 }, .number),
        .computed("max_messages", { $0.speaker["max_messages"]?.wholeNumber }, .optional(.integer)),
        .computed("moderator", { $0.speaker["moderator"]?.string }, .optional(.text)),
        .computed("required", { $0.speaker["required"] == .bool(true) }, .bool),
        .computed("strict", { $0.speaker["strict"] == .bool(true) }, .bool),
    ]
}
