import CRDT
import Engine
import JSON
import Kit

extension Spending {
    package static let tag = Tag("Costs and budgets", label: "spending", readsAgent: false)

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/costs/summary", "Sum up the costs of all models",
            about: "Includes executions that were deleted. Tokens of models without a price are in `unpriced_tokens`.",
            tag: tag, needs: [.all(.read, .task, ">")], statuses: [200: "The costs in dollars."]
        ) { (_, _: NoInput, tx) in .ok(try CostSummary(tx)) },
        Route(
            .get, "/api/budgets", "List budgets and their remainders",
            about: "The context `budgets` has `{usd, tokens, per}` for each agent with a budget.", tag: tag,
            needs: [.all(.read, .task, ">")], statuses: [200: "The budgets."]
        ) { (_, page: Page<Name>, tx) in try budgets(page, tx) },
        Route(
            .post, "/api/budgets/{agent_id}/reserve", "Reserve the expected cost of a model call",
            about: "For gateways: it needs `write cluster gateway`. `POST /api/costs` returns the unused amount.",
            tag: tag, needs: [.write(.cluster, "gateway")],
            statuses: [200: "The reservation. It has no `id` if the agent has no budget.", 429: "Too little is left."]
        ) { try $0.reserve($1, &$2) },
    ]

    struct Estimate: JSONRecord {
        var agent: Name = "", usage = Usage()

        static let fields: [JSONField<Self>] = [
            .required("agent_id", \.agent, .anyName, "The budget's owner."), .inline(\.usage),
        ]
    }

    struct Reserved: JSONView {
        let id: String?

        static let fields: [JSONField<Self>] = [.computed("id", \.id, .optional(.text)).omittingNull]
    }

    private struct Remainder: JSONView {
        let budget: Budget
        var left: [Budget.Unit: UInt64] = [:]

        private static let dollars = JSONType<Double>.number.converting(
            read: { UInt64($0 * 1_000_000) }, write: { Double($0) / 1_000_000 })
        static let fields: [JSONField<Self>] = [
            .computed("agent_id", \.budget.agent, .anyName), .computed("per", \.budget.period, .choice),
            .computed("usd", { $0.budget.limits[.usd] }, .optional(dollars)).omittingNull,
            .computed("usd_left", { $0.left[.usd] }, .optional(dollars)).omittingNull,
            .computed("tokens", { $0.budget.limits[.tokens] }, .optional(.count)).omittingNull,
            .computed("tokens_left", { $0.left[.tokens] }, .optional(.count)).omittingNull,
        ]
    }

    private static func budgets(_ page: Page<Name>, _ tx: borrowing Transaction) throws(NodeError) -> Response<
        [Remainder]
    > {
        let agents = tx.documents.fields(of: "context/budgets", prefix: "key/").map { Name($0.name.dropping(bytes: 4)) }
        return try page.response(sorting: agents, tx.meter) { agent in
            let stored = tx.documents.value(of: "key/\(agent)", in: "context/budgets") ?? []
            tx.meter.charge(steps: Meter.steps(toParse: stored.span.bytes))
            guard let budget = Budget(agent, tx.documents) else { return nil }
            var remainder = Remainder(budget: budget)
            for (unit, limit) in budget.limits {
                let counter = try tx.documents.counter(unit.rawValue, of: budget.document(budget.period.name(tx.nowMs)))
                remainder.left[unit] = counter.map { UInt64(max(0, $0.value)) } ?? limit
            }
            return remainder
        }
    }
}
