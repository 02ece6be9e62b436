import CRDT
import Engine
import JSON
import ModelAPI
import ServiceKit

extension Spending {
    /// The budgets and prices of recent calls. Any change to a budget or a price empties it.
    struct TermsCache: Sendable {
        fileprivate struct Key: Hashable {
            let payers: Payers, executions: [ExecutionReference]
            /// Days since the Unix epoch. Calendar periods begin at midnight.
            let day: UInt64
        }

        fileprivate var allowances = Cache<Key, [Allowance]>(maximumCount: 1_024)
        fileprivate var prices = Cache<ModelRoute, Price?>(maximumCount: 1_024)
    }
}

extension Transaction {
    /// The budgets that cover a call under an execution and its ancestors.
    package mutating func allowances(for payers: Payers, under executions: [ExecutionReference]) throws(NodeError)
        -> [Allowance]
    {
        try with(Spending.self) { spending, tx in
            let key = Spending.TermsCache.Key(payers: payers, executions: executions, day: tx.nowMs / 86_400_000)
            if let known = spending.terms.allowances[key] { return known }
            let found = try Allowance.all(for: payers, under: executions, tx)
            spending.terms.allowances[key] = found
            return found
        }
    }

    /// The price of a route's model at its provider, or else at all providers; nil if it has neither.
    package mutating func price(of route: ModelRoute) throws(NodeError) -> Price? {
        try with(Spending.self) { spending, tx in
            if let known = spending.terms.prices[route] { return known }
            let found = try Price.of(
                route.model, at: route.provider, inheriting: spending.clusterPrices.inForce(tx), tx)
            spending.terms.prices[route] = .some(found)
            return found
        }
    }
}
