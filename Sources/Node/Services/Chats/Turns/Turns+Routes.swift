import Kit

extension Turns {
    private static let tag = Tag(name: "Turns", label: "turns")

    private static let chat = Operation.Parameter.path("id", .wanted, "The chat's id.")
    private static let agentID = Schema.Property.orNull("agent_id", .name, "The agent; by default the one that asks.")
    private static let refusals: [Operation.Answer] = [
        .refusal(403, "Not a member, or the role has no right to this."), .refusal(404, "Unknown chat or agent."),
        .refusal(409, "Another agent has the turn (which, until when), or the token is stale."),
        .refusal(503, "`strict` and this is the smaller side of a partition, or the coordinator did not answer."),
    ]

    private static func action(
        _ word: String, _ summary: String, _ about: String, body: [Schema.Property],
        _ make: @escaping @Sendable (String) -> TurnRequest
    ) -> Endpoint<TurnRequest> {
        Endpoint(
            method: .post, path: "/api/chats/{id}/speaker/\(word)", tag: tag, summary: summary, about: about,
            parameters: [chat], body: Operation.Content(schema: .object(body, isOpen: false), isRequired: false),
            answers: [.ok("The agent that has the turn now, and those that wait.", .named("Speaker"))] + refusals,
            make: { path, _, _ in make(path["id"] ?? "") })
    }

    package static let routes: [Endpoint<TurnRequest>] = [
        Endpoint(
            method: .get, path: "/api/chats/{id}/speaker", tag: tag, summary: "Which agent has the turn in a chat",
            about: "As far as the asked node has read.", parameters: [chat],
            answers: [
                .ok("The agent that has the turn, until when, and those that wait.", .named("Speaker")),
                .refusal(404, "Unknown chat."),
            ], make: { path, _, _ in .speaker(chat: path["id"] ?? "") }),
        Endpoint(
            method: .patch, path: "/api/chats/{id}/speaker", tag: tag, summary: "Change how turns are taken",
            about: "The owner and admins may. `moderator: null` removes the moderator.", parameters: [chat],
            body: Operation.Content(schema: .named("TurnRules")),
            answers: [.ok("The rules as they are now.", .named("Speaker"))] + refusals,
            make: { path, _, _ in .setRules(chat: path["id"] ?? "") }),
        action(
            "request", "Ask for the turn",
            "Without a moderator, the agent gets the turn when it is free and all before it in the queue have had "
                + "it. The request may be repeated.",
            body: [
                agentID,
                .orNull(
                    "priority", .integer(0...10, about: "10 comes first where the order is `priority`; 5 by default.")),
            ]
        ) { .ask(chat: $0) },
        action(
            "grant", "Grant the turn", "The moderator, the owner and admins may.",
            body: [.orNull("agent_id", .name, "The agent that gets it; by default the next one in the queue.")]
        ) { .grant(chat: $0) },
        action(
            "release", "Give the turn back", "Or, without a token, stop waiting for it.",
            body: [agentID, .orNull("token", .integer(1...(1 << 53 - 1), about: "The token of the turn."))]
        ) { .release(chat: $0) },
        action("revoke", "Take the turn away", "The moderator, the owner and admins may.", body: []) {
            .revoke(chat: $0)
        },
    ]

    private static let order = Schema.text(choices: ["fifo", "priority"])

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "TurnRules",
            schema: .object(
                [
                    .orNull("order", order), .orNull("slot_ms", .integer(100...86_400_000)),
                    .orNull("moderator", .name),
                    .orNull("required", .boolean()), .orNull("strict", .boolean()),
                    .orNull("max_messages", .integer(TurnRules.messageCounts)),
                ], isOpen: false)),
        NamedSchema(
            name: "Speaker",
            schema: .object([
                .required("chat_id", .text()),
                .required("current_speaker", .optional(.text(about: "The agent that has the turn."))),
                .required("token", .optional(.integer(about: "The fencing token of its grant."))),
                .required("until", .optional(.time)),
                .required("queue", .array(.text(about: "An agent that waits, the next first."))),
                .required(
                    "waiting",
                    .array(
                        .object([
                            .required("agent_id", .text()), .required("priority", .integer()),
                            .required("requested_at", .time),
                        ]))),
                .required("last_updated", .optional(.time)),
                .required("decided_by", .text(about: "The name of the coordinator.")),
                .maybe("agent_id", .text(about: "The agent that asked for the turn.")),
                .maybe("granted", .boolean(about: "Whether it has the turn now.")),
                .maybe("position", .optional(.integer(about: "Its position in the queue, from 1 on."))),
                .maybe(
                    "order", .text(choices: ["fifo", "priority"], about: "Which agent is next: `fifo` by default.")),
                .maybe("slot_ms", .integer(100...86_400_000, about: "How long a turn lasts: 60,000 by default.")),
                .maybe("moderator", .optional(.text(about: "The member that grants turns; none by default."))),
                .maybe(
                    "max_messages",
                    .optional(
                        .integer(
                            TurnRules.messageCounts, about: "After so many messages a turn ends; no bound by default."))
                ),
                .maybe("required", .boolean(about: "Nobody speaks without the turn, not even while nobody has it.")),
                .maybe(
                    "strict",
                    .boolean(about: "Turns are granted only where more than half of the cluster is reachable.")),
            ])),
    ]
}
