import CRDT
import Engine
import JSON
import ServiceKit

extension Spending {
    package static let tag = Tag("Costs and budgets", label: "spending", readsAgent: false)
    /// The grant for reading prices, and the settings that limit costs.
    package static let reading: [Need] = [.all(.use, .task, ">")]
    /// The grant for reading what others have spent.
    private static let allCosts = Need.all(.read, .task, ">")

    /// The name of a setting's subject. A pattern is refused, because it would be taken for a name and match nothing.
    package static let exactName = JSONType<Name>.name.converting(
        read: { (name: Name) throws(NodeError) in
            guard name.text.utf8.contains(UInt8(ascii: "*")) || name == ">" || name.text.hasSuffix(".>") else {
                return name
            }
            throw .invalid("patterns are not supported; give one name")
        }, write: { $0 })

    package static let routes: [Route<Self>] =
        [
            Route(
                .get, "/api/costs/summary", "Sum up the costs of all models",
                about:
                    "Includes executions that were deleted. Tokens of models without a price are in `unpriced_tokens`.",
                tag: tag, needs: [allCosts], statuses: [200: "The costs in dollars."]
            ) { (_, _: NoInput, tx) in .ok(try CostSummary(tx)) },
            Route(.get, "/api/budgets", "List budgets and their remainders", tag: tag, needs: reading) {
                (spending, page: Page<Name>, tx) in
                let holds = try Hold.totals(tx)
                return try page.response(sorting: SettingKind.budgets.keys(tx), tx.meter) { key -> BudgetView? in
                    let document = SettingDocument(.budgets, key: key)
                    guard (try? checkMayRead(BudgetScope(key: document.subject), tx)) != nil else { return nil }
                    return try spending.view(of: document, holds, tx)
                }
            },
            Route(
                .post, "/api/budgets/release", "Release the shares of nodes that have lost their data",
                about:
                    "Spending on record still counts. A budget can be exceeded by the spending that was lost with a node.",
                tag: tag, needs: [.write(.cluster, "budgets")], statuses: [200: "Another node takes the shares over."],
                audit: .always("budget.released")
            ) { (_, _: NoInput, tx) in try release(&tx) },
        ] + budgetRoutes("/api/budgets/cluster", "the cluster's budget", ClusterScope.self) { _ in .cluster }
        + budgetRoutes(
            "/api/budgets/{scope}/{name...}", "the budget of an agent, workflow or execution", NamedScope.self
        ) {
            BudgetScope($0.kind, $0.name)
        } + priceRoutes

    // MARK: - Budgets

    private struct NamedScope: JSONRecord {
        var kind = BudgetScope.Kind.agent, name: Name = ""

        private static let named = JSONType<String>.oneOf(["agent", "workflow", "execution"]).converting(
            read: { BudgetScope.Kind(rawValue: $0) ?? .agent }, write: { $0.rawValue })
        static let fields: [JSONField<Self>] = [
            .required("scope", \.kind, named, "The kind of the budget's owner."),
            .required("name", \.name, exactName, "The id of the agent or execution, or the name of the workflow."),
        ]
    }

    private static func budgetRoutes<Path: JSONRecord>(
        _ path: String, _ subject: String, _: Path.Type, scope: @escaping @Sendable (Path) -> BudgetScope
    ) -> [Route<Self>] {
        let (writing, missing) = ([Need.write(.cluster, "budgets")], "There is no such budget.")
        return [
            Route(
                .put, path, "Set \(subject)",
                about: "A change keeps the spending so far. An amount of 0 also stops the calls that are running.",
                tag: tag, needs: writing,
                statuses: [200: "It was changed.", 201: "It was created.", 507: "The limit of budgets is reached."],
                audit: .always("budget.set")
            ) { (spending, request: Setting<Path, Budget, BudgetView>, tx) in
                try spending.set(request.value, for: scope(request.path), &tx)
            }.example(#"{"usd": 5, "per": "day"}"#),
            Route(.get, path, "Get \(subject)", tag: tag, needs: reading, statuses: [404: missing]) {
                (spending, path: Path, tx) -> Response<BudgetView> in
                try checkMayRead(scope(path), tx)
                guard let document = SettingKind.budgets.documents(for: scope(path).key, tx).first,
                    let view = try spending.view(of: document, Hold.totals(tx), tx)
                else { throw unknown(scope(path)) }
                return .ok(view)
            },
            Route(
                .delete, path, "Delete \(subject)",
                about: "This removes the limit and resets the spending counted against it.",
                tag: tag, needs: writing, traits: .end, statuses: [404: missing], audit: .always("budget.deleted")
            ) { (_, path: Path, tx) in try delete(scope(path), &tx) },
        ]
    }

    /// A budget shows the spending of its owner.
    private static func checkMayRead(_ scope: BudgetScope?, _ tx: borrowing Transaction) throws(NodeError) {
        if let scope, scope.kind == .cluster || scope.kind == .agent && tx.caller.stands(for: scope.name) { return }
        try tx.check([allCosts])
    }

    private static func unknown(_ scope: BudgetScope) -> NodeError {
        .notFound("\(scope) has no budget; set one with PUT")
    }

    private mutating func set(_ budget: Budget, for scope: BudgetScope, _ tx: inout Transaction) throws -> Response<
        BudgetView
    > {
        guard budget.period != .execution || scope.kind == .workflow else {
            throw NodeError.invalid(field: "per", "only a workflow can have a budget per execution")
        }
        let document = try SettingKind.budgets.document(toSet: scope.key, tx) {
            try $0.read(Budget.stored, tx).map(budget.exceeds) == true
        }
        try Slots.createIfMissing(&tx)
        let creation = document.exists(tx) ? [] : [Budget.creations[Name("\(tx.cluster.myLog)")].set(true)]
        let reply = try document.put([Budget.stored.set(budget)] + creation, &tx)
        return .with(reply, try view(of: document, Hold.totals(tx), tx) ?? BudgetView(scope: scope, budget: budget))
    }

    private static func delete(_ scope: BudgetScope, _ tx: inout Transaction) throws -> Response<NoContent> {
        guard let document = try SettingKind.budgets.document(toDelete: scope.key, tx) else { throw unknown(scope) }
        for key in tx.keys(of: .ledger).sorted() where key.splitAtSlash?.1 == document.key {
            try tx.put(DocumentKind.ledger.name(key), [.remove])
        }
        return .noContent(stamp: try tx.put(document.name, [.remove]))
    }

    private struct Release: JSONView {
        let nodes: [String]

        static let fields: [JSONField<Self>] = [
            .computed("nodes", \.nodes, .list(of: .text), "The nodes whose shares this request has released.")
        ]
    }

    private static func release(_ tx: inout Transaction) throws -> Response<Release> {
        // All budgets use the same slots, so the caller must be allowed to change each of them.
        guard tx.locksSettings || tx.keys(of: .lockedBudget).isEmpty else { throw SettingDocument.lockedError }
        let nodes = try Slots(tx).release(&tx)
        return .ok(Release(nodes: nodes.map { tx.cluster.name(of: $0) }))
    }

    private struct BudgetView: JSONView {
        let scope: BudgetScope, budget: Budget
        var isLocked = false
        var remainder = Remainder()
        var shares: [Unit: Shares] = [:]
        var running = Charge()

        private func reserved(_ unit: Unit) -> UInt64? { shares[unit].map { min($0.spent, running[unit]) } }
        private func spent(_ unit: Unit) -> UInt64? { shares[unit].map { $0.spent - min($0.spent, running[unit]) } }

        private static let dollars = JSONType<Double?>.optional(.number)
        static let schemaName: String? = "Budget"
        static let fields: [JSONField<Self>] = [
            .computed("scope", \.scope.kind, .choice), .computed("name", \.scope.name, .anyName).omitting(json: "\"\""),
            .inline(computed: \.budget), .locked { $0.isLocked },
            .computed(
                "usd_spent", { $0.spent(.usd).map { Double($0) / 1_000_000 } }, dollars,
                "By the calls that have ended in the current period."
            ).omittingNull,
            .computed(
                "usd_reserved", { $0.reserved(.usd).map { Double($0) / 1_000_000 } }, dollars, "By running calls."
            ).omittingNull,
            .computed(
                "usd_left", { $0.remainder.left[.usd].map { Double($0) / 1_000_000 } }, dollars,
                "The amount that calls at this node can use now."
            ).omittingNull,
            .computed("usd_unavailable", { $0.remainder.unavailable[.usd].map { Double($0) / 1_000_000 } }, dollars)
                .omittingNull,
            .computed("tokens_spent", { $0.spent(.tokens) }, .optional(.count)).omittingNull,
            .computed("tokens_reserved", { $0.reserved(.tokens) }, .optional(.count)).omittingNull,
            .computed("tokens_left", { $0.remainder.left[.tokens] }, .optional(.count)).omittingNull,
            .computed("tokens_unavailable", { $0.remainder.unavailable[.tokens] }, .optional(.count)).omittingNull,
            .computed("unavailable", \.remainder.shares, .record, "The shares that calls at this node cannot use now.")
                .omitting(json: "[]"),
        ]
    }

    private mutating func view(of document: SettingDocument, _ holds: [Name: Charge], _ tx: borrowing Transaction)
        throws(NodeError)
        -> BudgetView?
    {
        guard let allowance = try Allowance(document, tx) else { return nil }
        var view = BudgetView(scope: allowance.scope, budget: allowance.budget, isLocked: document.isLocked)
        guard allowance.budget.period != .execution else { return view }
        let ledger = try ledger(of: allowance, tx)
        view.running = holds[allowance.key] ?? Charge()
        for (unit, amount) in allowance.budget.limits { view.shares[unit] = ledger.shares(unit, amount: amount) }
        view.remainder = Remainder(of: allowance.budget, in: ledger, try slots(tx), tx)
        return view
    }

    // MARK: - Prices

    private struct PricePath: JSONRecord {
        var model: Name = ""

        static let fields: [JSONField<Self>] = [
            .required(
                "model", \.model, exactName, "The provider's name for the model, or `PROVIDER/MODEL` for one provider.")
        ]
    }

    private struct PriceView: JSONView {
        let model: Name, price: Price

        static let schemaName: String? = "Price"
        static let fields: [JSONField<Self>] = [
            .computed("model", \.model, .anyName), .inline(computed: \.price), .locked { $0.price.isLocked },
        ]
    }

    private func price(_ model: Name, _ tx: borrowing Transaction) throws(NodeError) -> PriceView {
        guard let price = try Price.of(model, at: nil, inheriting: clusterPrices.inForce(tx), tx) else {
            throw .notFound("\(model.shown) has no price; set one with PUT")
        }
        return PriceView(model: model, price: price)
    }

    private func set(_ new: Price, of model: Name, _ tx: inout Transaction) throws -> Response<PriceView> {
        // A tenant's price at one provider would have no effect beside a locked one for all providers.
        for name in [model, model.splitAtSlash?.1 ?? model] where !tx.locksSettings {
            if (try? price(name, tx))?.price.isLocked == true { throw SettingDocument.lockedError }
        }
        let reply = try SettingDocument(.prices, model, isLocked: tx.locksSettings).put([Price.stored.set(new)], &tx)
        return .with(reply, try price(model, tx))
    }

    private func deletePrice(of model: Name, _ tx: inout Transaction) throws -> Response<NoContent> {
        if let document = try SettingKind.prices.document(toDelete: model, tx) {
            return .noContent(stamp: try tx.put(document.name, [.remove]))
        }
        guard try clusterPrices.inForce(tx)[model] == nil else {
            throw NodeError.forbidden("this is the cluster's price; its operator can delete it outside the tenant")
        }
        throw NodeError.notFound("\(model.shown) has no price; GET /api/prices lists them")
    }

    private static let priceRoutes: [Route<Self>] = [
        Route(.get, "/api/prices", "List the prices of models", tag: tag, needs: reading) {
            (spending, page: Page<Name>, tx) -> Response<[PriceView]> in
            let own = SettingKind.prices.keys(tx).map { SettingDocument(.prices, key: $0).subject }
            // Keep the order of `own`, so that sorting takes linear time.
            var seen: Set<Name> = []
            let models = try (own + spending.clusterPrices.inForce(tx).keys).filter { seen.insert($0).inserted }
            return try page.response(sorting: models, tx.meter) { try spending.price($0, tx) }
        },
        Route(
            .put, "/api/prices/{model...}", "Set the price of a model", about: "It applies to calls that begin later.",
            tag: tag, needs: [.write(.cluster, "prices")],
            statuses: [200: "It was changed.", 201: "It was created.", 507: "The limit of prices is reached."],
            audit: .always("price.set")
        ) { (spending, request: Setting<PricePath, Price, PriceView>, tx) in
            try spending.set(request.value, of: request.path.model, &tx)
        },
        Route(
            .get, "/api/prices/{model...}", "Get the price of a model", tag: tag, needs: reading,
            statuses: [404: "The model has no price."]
        ) { (spending, path: PricePath, tx) in .ok(try spending.price(path.model, tx)) },
        Route(
            .delete, "/api/prices/{model...}", "Delete the price of a model", tag: tag,
            needs: [.write(.cluster, "prices")], traits: .end, statuses: [404: "The model has no price."],
            audit: .always("price.deleted")
        ) { (spending, path: PricePath, tx) in try spending.deletePrice(of: path.model, &tx) },
    ]
}

/// The path of a setting for the whole cluster. It has no parameters, but the setting's responses name their scope.
package struct ClusterScope: JSONRecord {
    private var scope = "cluster"

    package static let fields: [JSONField<Self>] = [.field("scope", \.scope, .oneOf(["cluster"])).echoed]

    package init() {}
}

/// The input of a `PUT`: the parameters of its path, and its body. `View` is the response, which it also accepts.
package struct Setting<Path: JSONRecord, Value: JSONRecord, View: JSONView>: JSONRecord {
    package var path = Path(), value = Value()

    package static var fields: [JSONField<Self>] { [.inline(\.path), .inline(\.value), .readOnly(View.fieldNames)] }

    package init() {}
}
