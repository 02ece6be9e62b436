import Engine
import JSON
import ServiceKit

/// A request that the coordinator of a chat's turns decides.
protocol TurnRequest: JSONRecord {
    var chat: Name { get }
    /// Converts the request to an input for the decider. `actor` is the calling agent or, for an operator, the node's
    /// name.
    func input(_ rules: TurnRules, by caller: Caller, actor: Name) throws(NodeError) -> TurnDecider.Input
    /// The fields of `Speaker` that the request repeats.
    var fixed: FixedFields { get }
    /// How long the request waits for the turn, in milliseconds.
    var waitMs: Int { get }
}

extension TurnRequest {
    var fixed: FixedFields { FixedFields() }
    var waitMs: Int { 0 }
}

private struct RulesPatch: TurnRequest {
    var chat: Name = "", order: TurnRules.Order?, slotMs: UInt64?, moderator: Name??
    var required: Bool?, strict: Bool?, messages: Int??, fixed = FixedFields()

    static let requestSchemaName: String? = "TurnRules"
    static let fields: [JSONField<Self>] = [
        .chat(\.chat), .field("order", \.order, .optional(.choice)),
        .field("slot_ms", \.slotMs, .optional(TurnRules.slot)),
        .field("moderator", \.moderator, .optional(.nullable(.name))), .field("required", \.required, .optional(.bool)),
        .field("strict", \.strict, .optional(.bool)),
        .field("max_messages", \.messages, .optional(.nullable(TurnRules.messageCount))),
        .fixed(["current_speaker", "queue"], \.fixed).refusingNull,
        .readOnly(Speaker.fieldNames + ["last_updated"]),
    ]

    func input(_ old: TurnRules, by caller: Caller, actor: Name) -> TurnDecider.Input {
        let rules = TurnRules(
            order: order ?? old.order, slotMs: slotMs ?? old.slotMs, moderator: moderator ?? old.moderator,
            required: required ?? old.required, strict: strict ?? old.strict, messages: messages ?? old.messages)
        return .setRules(rules, by: actor)
    }
}

private struct RequestTurn: TurnRequest {
    var chat: Name = "", agent: Name?, priority = TurnState.defaultPriority, waitMs = 0, holder: Name?

    static let fields: [JSONField<Self>] = [
        .chat(\.chat), .field("agent_id", \.agent, .optional(.name), "The calling agent by default."),
        .field("priority", \.priority, .integer(TurnState.priorities), "10 comes first if the order is `priority`."),
        .waitMs(\.waitMs), .turnHolder(\.holder),
    ]

    func input(_ rules: TurnRules, by caller: Caller, actor: Name) throws(NodeError) -> TurnDecider.Input {
        guard let agent = try caller.agent(or: agent, "agent_id") else {
            throw .invalid(field: "agent_id", "required, the agent that wants to speak")
        }
        return .ask(agent, priority: priority, holder: holder)
    }
}

private struct GrantTurn: TurnRequest {
    var chat: Name = "", agent: Name?

    static let fields: [JSONField<Self>] = [
        .chat(\.chat), .field("agent_id", \.agent, .optional(.name), "The next agent in the queue by default."),
    ]

    func input(_ rules: TurnRules, by caller: Caller, actor: Name) -> TurnDecider.Input { .grant(agent, by: actor) }
}

private struct Release: TurnRequest {
    var chat: Name = "", agent: Name?, token: FencingToken?, holder: Name?

    static let fields: [JSONField<Self>] = [
        .chat(\.chat), .field("agent_id", \.agent, .optional(.name), "The calling agent by default."),
        .field("token", \.token, .optional(.record), "The token of the turn."), .turnHolder(\.holder),
    ]

    func input(_ rules: TurnRules, by caller: Caller, actor: Name) throws(NodeError) -> TurnDecider.Input {
        .release(try caller.agent(or: agent, "agent_id"), token, holder: holder)
    }
}

private struct Revoke: TurnRequest {
    var chat: Name = ""

    static let fields: [JSONField<Self>] = [.chat(\.chat)]

    func input(_ rules: TurnRules, by caller: Caller, actor: Name) -> TurnDecider.Input { .revoke(by: actor) }
}

struct Speaker: JSONView {
    struct Asker: Sendable {
        let agent: Name, holder: Name?
    }

    private struct Place: JSONView {
        let waiting: TurnState.Waiting

        static let fields: [JSONField<Self>] = [
            .computed("agent_id", \.waiting.agent, .anyName), .computed("priority", \.waiting.priority, .integer),
            .computed("requested_at", \.waiting.sinceMs, .time),
        ]
    }

    let chat: Name, state: TurnState, holder: TurnGrant?, coordinator: String
    /// The client that requested the turn. Set only in the response to such a request.
    var asker: Asker?

    static let schemaName: String? = "Speaker"
    static let fields: [JSONField<Self>] = [
        .computed("chat_id", \.chat, .anyName),
        .computed("current_speaker", \.holder?.agent, .optional(.anyName), "The agent that has the turn."),
        .computed("token", \.holder?.token, .optional(.record), "The fencing token of its grant."),
        .computed("expires_at", \.holder?.lease.untilMs, .optional(.time)),
        .computed("queue", { $0.state.queue.map(\.agent) }, .list(of: .anyName), "The waiting agents, the next first."),
        .computed("waiting", { $0.state.queue.map(Place.init) }, .record), .inline(computed: \.state.rules),
        .computed("updated_at", { $0.state.updatedMs > 0 ? $0.state.updatedMs : nil }, .optional(.time)),
        .computed("decided_by", \.coordinator, .text, "The name of the coordinating node."),
        .computed("agent_id", \.asker?.agent, .optional(.anyName), "The agent that has requested the turn.")
            .omittingNull,
        .computed("granted", \.isGranted, .optional(.bool), "Whether it has the turn now.").omittingNull,
        .computed("position", \.position, .optional(.nullable(.integer)), "Its position in the queue, from 1."),
    ]

    /// Whether the asker's agent is in the queue, or its turn still awaits a majority.
    var isAskerWaiting: Bool {
        guard let asker, isGranted == false else { return false }
        return state.place(of: asker.agent) != nil || state.proposal?.agent == asker.agent
    }

    private var isGranted: Bool? { asker.map { holder?.isFor($0.agent, holder: $0.holder) == true } }
    private var position: Int?? { asker.map { state.position(of: $0.agent).map { $0 + 1 } } }
}

extension Turns {
    private static let tag = Tag("Turns")

    private static func decided<Request: TurnRequest>(
        _: Request.Type, _ method: Method, _ suffix: String, _ summary: String, about: String,
        traits: RequestTraits = .write, audit: Audit
    ) -> Route<Self> {
        Route(
            method, "/api/chats/{id}/speaker" + suffix, summary, about: about, tag: tag, needs: [.write(.chat, "{id}")],
            traits: traits,
            statuses: [
                200: "The current speaker, the queue and the rules.",
                403: "The agent is not a member, or its role does not allow this.", 404: "Unknown chat or agent.",
                409:
                    "Another agent has the turn, the agent is not present, or the token, `current_speaker` or `queue` is stale.",
                503:
                    "The chat is `strict` and this node is on the minority side of a partition, or the coordinator did "
                    + "not respond.",
            ], audit: audit,
            coordinated: Coordination<Self, Request, Speaker>(
                by: { try locate($1, $2) },
                confirm: { turns, request, _, tx in try turns.confirm(request, &tx) })
        ) { try $0.decide($1, &$2) }
    }

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/chats/{id}/speaker", "Get the agent that has the turn",
            about: "Reads this node's replica, which may lag behind the coordinator.",
            tag: tag, needs: [.read(.chat, "{id}")],
            statuses: [200: "The current speaker, the queue and the rules.", 404: "Unknown chat."]
        ) { try show($1, $2) },
        decided(
            RulesPatch.self, .patch, "", "Change how turns are taken",
            about: "For the owner and admins. `moderator: null` removes the moderator.",
            audit: .unlessOwn("turn_rules.changed")),
        decided(
            RequestTurn.self, .post, "/request", "Request the turn",
            about:
                "Without a moderator, the agent gets the turn when it is free and all present agents before it in the "
                + "queue have had it. With `wait_ms`, the response comes when the agent has the turn or has left the "
                + "queue, or else after that time, with the agent still in the queue. The request may be repeated.",
            audit: .exempt(.work)),
        decided(
            GrantTurn.self, .post, "/grant", "Grant the turn", about: "For the moderator, the owner and admins.",
            audit: .exempt(.work)),
        decided(
            Release.self, .post, "/release", "Release the turn",
            about: "Without a token, a waiting agent leaves the queue.",
            traits: .end, audit: .exempt(.work)),
        decided(
            Revoke.self, .post, "/revoke", "Revoke the turn", about: "For the moderator, the owner and admins.",
            traits: .end, audit: .exempt(.work)),
    ]
}
