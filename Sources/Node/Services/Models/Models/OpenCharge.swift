import CRDT
import Engine
import JSON
import ModelAPI
import ServiceKit
import Spending
import Work

/// The reservation of a running attempt, in the terms of the costs.
///
/// If the attempt's node stops or loses the gateway, the charge stays open until the gateway reports the usage at some
/// node. Without a report, the whole reservation enters the costs, so that they show the same amount as the budgets.
///
/// Its id is the gateway's receipt. No route may show it, or a tenant's own gateway could refund the charge.
struct OpenCharge: JSONRecord {
    static let stored = Stored(.modelCharge, "terms", jsonType)
    static let report = Stored(.modelCharge, "report", GatewayFrame.Ending.jsonType)
    /// How long a charge waits for its report. It exceeds a gateway's default timeout.
    static let patienceMs: UInt64 = 660_000

    var node = ReplicaID(0), usage = Usage(), prices = CallPrices()
    var agent: Name = "", payers = Payers()
    /// The attempt at a task for which the call was made.
    var task: Name?, token: Int?

    static let fields: [JSONField<Self>] = [
        .required("node", \.node, .replica), .required("usage", \.usage, .record),
        .required("agent", \.agent, .anyName), .field("payers", \.payers, .record),
        .ifSet("task", \.task, .anyName), .ifSet("token", \.token, .count), .inline(\.prices),
    ]
}

extension Models {
    /// Gives an attempt a reservation, and writes or updates its `OpenCharge`. Call it in one atomic group with the write to
    /// the ledgers, or a crash can leave the peers with spending that no cost matches.
    mutating func record(_ reservation: Spending.Reservation, of number: UInt64, _ tx: inout Transaction)
        throws(NodeError)
    {
        guard let attempt = attempts[number] else { return }
        attempts[number]?.reservation = reservation
        // With one receipt for two attempts, a gateway could have one of them refunded twice.
        let receipt = attempt.receipt.flatMap { ownCharges.contains($0) ? nil : $0 }
        let id = attempt.charge ?? receipt ?? Name("\(tx.cluster.uniqueStamp())")
        let charge = OpenCharge(
            node: tx.cluster.me,
            usage: Usage(model: attempt.target.route.model, reservation.tokens, price: reservation.price),
            prices: attempt.prices, agent: attempt.agent, payers: attempt.payers, task: attempt.worker?.task,
            token: attempt.worker.map { Int($0.token.rawValue) })
        try tx.putOrCreate(
            DocumentKind.modelCharge.name(id), [OpenCharge.stored.set(charge), Hold.stored.set(reservation.hold)])
        attempts[number]?.charge = id
        ownCharges.insert(id)
    }

    /// Stores the ending of an attempt that this node does not run, for the node that settles its charge.
    func record(late ending: GatewayFrame.Ending, _ tx: inout Transaction) throws(NodeError) {
        guard let id = ending.receipt, case let name = DocumentKind.modelCharge.name(id),
            tx.documents.exists(name), try OpenCharge.report.value(of: id, tx) == nil
        else { return }
        var report = ending
        (report.receipt, report.failure) = (nil, nil)
        try tx.put(name, [OpenCharge.report.set(report)])
    }

    private static func isHeir(of node: ReplicaID, _ tx: borrowing Transaction) -> Bool {
        if let found = tx.cluster.succession(of: [node], in: DocumentKind.modelCharge.rawValue, needsRemoval: false) {
            return found.heir == tx.cluster.me && !found.gone.isEmpty
        }
        // A damaged disk can keep a charge and lose its whole log, which then never ends.
        return !tx.cluster.availability.roster.contains(node) && !tx.inherited(from: [node], notNew: [node]).isEmpty
    }

    /// Settles a charge that no attempt will: one that this node has given up, or one of a node that has left.
    mutating func checkCharge(_ id: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let dueMs = min(reportDeadlinesMs.removeValue(forKey: id) ?? .max, tx.nowMs + OpenCharge.patienceMs)
        guard !ownCharges.contains(id), let charge = try OpenCharge.stored.value(of: id, tx) else { return .onChange }
        guard charge.node == tx.cluster.me || Self.isHeir(of: charge.node, tx) else {
            let isMember = tx.cluster.availability.roster.contains(charge.node)
            return NextCheck(atMs: tx.nowMs + (isMember ? 10_000 : 1_000), isLive: true)
        }
        reportDeadlinesMs[id] = dueMs
        let report = try OpenCharge.report.value(of: id, tx)
        guard report != nil || dueMs <= tx.nowMs else { return NextCheck(atMs: dueMs, isLive: true) }
        var worker: TaskWorker?
        if let task = charge.task {
            worker = try tx.with(Tasks.self) {
                try TaskUsage.worker(charge.agent, of: task, token: charge.token, &$0.registry, $1)
            }
        }
        try tx.atomically { [worker] tx in
            var usages = [charge.usage]
            if let report, report.usage == nil || !report.isEstimated || report.bound != nil {
                let (model, prices) = (charge.usage.model, charge.prices)
                let parts =
                    report.isEstimated
                    ? report.bound.map { [CallPart(model: model, tokens: $0, price: prices.highest)] }
                    : report.usage.map { prices.parts(of: $0, by: model, report.otherUsage) }
                let hold = try Hold.stored.value(of: id, tx) ?? Hold()
                try tx.with(Spending.self) { try $0.settle(hold, of: charge.node, used: parts ?? [], &$1) }
                usages = parts?.map(\.usage) ?? []
            }
            try tx.put(DocumentKind.modelCharge.name(id), [.remove])
            for usage in usages {
                try tx.with(Tasks.self) {
                    try TaskUsage.count(
                        usage, by: charge.agent, payers: charge.payers, for: worker,
                        isEstimated: report?.isEstimated ?? true, &$0.registry, &$1)
                }
            }
        }
        return .onChange
    }
}
