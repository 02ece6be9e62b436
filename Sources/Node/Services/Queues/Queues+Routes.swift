import Kit

extension Queues {
    private static let tag = Tag(name: "Queue groups", label: "groups", asksWho: false)
    private static let name = Operation.Parameter.path("name", .text(length: 1...128), "The group's name.")
    private static let unknown = Operation.Answer.refusal(404, "There is no such group.")

    package static let routes: [Endpoint<QueuesRequest>] = [
        Endpoint(
            method: .get, path: "/api/groups", tag: tag, summary: "The queue groups",
            about:
                "Options, consumers and counts of each; counts of what was done are this node's own since it started.",
            answers: [
                .ok(
                    "The groups.",
                    .object([
                        .required("groups", .array(.named("Group"))),
                        .required("reachable", .count, "Members that are alive."), .required("members", .count),
                    ]))
            ], headers: ["Hypha-Reachable"], make: { _, _, _ in .groups }),
        Endpoint(
            method: .get, path: "/api/groups/{name}", tag: tag, summary: "One queue group",
            about: "Also its consumers, and for each log which node coordinates it and how far the group is.",
            parameters: [name], answers: [.ok("The group.", .named("Group")), unknown],
            make: { path, _, _ in .group(path["name"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/groups/{name}", tag: tag, summary: "Delete a queue group",
            about: "Its consumers leave. A group made later under that name begins without events.", parameters: [name],
            answers: [.noContent("It is gone."), unknown], make: { path, _, _ in .delete(path["name"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/groups/{name}/ack", tag: tag, summary: "Acknowledge events",
            about: "At any node, whichever handed them out.", parameters: [name],
            body: Operation.Content(schema: .named("EventIDs")),
            answers: [.ok("What was acknowledged.", .named("Settled")), unknown],
            make: { path, _, _ in .ack(path["name"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/groups/{name}/nack", tag: tag, summary: "Give events back",
            about: "They go to another consumer or the same one, at once or after `delay_ms`.", parameters: [name],
            body: Operation.Content(
                schema: .anyOf([oneID + [delay], manyIDs + [delay]].map { .object($0, isOpen: false) })),
            answers: [.ok("What was given back.", .named("Settled")), unknown],
            make: { path, _, _ in .nack(path["name"] ?? "") }),
    ]

    private static let oneID: [Schema.Property] = [.required("id", .uuid, "The event's id.")]
    private static let manyIDs: [Schema.Property] = [.required("ids", .array(.uuid, length: 1...9_999))]
    private static let delay = Schema.Property.maybe("delay_ms", .integer(0...86_400_000), "When to try again.")

    package static let schemas: [NamedSchema] = [
        NamedSchema(name: "EventIDs", schema: .anyOf([oneID, manyIDs].map { .object($0, isOpen: false) })),
        NamedSchema(
            name: "Settled",
            schema: .object([
                .maybe("acked", .count), .maybe("nacked", .count),
                .required("unknown", .array(.uuid), "Ids that were not handed out."),
            ])),
        NamedSchema(
            name: "Group",
            schema: .object([
                .required("group", .text(), "Its name."), .required("filter", .object([])),
                .required("ack_deadline_ms", .count), .required("max_attempts", .count),
                .required("dead_letter_topic", .text()),
                .required("takeover", .text(choices: Takeover.allCases.map(\.rawValue))),
                .required("sharing", .text(choices: Sharing.allCases.map(\.rawValue))), .maybe("created", .time),
                .required("consumers", .count),
                .required("open", .count, "Handed out by the cluster and not acknowledged."),
                .required("in_flight", .count), .required("pending", .count),
                .required("has_more", .boolean(), "More may wait in the log."), .required("delivered", .count),
                .required("acked", .count), .required("redelivered", .count), .required("dead_lettered", .count),
                .maybe("sessions", .array(.named("Consumer"))), .maybe("logs", .array(.named("GroupProgress"))),
            ])),
        NamedSchema(
            name: "Consumer",
            schema: .object([
                .required("node", .text()), .required("replica", .text()), .required("session", .count),
                .required("max_in_flight", .count), .required("in_flight", .count),
            ])),
        NamedSchema(
            name: "GroupProgress",
            schema: .object([
                .required("log", .text()), .maybe("decider", .text(), "The node that coordinates the log."),
                .required("through", .count, "Everything up to there is settled, but for what is open."),
                .required("open", .count),
            ])),
    ]
}
