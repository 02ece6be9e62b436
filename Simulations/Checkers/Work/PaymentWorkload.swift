import Engine
import Gossip
import JSON
import NodeCore

/// Sends grants and transfers, and repeats each under its id at other nodes, sometimes with another payee.
///
/// The final balances must match the requests. The payees never spend, so every duplicate can be reversed in full. The
/// payments to one payee have the amounts 1, 8, 64 and so on, so each octal digit of its balance shows how often one
/// payment has taken effect.
final class PaymentWorkload: Workload {
    /// The body of a grant or transfer.
    private struct Order {
        let payee: String
        let amount: Int
        let isGrant: Bool
    }

    /// The requests with one id.
    private final class Payment {
        let id: String
        /// The time that had been skipped at the first request. Clients do not retry across a jump.
        let jumpedMs: UInt64
        var orders: [Order]
        var requests = 0
        var refusals = 0
        var successes: [Acknowledgement] = []

        init(id: String, jumpedMs: UInt64, _ order: Order) {
            (self.id, self.jumpedMs, orders) = (id, jumpedMs, [order])
        }
    }

    private static let payer = "payer"
    private static let payees = (0..<5).map { "payee-\($0)" }
    private static let digits = 8
    /// Less than 8, so that no digit overflows.
    private static let maximumRequests = 3
    /// The amount of each grant to the payer. It exceeds the sum of all transfers.
    private static let funding = 1_000_000_000

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var payments: [Payment] = []
    private var orderCount = 0
    private var fundings = (requests: 0, successes: [Acknowledgement]())

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    func step() {
        guard random.oneIn(2), let node = cluster.anyNode(&random) else { return }
        if !fundings.successes.contains(where: { $0.node == node.index && cluster.survives($0) }) { fund(at: node) }
        let open = payments.suffix(3).filter { $0.requests < Self.maximumRequests && $0.jumpedMs == cluster.jumped.ms }
        if !random.oneIn(3), let payment = random.pick(open) {
            if random.oneIn(8), let order = nextOrder() { payment.orders.append(order) }
            send(payment, to: node)
        } else if let order = nextOrder() {
            let payment = Payment(id: PostedID(&random).text, jumpedMs: cluster.jumped.ms, order)
            payments.append(payment)
            send(payment, to: node)
        }
    }

    private func nextOrder() -> Order? {
        let (digit, payee) = orderCount.quotientAndRemainder(dividingBy: Self.payees.count)
        guard digit < Self.digits else { return nil }
        orderCount += 1
        return Order(payee: Self.payees[payee], amount: 1 << (3 * digit), isGrant: random.oneIn(3))
    }

    /// Gives the payer a share at this node, so that every side of a partition can pay.
    private func fund(at node: Node) {
        for agent in [Self.payer] + Self.payees { cluster.introduce(agent, at: node) }
        fundings.requests += 1
        let body = #"{"amount":\#(Self.funding)}"#
        cluster.send(.post("/api/accounts/\(Self.payer)/grants"), body, by: node.operatorCredential, to: node) {
            [self] response in
            if response.isSuccess { fundings.successes.append(response.source) }
        }
    }

    private func send(_ payment: Payment, to node: Node) {
        guard let order = payment.orders.last else { return }
        payment.requests += 1
        let request: Request =
            order.isGrant
            ? .post("/api/accounts/\(order.payee)/grants") : .post("/api/accounts/\(Self.payer)/transfers")
        let body =
            #"{"id":"\#(payment.id)","amount":\#(order.amount)\#(order.isGrant ? "" : #","to":"\#(order.payee)""#)}"#
        cluster.send(request, body, by: node.operatorCredential, to: node) { (response) throws(Violation) in
            switch response.status {
            case 200: payment.successes.append(response.source)
            // The node has lost the agents, does not know the operator's key yet, or cannot reach the credits.
            case 401, 404, 409: payment.refusals += 1
            case 503, 504, 507: break
            default: throw Violation("a payment succeeds or is refused with a known status", "\(response.json)")
            }
        }
    }

    func settle() throws(Violation) {
        try cluster.eventually("balances match the requests of clients", withinMs: 100_000 + cluster.clockSpreadMs) {
            (cluster) throws(Violation) in
            guard let problem = try mismatch(at: 0) else { return nil }
            try cluster.run(milliseconds: 1_000)
            return problem
        }
    }

    func check() throws(Violation) {
        for node in cluster.running {
            guard let problem = try mismatch(at: node.index) else { continue }
            throw Violation("balances match the requests of clients", "node \(node.index): \(problem)")
        }
        guard !cluster.mayHaveLostReports else { return }
        for payee in Self.payees {
            let request = Request.get("/api/accounts/\(payee)/statement?limit=1000")
            for entry in try cluster.readHistory(request, at: cluster.running[0].index).json.array ?? [] {
                guard entry["reason"]?.text == "reversal", let id = entry["payment_id"]?.text,
                    try cluster.countReports("double_payment", of: id) == 0
                else { continue }
                throw Violation("a payment that was reversed is reported", "\(entry)")
            }
        }
    }

    /// Describes a difference between a node's balances and the requests; nil if there is none.
    private func mismatch(at node: Int) throws(Violation) -> String? {
        // A copy of a disk may reverse a duplicate again, and a log with a hole may contain half of a transfer.
        guard !cluster.hadHoles, cluster.setBackDisks == 0 else { return nil }
        var balances: [String: Int] = [:]
        for account in try cluster.response(.get("/api/accounts?limit=100"), at: node).1.array ?? [] {
            balances[account["agent_id"]?.text ?? ""] = Int(account["balance"]?.number ?? 0)
        }
        func count(_ order: Order) -> Int { balances[order.payee, default: 0] / order.amount % 8 }
        var (funded, paid) = (balances[Self.payer, default: 0], 0)
        for payment in payments {
            let times = payment.orders.map(count).reduce(0, +)
            let accepted = payment.requests - payment.refusals
            let least = payment.successes.contains(where: cluster.survivesForwarding) ? 1 : 0
            guard times >= least, times <= (cluster.mayKeepDuplicatePayments ? accepted : min(accepted, 1)) else {
                return "\(payment.id) has moved credits \(times) times, after \(payment.requests) requests with "
                    + "\(payment.successes.count) successes: \(payment.orders)"
            }
            for order in payment.orders {
                paid += count(order) * order.amount
                if !order.isGrant { funded += count(order) * order.amount }
            }
        }
        let received = Self.payees.reduce(0) { $0 + balances[$1, default: 0] }
        guard received == paid else { return "the payees have \(received) credits, and were paid \(paid)" }
        let least = fundings.successes.count(where: { cluster.survives($0) })
        guard funded % Self.funding == 0, (least...fundings.requests).contains(funded / Self.funding) else {
            return
                "the payer has had \(funded) credits after \(least) to \(fundings.requests) grants of \(Self.funding)"
        }
        return nil
    }
}
