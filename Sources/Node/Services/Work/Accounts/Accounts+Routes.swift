import CRDT
import Engine
import JSON
import ServiceKit

extension Accounts {
    private static let tag = Tag("Accounts")

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/accounts", "List accounts", about: "Agents that have ever had credits, ordered by id.",
            tag: tag, needs: [.read(.agent)]
        ) { (_, page: Page<Name>, tx) in try list(page, tx) },
        Route(
            .get, "/api/accounts/{agent_id}", "Read an account", tag: tag, needs: [.read(.agent, "{agent_id}")],
            statuses: [200: "The account.", 404: "Unknown agent."]
        ) { (_, owner: Owner, tx) in
            try tx.agents.check(owner.agent)
            return .ok(try Account(of: owner.agent, tx))
        },
        Route(
            .get, "/api/accounts/{agent_id}/statement", "List an agent's earnings and expenses",
            about: "Newest first, as far back as events are retained. The entries are also events on the topic "
                + "`hypha.accounts`.",
            tag: tag, needs: [.read(.agent, "{agent_id}")], statuses: [200: "The entries.", 404: "Unknown agent."]
        ) { (_, query: StatementQuery, tx) in try statement(query, tx) },
        Route(
            .post, "/api/accounts/{agent_id}/grants", "Give an agent new credits",
            about: "For operators. This is the only way to create credits.", tag: tag, needs: [.manage("accounts")],
            statuses: [200: "The updated account.", 403: "The caller is not an operator.", 404: "Unknown agent."],
            audit: .byHandler(["credits.granted"]),
            coordinated: .once { (grant: Payment) in grant.id.map { Name($0.text) } }
        ) { try $0.grant($1, &$2) }.idempotent(.byID),
        Route(
            .post, "/api/accounts/{agent_id}/transfers", "Pay another agent", tag: tag, needs: [.act(as: "{agent_id}")],
            statuses: [
                200: "The updated account.", 403: "The request comes from another agent.", 404: "Unknown agent.",
                409: "The account has too few credits, or unreachable nodes hold them.",
            ], audit: .byHandler(["credits.transferred"]),
            coordinated: .once { (transfer: Transfer) in transfer.payment.id.map { Name($0.text) } }
        ) { try $0.transfer($1, &$2) }.idempotent(.byID),
    ]

    // MARK: - Requests

    private struct Owner: JSONRecord {
        var agent: Name = ""

        static let fields: [JSONField<Self>] = [.required("agent_id", \.agent, .anyName, "The account's owner.")]
    }

    private struct StatementQuery: JSONRecord {
        var owner = Owner(), page = Page<HybridTimestamp>()

        static let fields: [JSONField<Self>] = [
            .inline(\.owner),
            .inline(\.page),
        ]
    }

    struct Payment: JSONRecord {
        private var owner = Owner()
        var amount = 0, note: String?, id: UUID?

        var agent: Name { owner.agent }

        static let fields: [JSONField<Self>] = [
            .inline(\.owner), .required("amount", \.amount, .integer(amounts)),
            .field("note", \.note, .optional(.shortText)),
            .field("id", \.id, .optional(.uuid), "An id chosen by the client, which makes the request safe to repeat."),
        ]
    }

    struct Transfer: JSONRecord {
        var payment = Payment(), to: Name = ""

        static let fields: [JSONField<Self>] = [.required("to", \.to, .name, "The recipient."), .inline(\.payment)]
    }

    // MARK: - Responses

    struct Account: JSONView {
        private let agent: Name
        private let balance: Int64, granted: Int64
        private let spendable: Int?
        private var waiting: [Name: Int] = [:]

        static let schemaName: String? = "Account"
        static let fields: [JSONField<Self>] = [
            .computed("agent_id", \.agent, .anyName), .computed("balance", \.balance, .integer),
            .computed("granted", \.granted, .count, "The credits that operators have granted to the agent."),
            .computed(
                "spendable_here", \.spendable, .optional(.count),
                "The credits that this node can spend without its peers."
            ).omittingNull,
            .computed(
                "waiting", \.waiting, .map(of: .count),
                "The credits that absent nodes hold, by replica id. They become available when the node returns, or "
                    + "after `hypha member remove`."
            ).omitting(json: "{}"),
        ]

        /// Reads an agent's account. `showsShare` adds the credits that this node can spend by itself, which differ
        /// from node to node.
        init(of agent: Name, showsShare: Bool = true, _ tx: borrowing Transaction) throws(NodeError) {
            let (name, credits) = (DocumentKind.account.name(agent), try Accounts.credits(of: agent, tx))
            (self.agent, balance) = (agent, try Accounts.balance(credits, of: name, tx))
            granted = max(0, try tx.documents.counter(grantedName, of: name)?.value ?? 0)
            spendable = showsShare ? Int(clamping: credits.share(of: tx.cluster.me)) : nil
            for node in credits.holders where node != tx.cluster.me && !tx.cluster.isPresent(node) {
                waiting["\(node)"] = Int(clamping: credits.share(of: node))
            }
        }
    }

    private struct StatementEntry: JSONView {
        let id: UUID, atMs: UInt64, movement: Movement

        static let schemaName: String? = "AccountEntry"
        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .uuid), .inline(computed: \.movement.entry),
            .computed("created_at", \.atMs, .time),
        ]
    }

    private static func list(_ page: Page<Name>, _ tx: borrowing Transaction) throws(NodeError) -> Response<[Account]> {
        try page.response(sorting: tx.keys(of: .account), tx.meter) {
            tx.may(.read, .agent, $0) ? try Account(of: $0, showsShare: false, tx) : nil
        }
    }

    private static func statement(
        _ query: StatementQuery, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[StatementEntry]> {
        try tx.agents.check(query.owner.agent)
        let (name, page) = (query.owner.agent.canonical, query.page)
        let found = try tx.search(.correlation(name), before: page.cursor, most: page.lookahead) { view, json in
            view.kind == .bus && json.extracting(view.address).isEqual(to: Array(topic.utf8))
        }
        return try page.response(of: found, tx) {
            try movement(in: $0, for: tx.caller, tx).map {
                StatementEntry(id: $0.id, atMs: $0.atMs, movement: $0.movement)
            }
        }
    }
}
