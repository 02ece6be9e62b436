import Kit

extension Console {
    package static let routes: [Endpoint<ConsoleRequest>] = [
        Endpoint(
            method: .get, path: "/api/cluster/views",
            tag: Tag(name: "Cluster and node", label: "cluster", asksWho: false),
            summary: "How each node sees the others",
            about: """
                The node asks its peers, and waits for them at most 0.7 s. `sees` is null for a node that did not answer it.
                Of more than 64 members, it shows some near ones, and those with which something is wrong.
                """,
            answers: [
                .ok(
                    "The members that this node knows.",
                    .object([
                        .required("name", .text(), "The node that was asked."), .required("cluster", .text()),
                        .required("members", .count, "How many there are."),
                        .required("nodes", .array(.named("NodeView"))),
                    ]))
            ], make: { _, _, _ in .views })
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "NodeView",
            schema: .object([
                .required("name", .text()), .required("replica", .text()),
                .orNull("url", .text(), "Where it answers clients."),
                .required("state", .text(choices: states), "What the node that was asked takes it for."),
                .orNull("read", .count, "How many entries it has read, of all logs."),
                .orNull("sees", .map(.text(choices: states)), "What it takes each member for, by replica."),
            ]))
    ]

    private static let states = ["alive", "suspect", "dead", "left"]
}
