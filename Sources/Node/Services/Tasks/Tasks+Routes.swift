import JSON
import Kit

extension Tasks {
    private static let tag = Tag(name: "Tasks", label: "tasks")

    private static let id = Operation.Parameter.path("id", .wanted, "The task's id.")
    private static let task = Schema.named("Task")
    private static let now = Operation.Answer.ok("The task as it is now.", task)
    /// The same, or that a step of a workflow is over.
    private static let over = Operation.Answer.ok(
        "The task as it is now; of a step of a workflow, only how it is.",
        .anyOf([
            task, .object([.required("id", .text()), .required("status", .text(choices: ["completed", "failed"]))]),
        ]))
    private static let refusals: [Operation.Answer] = [
        .refusal(403, "The agent lacks skills, which are named, or may not do this."),
        .refusal(404, "Unknown task or agent."),
        .refusal(409, "Claimed already (by whom, until when), over, or the token is stale."),
        .refusal(
            503, "`strict` and this is the smaller side of a partition, or the node that decides did not answer."),
    ]
    private static let agentID = Schema.Property.orNull("agent_id", .name, "The agent; else whoever asks.")
    private static let token = Schema.Property.required(
        "token", .integer(1...(1 << 53 - 1), about: "What claiming the task gave."))

    private static func action(
        _ word: String, _ summary: String, _ about: String = "", body: [Schema.Property], isRequired: Bool = true,
        answer: Operation.Answer = now, _ make: @escaping @Sendable (String) -> TaskRequest
    ) -> Endpoint<TaskRequest> {
        Endpoint(
            method: .post, path: "/api/tasks/{id}/\(word)", tag: tag, summary: summary, about: about, parameters: [id],
            body: Operation.Content(schema: .object(body, isOpen: false), isRequired: isRequired),
            answers: [answer] + refusals,
            make: { path, _, _ in make(path["id"] ?? "") })
    }

    package static let routes: [Endpoint<TaskRequest>] = [
        Endpoint(
            method: .post, path: "/api/tasks", tag: tag, summary: "Post a task",
            about: "With an `id` of the client's own it may be sent again.",
            body: Operation.Content(schema: .named("NewTask")),
            answers: [
                .created("The task.", task), .ok("It was posted before under this id.", task),
                .refusal(404, "Unknown agent."), .refusal(409, "Another task has this id."),
                .refusal(507, "There are 1,000,000 tasks already."),
            ], make: { _, _, _ in .post }),
        Endpoint(
            method: .get, path: "/api/tasks", tag: tag, summary: "List tasks, the newest first",
            parameters: [
                .query("status", .text(choices: statuses), "Only tasks of this status."),
                .query("skill", .text(), "Only tasks that require this skill."),
                .query("agent_id", .text(), "Only tasks that this agent does, or did last."),
                .query("for", .text(), "Only tasks that are for this agent, and those that it does or did last."),
                .query("before", .text(), "Only tasks older than this: a task's id, a stamp, or a time."),
                .query("limit", .integer(1...Int.max), "At most so many: 100 by default."),
            ], answers: [.ok("Tasks, at most 8 MiB of them.", .array(task))],
            make: { _, query, _ in
                let page = try query.page()
                return .tasks(
                    status: query["status"], skill: query["skill"], agent: query["agent_id"], for: query["for"],
                    before: page.before, limit: page.limit)
            }),
        Endpoint(
            method: .get, path: "/api/tasks/{id}", tag: tag, summary: "Read a task, or wait for its end",
            about:
                "With `wait_ms`, the answer comes once the task is over or its agent asks something, or after that time.",
            parameters: [id, .waiting()], answers: [.ok("The task.", task), .refusal(404, "Unknown task.")],
            make: { path, query, _ in .task(path["id"] ?? "", waitMs: try query.waitMs()) }),
        Endpoint(
            method: .get, path: "/api/tasks/{id}/events", tag: tag, summary: "Follow a task",
            about: """
                What has become of it, what its agent says, and what that is told, the oldest first. Send the `cursor` of the answer \
                with the next request, to any node. With `wait_ms`, the answer comes once there is something new.
                """,
            parameters: [
                id, .query("cursor", .text(), "Only what came after that; everything that is kept by default."),
                .waiting(),
            ],
            answers: [
                .ok(
                    "The events, and the task as it is now.",
                    .object([
                        .required("task", task), .required("events", .array(.named("BusEvent"))),
                        .required("cursor", .text()),
                        .required("more", .boolean(), "Whether more events follow the cursor already."),
                    ])), .refusal(404, "Unknown task."),
            ],
            make: { path, query, _ in
                .events(of: path["id"] ?? "", after: query["cursor"], waitMs: try query.waitMs())
            }),
        Endpoint(
            method: .delete, path: "/api/tasks/{id}", tag: tag, summary: "Cancel a task",
            about: "Whoever posted it may. It stays readable for a week.", parameters: [id], answers: [now] + refusals,
            make: { path, _, _ in .cancel(path["id"] ?? "") }),
        action(
            "claim", "Claim a task",
            "Again by the same agent, it renews the lease. The agent's capabilities and available resources must hold "
                + "all skills that the task requires.",
            body: [agentID, .orNull("lease_ms", .integer(TaskTerms.leases), "Else the task's.")], isRequired: false
        ) { .claim($0) },
        action(
            "input", "Tell the agent that does a task something", "For example what it has asked.",
            body: [
                .orNull("agent_id", .name, "Who says so; else whoever asks."), .maybe("text", .any),
                .maybe("data", .any, "In place of `text`."),
            ]
        ) { .tell($0) },
        action(
            "complete", "Complete a task",
            body: [
                agentID, token,
                .maybe("result", .any, "What came out. Without it, that is what the agent has said (`output`)."),
                .maybe("usage", .any, "What models were asked for it."),
            ], answer: over
        ) { .complete($0) },
        action(
            "fail", "Give up a task", "After a pause it is open again, until it has failed `max_attempts` times.",
            body: [
                agentID, token, .orNull("reason", .name),
                .orNull("lost", .boolean(), "True if the agent is gone: that is no failed attempt."),
                .orNull("retry_after_ms", .integer(0...86_400_000), "For a step of a workflow: when to try again."),
                .orNull("retry", .boolean(), "The same: false if that is of no use."),
            ], answer: over
        ) { .fail($0) },
        action(
            "rate", "Rate who did a task, or who posted it",
            "Whoever posted a completed task rates the work, and whoever did it rates the other one; each once.",
            body: [
                .required("rating", .anyOf([.integer(1...1), .integer(-1...(-1))]), "1 for good, -1 for bad."),
                .orNull("note", .name, "Why; it is shown with the reputation."),
            ]
        ) { .rate($0) },
        action(
            "bids", "Offer to do a task", "While it takes bids (`choose: bids`). A later bid replaces an earlier one.",
            body: [
                agentID, .required("price", .integer(TaskTerms.rewards), "For how many credits; at most the reward."),
                .orNull("note", .name),
            ]
        ) { .bid($0) },
        Endpoint(
            method: .get, path: "/api/agents/{agent_id}/reputation", tag: tag, summary: "How an agent's work was found",
            parameters: [.path("agent_id", .wanted, "The agent's id.")],
            answers: [.ok("Its counters.", .named("Reputation")), .refusal(404, "Unknown agent.")],
            make: { path, _, _ in .reputation(agent: path["agent_id"] ?? "") }),
    ]

    private static let statuses = TaskState.Status.allCases.map(\.rawValue)

    private static let newTerms: [Schema.Property] = [
        .required("description", .text(length: 1...(64 << 10))),
        .orNull("skills_required", .array(.name, length: 0...100)),
        .orNull("deadline", .moment, "Until when it must be done; not in the past."),
        .orNull(
            "assigned_to", .anyOf([.array(.name, length: 0...100), .name]),
            "Only these agents may claim it, or this one."),
        .orNull("lease_ms", .integer(TaskTerms.leases), "How long a claim lasts: 300,000 by default."),
        .orNull("retry_ms", .integer(TaskTerms.retries), "The first pause after a failure: 1,000 by default."),
        .orNull("max_attempts", .integer(TaskTerms.attempts), "3 by default."),
        .orNull("strict", .boolean(), "Claimed only where more than half of the cluster is reachable."),
        .orNull(
            "reward", .integer(TaskTerms.rewards), "Credits for whoever does it, put aside from the poster's account."),
        .orNull(
            "choose", choice,
            "Which agent gets it of those that wait for work: the `best` one by reputation, load and price, one by `signals`, or "
                + "the one that `bids` the least."),
        .orNull("bid_ms", .integer(TaskTerms.biddingTimes), "How long agents may bid: 5,000 by default."),
    ]
    private static let choice = Schema.text(choices: TaskTerms.Choice.allCases.map(\.rawValue))

    private static let terms: [Schema.Property] = [
        .required("description", .text()), .maybe("skills_required", .array(.text())),
        .maybe("deadline", .optional(.text(format: "date-time", about: "Until when it must be done."))),
        .maybe("assigned_to", .array(.text(about: "Only these agents may claim it; later, who does it."))),
        .maybe("lease_ms", .integer(TaskTerms.leases, about: "How long a claim lasts: 300,000 by default.")),
        .maybe("retry_ms", .integer(TaskTerms.retries, about: "The first pause after a failure: 1,000 by default.")),
        .maybe("max_attempts", .integer(TaskTerms.attempts, about: "3 by default.")),
        .maybe("strict", .boolean(about: "Claimed only where more than half of the cluster is reachable.")),
        .required("reward", .count), .required("choose", choice),
        .maybe("bid_ms", .integer(TaskTerms.biddingTimes)),
    ]

    /// What counts for an agent's reputation, and how it is called there.
    static let shownMerits: [(name: String, merit: Merit)] = [
        ("completed", .completed), ("failed", .failed), ("rated_up", .up), ("rated_down", .down), ("fair", .fair),
        ("unfair", .unfair), ("turns_yielded", .yielded), ("turns_overrun", .overran), ("removed_from_chats", .removed),
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "NewTask",
            schema: .object(
                [
                    .orNull("id", .text(length: 1...1_024, pattern: "^[^:]+$")),
                    .orNull("created_by", .name, "An agent; else whoever asks."),
                ] + newTerms)),
        NamedSchema(
            name: "Task",
            schema: .object(
                [
                    .required("id", .text()), .required("created_by", .text()),
                    .required("status", .text(choices: statuses)), .required("created_at", .time),
                    .required("attempt", .integer(about: "Which attempt this is, or was; 0 before the first.")),
                    .required("token", .optional(.integer(about: "The fencing token of the claim, while it lasts."))),
                    .required("lease_until", .optional(.time)), .required("retry_at", .optional(.time)),
                    .required("reason", .optional(.text(about: "Why it is not done, if it was tried."))),
                    .required("question", .any, "What its agent wants to know before it goes on, else null."),
                    .required("result", .any), .required("rating", .optional(.integer(-1...1))),
                    .required("poster_rating", .optional(.integer(-1...1, about: "What the agent says that did it."))),
                    .required(
                        "paid", .optional(.object([.required("agent_id", .text()), .required("amount", .count)])),
                        "Who got the reward."),
                    .required(
                        "bids",
                        .array(
                            .object([
                                .required("agent_id", .text()), .required("price", .count),
                                .required("note", .optional(.text())),
                            ]))),
                    .required("last_updated", .time),
                    .required("decided_by", .text(about: "The name of the node that decides.")),
                ] + terms)),
        NamedSchema(
            name: "Reputation",
            schema: .object(
                [
                    .required("agent_id", .text()),
                    .required("score", .integer(about: "What speaks for the agent, less what speaks against it.")),
                ] + shownMerits.map { .required($0.name, .count) } + [
                    .required("reasons", .array(.named("ReputationReason")), "The last ones, the newest first.")
                ])),
        NamedSchema(
            name: "ReputationReason",
            schema: .object([
                .required("merit", .text(choices: Merit.allCases.map(\.rawValue))),
                .required("about", .text(about: "The task or the chat.")), .maybe("by", .text()),
                .maybe("note", .text()),
                .required("at", .time),
            ])),
    ]
}
