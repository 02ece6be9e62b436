import Engine
import JSON
import Kit

/// What a client can ask about money and tokens.
package enum SpendingRequest: ServiceRequest {
    /// `GET /api/costs/summary`.
    case summary
    /// `GET /api/budgets`.
    case budgets(NamePage)
    /// `POST /api/budgets/{agent}/reserve`; the body is `{model, promptTokens, completionTokens}`.
    case reserve(String)

    package var traits: RequestTraits {
        switch self {
        case .summary: .read
        case .budgets: .list
        case .reserve: .write
        }
    }

    package var needs: [Need] {
        switch self {
        case .summary, .budgets: [.all(.read, .task, ">")]
        case .reserve: [.write(.cluster, "gateway")]
        }
    }
}

extension Spending {
    private static let tag = Tag(name: "Costs and budgets", label: "spending", asksWho: false)

    package static let routes: [Endpoint<SpendingRequest>] = [
        Endpoint(
            method: .get, path: "/api/costs/summary", tag: tag, summary: "What all models have cost",
            about:
                "Counted for good, also of executions that are forgotten. Tokens of models without a price are in `unpricedTokens`.",
            answers: [.ok("In dollars.", .named("CostSummary"))], make: { _, _, _ in .summary }),
        Endpoint(
            method: .get, path: "/api/budgets", tag: tag, summary: "What agents may still spend",
            about: "Of those with a budget: the context `budgets` has `{usd, tokens, per}` for each.",
            parameters: NamePage.parameters,
            answers: [
                .ok(
                    "The budgets.",
                    .array(
                        .object([
                            .required("agent", .text()),
                            .required("per", .text(choices: Budget.Period.allCases.map(\.rawValue))),
                            .maybe("usd", .number()), .maybe("usdLeft", .number()), .maybe("tokens", .integer()),
                            .maybe("tokensLeft", .integer()),
                        ])))
            ], make: { _, query, _ in .budgets(try NamePage(query)) }),
        Endpoint(
            method: .post, path: "/api/budgets/{agent}/reserve", tag: tag,
            summary: "Put aside what a question may cost",
            about: "For gateways: it needs `write cluster gateway`. `POST /api/costs` returns the unused amount.",
            parameters: [.path("agent", .wanted, "Whose budget.")],
            body: Operation.Content(
                schema: .object(
                    [
                        .required("model", .name), .orNull("promptTokens", .integer(Usage.reportable)),
                        .orNull("completionTokens", .integer(Usage.reportable)),
                    ], isOpen: false)),
            answers: [
                .ok("Put aside; without an `id` the agent has no budget.", .object([.maybe("id", .text())])),
                .refusal(429, "So much is not left."),
            ], make: { path, _, _ in .reserve(path["agent"] ?? "") }),
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "CostSummary",
            schema: .object([
                .required("total", .number()), .required("totalTokens", .count), .required("executionCount", .count),
                .required("unpricedTokens", .count), .required("byModel", .object([])),
                .required("byAgent", .object([])),
                .required("byDay", .object([])),
            ]))
    ]
}
