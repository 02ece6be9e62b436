import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Model prices, usage, and budgets that hold during partitions (docs/guides/models.md).
///
/// A budget is a `BoundedCounter`: each node spends only its own share. If that is too small, the node requests more
/// from the node with the largest share.
package struct Spending: Service {
    /// The topic on which nodes publish each model call that a gateway reports.
    package static let topic = "hypha.model_calls"

    private static let maximumReservations = 10_000
    /// An unsettled reservation may be evicted after this long, if there are more than `maximumReservations`.
    private static let settleMs: UInt64 = 3_600_000

    private struct Reservation: Sendable {
        let document: String
        let amounts: [Budget.Unit: UInt64]
        let until: Instant
    }

    private var reservations: [Int: Reservation] = [:]
    private var number = 0
    private var refused = 0

    package init() {}

    // MARK: - Reserving

    mutating func reserve(_ call: Estimate, _ tx: inout Transaction) throws -> Response<Reserved> {
        let (agent, usage) = (call.agent, call.usage)
        guard let budget = Budget(agent, tx.documents) else { return .ok(Reserved(id: nil)) }
        var amounts: [Budget.Unit: UInt64] = [:]
        if budget.limits[.tokens] != nil { amounts[.tokens] = UInt64(usage.tokens) }
        if budget.limits[.usd] != nil {
            guard let cost = Self.prices(tx).microdollars(for: usage) else {
                throw NodeError(
                    .rateLimited,
                    "\(usage.model.shown) has no price, so nobody knows whether the budget of \(agent.shown) allows it; set "
                        + "one with PUT /api/context/prices/\(usage.model.shown)")
            }
            amounts[.usd] = cost + 1
        }
        return try .spending(&self, &tx, refusals: \Self.refused) { [amounts] spending, tx in
            let wanted = ShareRequest(
                budget.document(budget.period.name(tx.nowMs)),
                amounts.map { ($0.key.rawValue, $0.value) }.sorted(by: <), madeBy: budget.owner)
            try spending.open(budget, &tx)
            guard let id = try spending.take(wanted, amounts, &tx) else {
                return try .lacking(
                    wanted, refusal: NodeError(.rateLimited, Self.refusal(of: budget, wanted, tx)))
            }
            return .done(.ok(Reserved(id: id)))
        }
    }

    /// Takes the amounts from this node's share, and returns the id of the reservation; nil if the share is too small.
    private mutating func take(
        _ wanted: ShareRequest, _ amounts: [Budget.Unit: UInt64], _ tx: inout Transaction
    ) throws(NodeError) -> String? {
        var changes: [DocumentMap.Change] = []
        for (name, amount) in wanted.amounts {
            guard var counter = try BoundedCounter(name, of: wanted.document, tx),
                counter.spend(amount, by: tx.cluster.me)
            else { return nil }
            // Refunded reservations stay in this total. From 2⁵³ on it could not be read any more.
            guard counter[tx.cluster.me].spent <= UInt64(Usage.maximum) else { return nil }
            changes.append(try counter.change(name, in: wanted.document, tx))
        }
        try tx.put(wanted.document, changes)
        number += 1
        reservations[number] = Reservation(
            document: wanted.document, amounts: amounts,
            until: tx.now.advanced(milliseconds: Self.settleMs))
        if reservations.count > Self.maximumReservations {
            reservations = reservations.filter { $0.value.until > tx.now }
        }
        return "\(tx.cluster.me):\(number)"
    }

    /// Creates the initial shares for the current and the next period, if this node owns the budget. It keeps half and
    /// divides the rest among its peers, which may be partitioned away later.
    private func open(_ budget: Budget, _ tx: inout Transaction) throws(NodeError) {
        guard tx.cluster.node(of: budget.owner) == tx.cluster.me else { return }
        let nowMs = tx.nowMs
        let others = tx.cluster.presentNodes.filter { $0 != tx.cluster.me }.sorted()
        for document in budget.documents(nowMs) where !tx.documents.exists(document) {
            let changes = budget.limits.sorted { $0.key.rawValue < $1.key.rawValue }.map { unit, limit in
                BoundedCounter.opening(unit.rawValue, amount: limit, by: tx.cluster.me, sharedWith: others)
            }
            try tx.create(document, changes + [BoundedCounter.noTakeOver])
        }
    }

    /// Gives all shares of this node to a peer before it leaves. No other node may take them afterwards.
    private func handOver(_ tx: inout Transaction) {
        guard let peer = tx.cluster.presentNodes.subtracting([tx.cluster.me]).min() else { return }
        let nowMs = tx.nowMs
        for budget in Budget.all(tx.documents) {
            let everything = budget.limits.keys.map(\.rawValue).sorted().map { (name: $0, amount: UInt64.max) }
            for document in budget.documents(nowMs) {
                do throws(NodeError) {
                    try ShareRequest(document, everything).give(to: peer, &tx)
                } catch {
                    tx.log(.warning, "this node keeps its part of \(document): \(error.message)")
                }
            }
        }
    }

    // MARK: - Peers

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .frame(ShareRequest.frame, let peer, let bytes):
            guard let wanted = try? ShareRequest(bytes.span.bytes),
                let budget = Budget(of: wanted.document, tx.documents)
            else { return }
            do throws(NodeError) {
                try tx.cluster.checkWritable()
                try open(budget, &tx)
                try wanted.give(to: peer, &tx)
            } catch {
                tx.log(.warning, "a peer gets nothing of a budget: \(error.message)")
            }
        case .stopping: handOver(&tx)
        default: break
        }
    }

    private static func refusal(
        of budget: Budget, _ wanted: ShareRequest, _ tx: borrowing Transaction
    ) throws(NodeError) -> String {
        guard tx.documents.exists(wanted.document) else {
            return
                "the budget of \(budget.agent.shown) begins at the node where it was set, which is not reachable; set it "
                + "again here if that node is gone for good"
        }
        var absent: Set<ReplicaID> = []
        for (name, amount) in wanted.amounts {
            guard let counter = try BoundedCounter(name, of: wanted.document, tx), counter.value >= amount else {
                absent = []
                break
            }
            absent.formUnion(counter.holders.filter { $0 != tx.cluster.me && !tx.cluster.isPresent($0) })
        }
        guard !absent.isEmpty else {
            return "the budget of \(budget.agent.shown) is used up for now; see GET /api/budgets"
        }
        return "the budget of \(budget.agent.shown) is used up here, and the rest is held by "
            + "\(tx.cluster.names(of: absent.sorted())), which is not reachable; ask there or wait for it: no other node "
            + "may spend its part"
    }

    // MARK: - Settling

    /// Refunds the unused part of a reservation. Only the node that made the reservation can settle it, and only once.
    package mutating func settle(
        _ id: String, _ usage: Usage?, _ tx: inout Transaction
    ) throws(NodeError) {
        let parts = id.split(separator: ":")
        guard parts.count == 2, parts[0] == "\(tx.cluster.me)", let number = Int(parts[1]),
            let reservation = reservations.removeValue(forKey: number)
        else { return }
        let cost = usage.map { Self.prices(tx).microdollars(for: $0) ?? 0 } ?? 0
        var changes: [DocumentMap.Change] = []
        for (unit, amount) in reservation.amounts.sorted(by: { $0.key.rawValue < $1.key.rawValue }) {
            guard var counter = try BoundedCounter(unit.rawValue, of: reservation.document, tx) else { continue }
            let used = unit == .usd ? cost : UInt64(usage?.tokens ?? 0)
            if used <= amount {
                counter.add(amount - used, by: tx.cluster.me)
            } else {
                // The call used more than was reserved.
                _ = counter.spend(min(used - amount, counter.share(of: tx.cluster.me)), by: tx.cluster.me)
            }
            changes.append(try counter.change(unit.rawValue, in: reservation.document, tx))
        }
        if !changes.isEmpty { try tx.put(reservation.document, changes) }
    }

    package func measure(into out: inout MetricsWriter) {
        out.counter(
            "budget_reserved_total", "Questions for which a part of a budget was put aside here.", number)
        out.counter("budget_refused_total", "Questions refused as the budget is used up.", refused)
    }
}
