import JSON
import Kit

extension Attention {
    private static let tag = Tag(name: "Attention", label: "attention")
    private static let dialogueID = Operation.Parameter.path(
        "dialogue_id", .name, "The dialogue's id, for example a chat's; 1 to 1,024 bytes.")
    private static let queue = Schema.named("Attention")

    package static let routes: [Endpoint<AttentionRequest>] = [
        Endpoint(
            method: .get, path: "/api/agents/{agent_id}/attention", tag: tag,
            summary: "An agent's dialogues, the most urgent first", parameters: [Agents.agentID],
            answers: [.ok("Its queue and its focus.", queue), Agents.notYourself, Agents.unknown],
            make: { path, _, _ in .queue(agent: path["agent_id"] ?? "") }),
        Endpoint(
            method: .put, path: "/api/agents/{agent_id}/attention/{dialogue_id}", tag: tag,
            summary: "Add a dialogue, or say how much it matters",
            about: "Members that the body does not name stay as they are; null stands for the default.",
            parameters: [Agents.agentID, dialogueID], body: Operation.Content(schema: .named("DialogueDraft")),
            answers: [
                .ok("The queue.", queue), .created("The queue with the new dialogue.", queue), Agents.notYourself,
                Agents.unknown, .refusal(409, "The agent has 1,000 dialogues already."),
            ],
            make: { path, _, _ in .set(agent: path["agent_id"] ?? "", dialogue: path["dialogue_id"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/agents/{agent_id}/attention/{dialogue_id}", tag: tag,
            summary: "Drop a dialogue", parameters: [Agents.agentID, dialogueID],
            answers: [.noContent("It is gone."), Agents.notYourself, .refusal(404, "No such agent or dialogue.")],
            make: { path, _, _ in .drop(agent: path["agent_id"] ?? "", dialogue: path["dialogue_id"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/agents/{agent_id}/attention/next", tag: tag,
            summary: "Turn to the most urgent of the other dialogues",
            about: """
                Keeps the `state` of the dialogue that the agent leaves, and gives back that of the next. Published as \
                `AgentStatusUpdated` with `currentFocus`.
                """,
            parameters: [Agents.agentID],
            body: Operation.Content(schema: .object([.maybe("state", .any)], isOpen: false), isRequired: false),
            answers: [
                .ok("The dialogue with its state, and the queue.", queue), Agents.notYourself, Agents.unknown,
                .refusal(409, "There is no dialogue whose state could be kept."),
            ],
            make: { path, _, _ in .next(agent: path["agent_id"] ?? "") }),
    ]

    private static let importance = Schema.number(0...10, about: "0 to 10, 5 by default.")
    private static let relation = Schema.number(0...1, about: "0 to 1, 0.5 by default.")

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "DialogueDraft",
            schema: .object(
                [
                    .orNull("importance", importance), .orNull("relation", relation), .orNull("deadline", .moment),
                    .orNull("last_interaction", .moment), .maybe("state", .any),
                ], isOpen: false)),
        NamedSchema(
            name: "Dialogue",
            schema: .object([
                .required("dialogue_id", .text()), .required("priority", .number(0...10)),
                .required("last_interaction", .time), .required("importance", importance),
                .required("deadline", .optional(.time)), .required("relation", relation),
                .maybe("unread", .integer(0...Int.max, about: "Of a chat: messages that the agent has not read.")),
                .maybe("state", .any),
            ])),
        NamedSchema(
            name: "Attention",
            schema: .object([
                .required("agent_id", .text()), .required("current_focus", .optional(.text())),
                .maybe("dialogue", .optional(.named("Dialogue"))),
                .required("attention_queue", .array(.named("Dialogue"))),
                .required("last_updated", .optional(.time)),
            ])),
    ]
}
