import Engine
import JSON
import Kit

/// What a client can ask about the credits of agents.
package enum AccountRequest: ServiceRequest {
    /// `GET /api/accounts`: in the order of the agents' ids, those behind `after`.
    case accounts(after: String?, limit: Int)
    /// `GET /api/accounts/{agent_id}`.
    case account(String)
    /// `GET /api/accounts/{agent_id}/statement`: the newest first.
    case statement(String, before: String?, limit: Int)
    /// `POST /api/accounts/{agent_id}/grants`; the body is `{amount, note, id}`.
    case grant(String)
    /// `POST /api/accounts/{agent_id}/transfers`; the body is `{to, amount, note, id}`.
    case transfer(String)

    package var needs: [Need] {
        switch self {
        case .accounts: [.read(.agent)]
        case .account(let agent), .statement(let agent, _, _): [.read(.agent, agent)]
        case .grant: [.manage("accounts")]
        case .transfer(let agent): [.act(as: agent)]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .accounts, .statement: .list
        case .account: .read
        case .grant, .transfer: .write
        }
    }
}

extension Accounts {
    private static let tag = Tag(name: "Accounts", label: "accounts")
    private static let agent = Operation.Parameter.path("agent_id", .wanted, "Whose account.")
    private static let account = Operation.Answer.ok("The account as it is now.", .named("Account"))
    private static let unknown = Operation.Answer.refusal(404, "Unknown agent.")
    private static let entry: [Schema.Property] = [
        .required("amount", .integer(amounts)), .orNull("note", .name),
        .orNull("id", .uuid, "Your own: the same request again moves nothing."),
    ]

    package static let routes: [Endpoint<AccountRequest>] = [
        Endpoint(
            method: .get, path: "/api/accounts", tag: tag, summary: "What agents have",
            about: "In the order of their ids, those that ever had something.",
            parameters: [
                .query("after", .text(), "Only agents whose ids follow this one: the next page."),
                .limit(default: Paging.defaultLimit),
            ], answers: [.ok("The accounts.", .array(.named("Account")))],
            make: { _, query, _ in .accounts(after: query["after"], limit: try query.page().limit) }),
        Endpoint(
            method: .get, path: "/api/accounts/{agent_id}", tag: tag, summary: "What an agent has", parameters: [agent],
            answers: [account, unknown], make: { path, _, _ in .account(path["agent_id"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/accounts/{agent_id}/statement", tag: tag,
            summary: "What an agent has earned and spent",
            about:
                "The newest first, as long as events are kept. The same comes as events on the topic `AccountEvents`.",
            parameters: [
                agent, .query("before", .text(), "Only entries older than this: an entry's id, a stamp or a time."),
                .limit(default: Paging.defaultLimit),
            ], answers: [.ok("The entries.", .array(.named("AccountEntry"))), unknown], headers: ["Hypha-More"],
            make: { path, query, _ in
                let page = try query.page()
                return .statement(path["agent_id"] ?? "", before: page.before, limit: page.limit)
            }),
        Endpoint(
            method: .post, path: "/api/accounts/{agent_id}/grants", tag: tag, summary: "Give an agent new credits",
            about: "Operators may. No other credits are ever made.", parameters: [agent],
            body: Operation.Content(schema: .object(entry, isOpen: false)),
            answers: [account, .refusal(403, "Only operators may."), unknown],
            make: { path, _, _ in .grant(path["agent_id"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/accounts/{agent_id}/transfers", tag: tag, summary: "Pay another agent",
            parameters: [agent],
            body: Operation.Content(schema: .object([.required("to", .name, "Who gets it.")] + entry, isOpen: false)),
            answers: [
                account, .refusal(403, "The request comes from another agent."), unknown,
                .refusal(409, "The account has too little, or nodes hold the credits that are not reachable."),
            ], make: { path, _, _ in .transfer(path["agent_id"] ?? "") }),
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "Account",
            schema: .object([
                .required("agent_id", .text()), .required("balance", .integer()),
                .required("granted", .count, "What operators gave it."),
                .maybe("spendable_here", .count, "So much the asked node can spend although it reaches no other one."),
                .maybe(
                    "waiting", .map(.count),
                    "The credits that absent nodes hold, by replica. They wait for the node, or for `hypha members remove`."
                ),
            ])),
        NamedSchema(
            name: "AccountEntry",
            schema: .object([
                .required("id", .uuid), .required("amount", .integer(), "Below zero for what was spent."),
                .required("balance", .integer(), "As the node knew it that wrote this."),
                .required("reason", .text(choices: Reason.Kind.allCases.map(\.rawValue))),
                .maybe("other", .text(), "The other agent."), .maybe("task", .text()), .maybe("note", .text()),
                .required("timestamp", .time),
            ])),
    ]
}
