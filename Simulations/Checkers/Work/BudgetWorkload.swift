import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Calls a model at all nodes while budgets are set and changed at any node. `BudgetHistory` checks the provider's bills.
///
/// Calls have their own length limit or none, and some are streams that the client stops. Some are made by an agent without a
/// budget, for a task that a budget's owner has posted.
final class BudgetWorkload: Workload {
    /// The task of a budget's owner.
    private enum Delegation { case posted, claimed }

    private static let helper = "spenders-helper"
    /// No run comes near this amount, and no other amount pays for a response of the greatest length.
    private static let ample = 1_000_000_000_000, greatestLength = 128_000

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var budgets: [BudgetHistory] = []
    private var delegations: [String: Delegation] = [:]
    /// By `Call.number`. The fields describe the node when the call was sent.
    private var calls:
        [(budget: BudgetHistory, isKnown: Bool, known: VersionVector, periods: Set<UInt64>, source: Acknowledgement)] =
            []

    init(_ cluster: Cluster, _ random: SeededRandom) {
        (self.cluster, self.random) = (cluster, random)
        cluster.gateway.onBill = { [unowned self] (bill) throws(Violation) in try note(bill) }
        cluster.gateway.onOffer = { [unowned self] call, isBudgeted in
            calls[call.number].budget.offers.append((call, isBudgeted, calls[call.number].source))
        }
    }

    func step() {
        cluster.followClones()
        guard let node = cluster.anyNode(&random) else { return }
        guard let budget = random.pick(budgets.suffix(2)), !random.oneIn(30) else {
            budgets.append(BudgetHistory(agent: "spender-\(budgets.count)", isDaily: random.oneIn(3), cluster))
            return set(budgets[budgets.count - 1], to: random.oneIn(6) ? Self.ample : 1_000, at: node)
        }
        if random.oneIn(8), budget.highest != Self.ample {
            return set(budget, to: [0, 300, 1_000, 1_500][Int(random.below(4))], at: node)
        }
        if random.oneIn(60) { return release(at: node) }
        if random.oneIn(20) { cluster.disconnectGateway(from: node) }
        let task = delegate(for: budget.agent, at: node)
        for _ in 0...random.below(3) {
            var call = SimulatedGateway.Call(agent: budget.agent, promptTokens: 1 + Int(random.below(100)))
            (call.outputTokens, call.durationMs) = (1 + Int(random.below(100)), random.below(1_500))
            call.hasLimit = random.oneIn(4)
            call.maximumTokens = !call.hasLimit && random.oneIn(5) ? Self.greatestLength : 64
            if random.oneIn(4) { call.ending = [.withoutUsage, .overloaded, .stopped][Int(random.below(3))] }
            if let task, random.oneIn(4) { (call.agent, call.task) = (Self.helper, task) }
            send(call, under: budget, to: node)
        }
    }

    private func send(
        _ call: SimulatedGateway.Call, under budget: BudgetHistory, to node: Node,
        _ handle: @escaping (Response) -> Void = { _ in }
    ) {
        guard node.takesClients else { return }
        var call = call
        call.number = calls.count
        let source = Acknowledgement(node: node.index, history: node.history, at: cluster.now)
        calls.append((budget, budget.isKnown(at: node), node.read, budget.periods(at: node), source))
        cluster.send(call, to: node) { handle($0) }
    }

    /// Takes the next step towards a task of `agent` that the helper has claimed. Returns the task once it has.
    private func delegate(for agent: String, at node: Node) -> String? {
        let task = "task-of-\(agent)"
        switch delegations[agent] {
        case nil:
            cluster.introduce(Self.helper, at: node)
            let body = #"{"id":"\#(task)","created_by":"\#(agent)","description":"d","lease_ms":86400000}"#
            cluster.send(.post("/api/tasks"), body, to: node) { [self] in
                if $0.isSuccess, delegations[agent] == nil { delegations[agent] = .posted }
            }
        case .posted?:
            cluster.send(.post("/api/tasks/\(task)/claim"), #"{"agent_id":"\#(Self.helper)"}"#, to: node) { [self] in
                if $0.isSuccess { delegations[agent] = .claimed }
            }
        case .claimed?: return task
        }
        return nil
    }

    private func set(_ budget: BudgetHistory, to amount: Int, at node: Node) {
        budget.amounts.insert(amount)
        let body = #"{"tokens":\#(amount),"per":"\#(budget.isDaily ? "day" : "total")"}"#
        change(.put(budget.path), body, at: node) { response in
            let write = BudgetHistory.Write(source: response.source, read: node.read)
            if response.status == 201 { budget.creations.append(write) }
            budget.acknowledgements.append(write)
        }
    }

    private func release(at node: Node) {
        func note() { for budget in budgets { budget.noteRelease() } }
        note()
        change(.post("/api/budgets/release"), "", at: node) { _ in note() }
    }

    private func change(_ request: Request, _ body: String, at node: Node, onSuccess: @escaping (Response) -> Void) {
        cluster.send(request, body, by: node.operatorCredential, to: node) { [self] (response) throws(Violation) in
            switch response.status {
            case 200, 201: onSuccess(response)
            case 503: break
            case 507: if let violation = cluster.diskFullViolation(node) { throw violation }
            default:
                throw Violation(
                    "only an unavailable node refuses a change of a budget", "\(response.status) \(response.json)")
            }
        }
    }

    private func note(_ bill: SimulatedGateway.Bill) throws(Violation) {
        let (budget, isKnown, known, periods, _) = calls[bill.call.number]
        let node = cluster.nodes[bill.source.node]
        let detail = "\(bill.call.agent) under the budget of \(budget.agent) at node \(node.index)"
        if bill.isCapped, budget.highest == Self.ample || bill.call.hasLimit {
            throw Violation("a call is capped only if it has no limit and the budget is short", detail)
        }
        // A starter pays until ten minutes after the end of the lease.
        let mayHaveExpired = cluster.jumped.at >= budget.createdAt || cluster.statistics[.farClocks] > 0
        guard bill.isCapped || isKnown && (bill.call.task == nil || !mayHaveExpired) else {
            return budget.hasUncoveredCalls = true
        }
        if !bill.isCapped, bill.call.maximumTokens > budget.highest {
            throw Violation("a node applies a budget that it has", detail)
        }
        cluster.statistics.add(bill.call.task == nil ? .budgetedCalls : .delegatedCalls)
        cluster.followClones()
        try budget.add(
            BudgetHistory.Bill(
                tokens: bill.tokens, periods: periods.union(budget.periods(at: node)),
                reservation: BudgetHistory.Write(source: bill.source, read: node.read), member: node.replica,
                known: known,
                foundings: cluster.operatorState.foundings,
                wasAlone: !cluster.inService.contains { $0 !== node && $0.hasEverJoined }))
    }

    private func views(at node: Node) throws(Violation) -> [(budget: BudgetHistory, view: JSON?)] {
        let list = try cluster.response(.get("/api/budgets"), at: node.index).1.array ?? []
        return budgets.map { budget in (budget, list.first { $0["name"]?.text == budget.agent }) }
    }

    /// Waits until no node shows an amount in a field of any budget. `retry` is called for a node that does.
    private func awaitNone(_ field: String, _ invariant: String, withinMs: UInt64, retry: (Node) -> Void)
        throws(Violation)
    {
        try cluster.eventually(invariant, withinMs: withinMs) { (cluster) throws(Violation) in
            for node in cluster.running {
                guard let view = try views(at: node).compactMap(\.view).first(where: { $0[field]?.number != 0 }) else {
                    continue
                }
                retry(node)
                try cluster.run(milliseconds: 1_000)
                return "node \(node.index) shows \(view)"
            }
            return nil
        }
    }

    func settle() throws(Violation) {
        try cluster.run(milliseconds: 10_000)
        try awaitShares()
        // A charge without a report, such as one on an outdated disk, stays open for 11 minutes.
        try awaitNone("tokens_reserved", "each reservation ends", withinMs: 790_000, retry: cluster.connectGateway)
        // A refund adds to all shares, also to lost ones that were used up.
        try awaitShares()
        guard let node = cluster.anyNode(&random) else { return }
        for budget in budgets.suffix(2) where budget.highest != Self.ample { try spendRemainder(of: budget, at: node) }
    }

    /// The amount that a client has set, minus the spending, which `check` compares with the bills. A budget that is used
    /// up or lost is set again, so that there is always something to spend.
    private func remainder(of budget: BudgetHistory, at node: Node) throws(Violation) -> Int {
        for _ in 0..<10 {
            let view = try views(at: node).first { $0.budget === budget }?.view
            func tokens(_ field: String) -> Int { Int(view?[field]?.number ?? 0) }
            let left = max(0, tokens("tokens") - tokens("tokens_spent"))
            if let view, tokens("tokens_left") != left || !budget.amounts.contains(tokens("tokens")) {
                throw Violation("the amount that is not spent is left", "node \(node.index) shows \(view)")
            }
            if left > 0 { return left }
            set(budget, to: tokens("tokens_spent") + 100, at: node)
            try cluster.run(milliseconds: 3_000)
            try awaitShares()
        }
        throw Violation("a budget can be raised", "\(budget.agent) at node \(node.index)")
    }

    private func awaitShares() throws(Violation) {
        try awaitNone(
            "tokens_unavailable", "all shares are available after a release", withinMs: 130_000, retry: release)
    }

    /// Lost packets may delay a transfer of shares, so a 503 is retried.
    private func spendRemainder(of budget: BudgetHistory, at node: Node) throws(Violation) {
        let tokens = try remainder(of: budget, at: node)
        var last: Response?
        for _ in 0..<10 where last?.status ?? 503 == 503 {
            last = nil
            send(SimulatedGateway.Call(agent: budget.agent, promptTokens: tokens), under: budget, to: node) {
                last = $0
            }
            try cluster.awaitMoment("a model call gets a response") { last != nil }
            try cluster.run(milliseconds: last?.status == 503 ? 3_000 : 100)
        }
        guard last?.status != 200 else { return }
        throw Violation(
            "the amount that is left can be spent", "\(tokens) at node \(node.index): \(last?.json ?? .null)")
    }

    func check() throws(Violation) {
        for node in cluster.running {
            let costs = try cluster.response(.get("/api/costs/summary"), at: node.index).1["by_payer"]
            for (budget, view) in try views(at: node) {
                let (periods, spent) = (budget.periods(at: node), Int(view?["tokens_spent"]?.number ?? 0))
                let kept = budget.bills.filter {
                    $0.periods.union(periods).count == 1 && cluster.survives($0.reservation.source)
                }
                let (billed, cost) = (
                    kept.reduce(0) { $0 + $1.tokens }, Int(costs?[budget.agent]?["tokens"]?.number ?? 0)
                )
                let detail =
                    "\(budget.agent) was billed \(billed); node \(node.index) shows \(spent) spent, and costs of \(cost)"
                guard billed <= spent + budget.tokensRefundedTwice else {
                    throw Violation("billed spending stays spent", detail)
                }
                guard spent <= budget.mostSpent else {
                    throw Violation(
                        "no more is spent than the calls may have cost", "\(detail); at most \(budget.mostSpent)")
                }
                // An outdated disk may show a call as open, and so have it counted again.
                let mayBeHigher =
                    budget.isDaily || budget.hasUncoveredCalls
                    || cluster.nodes.contains(where: \.diskDamage.wasEverDamaged)
                guard cost >= max(billed, spent - budget.tokensInHoles), cost <= spent || mayBeHigher else {
                    throw Violation("costs and budgets show the same amount", detail)
                }
            }
        }
    }
}
