import Kit

/// A door for the clients of another protocol.
enum Door: Sendable {
    /// The Model Context Protocol.
    case mcp
    /// The same: a client ends a session, of which no node knows.
    case endOfSession
    /// Agent2Agent: a message to an agent, or with nil to the cluster.
    case a2a(agent: String?)
    /// The card of an agent, or of the cluster.
    case card(agent: String?)
    /// All cards.
    case cards
}

extension Route {
    private static let mcp = Tag(name: "Other protocols", label: "mcp")
    private static let a2a = Tag(name: "Other protocols", label: "a2a")
    private static let agent = Operation.Parameter.path("agent", .name, "The agent's name.")
    private static let cardPath = "/.well-known/agent-card.json"

    /// One request of JSON-RPC 2.0.
    private static let call = Operation.Content(
        schema: .object([
            .required("jsonrpc", .text(choices: ["2.0"])), .required("method", .text()), .maybe("id", .any),
            .maybe("params", .any),
        ]))
    private static let reply = Schema.object([
        .required("jsonrpc", .text()), .required("id", .any), .maybe("result", .any), .maybe("error", .object([])),
    ])
    private static let answers: [Operation.Answer] = [
        .ok("The answer, or an event stream that ends with it.", reply),
        Operation.Answer(status: 202, about: "It was a notification."),
        Operation.Answer(status: 400, about: "The request is not as the protocol wants it.", schema: .object([])),
        Operation.Answer(status: 404, about: "There is no such method.", schema: .object([])),
    ]
    private static let card = Operation.Answer.ok("The card.", .object([.required("name", .text())]))

    static let doors: [Endpoint<Route>] = [
        Endpoint(
            method: .post, path: "/mcp", tag: mcp, summary: "The Model Context Protocol",
            about:
                "For clients of all revisions up to 2026-07-28, without sessions: each request may go to another node.",
            body: call, answers: answers, make: { _, _, _ in .door(.mcp) }),
        Endpoint(
            method: .delete, path: "/mcp", tag: mcp, summary: "End a session, which nothing depends on",
            answers: [.noContent("It is over.")], make: { _, _, _ in .door(.endOfSession) }),
        Endpoint(
            method: .get, path: "/.well-known/oauth-protected-resource", tag: mcp, summary: "How to prove who you are",
            about: "RFC 9728.", answers: [.ok("What is known of that.", .object([.required("resource", .text())]))],
            make: { _, _, _ in .protection }),
        Endpoint(
            method: .get, path: "/.well-known/oauth-protected-resource/mcp", tag: mcp,
            summary: "The same, for `/mcp` alone",
            answers: [.ok("What is known of that.", .object([.required("resource", .text())]))],
            make: { _, _, _ in .protection }),
        Endpoint(
            method: .get, path: "/a2a", tag: a2a, summary: "The cards of all agents",
            answers: [.ok("The cluster's first.", .object([.required("agents", .array(.object([])))]))],
            make: { _, _, _ in .door(.cards) }),
        Endpoint(
            method: .post, path: "/a2a", tag: a2a, summary: "Agent2Agent, to whoever can do it",
            about: "The skill that it takes stands in `metadata.skill`.", body: call, answers: answers,
            make: { _, _, _ in .door(.a2a(agent: nil)) }),
        Endpoint(
            method: .post, path: "/a2a/{agent}", tag: a2a, summary: "Agent2Agent, to one agent",
            about: "Versions 1.x and 0.3. The agent need not know the protocol: it gets a task.", parameters: [agent],
            body: call, answers: answers, make: { path, _, _ in .door(.a2a(agent: path["agent"] ?? "")) }),
        Endpoint(
            method: .get, path: "/a2a/{agent}" + cardPath, tag: a2a, summary: "An agent's card", parameters: [agent],
            answers: [card, .refusal(404, "There is no such agent.")],
            make: { path, _, _ in .door(.card(agent: path["agent"] ?? "")) }),
        Endpoint(
            method: .get, path: cardPath, tag: a2a, summary: "The cluster's card", answers: [card],
            make: { _, _, _ in .door(.card(agent: nil)) }),
        Endpoint(
            method: .get, path: "/a2a" + cardPath, tag: a2a, summary: "The same, below the cluster's endpoint",
            answers: [card], make: { _, _, _ in .door(.card(agent: nil)) }),
    ]
}
