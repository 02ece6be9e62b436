import CRDT
import Engine
import JSON
import Kit
import ModelAPI
import Spending
import Tasks

extension DocumentKind {
    /// An `OpenCharge`, by an id that its node chose.
    static let modelCharge = DocumentKind(rawValue: "model_charge")
}

/// The reservation of a running attempt, in the terms of the costs.
///
/// If its node crashes, the reservation stays spent. This record is then added to the costs, so that they show the same
/// amount as the budgets.
struct OpenCharge: JSONRecord {
    static let stored = Stored(.modelCharge, "terms", jsonType)

    var node = ReplicaID(0), usage = Usage()
    var agent: Name = "", payers = Payers()
    /// The attempt at a task for which the call was made.
    var task: Name?, token: Int?

    static let fields: [JSONField<Self>] = [
        .required("node", \.node, .replica), .required("usage", \.usage, .record),
        .required("agent", \.agent, .anyName), .field("payers", \.payers, .record),
        .ifSet("task", \.task, .anyName), .ifSet("token", \.token, .count),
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
        let id = attempt.charge ?? Name("\(tx.cluster.uniqueStamp())")
        let charge = OpenCharge(
            node: tx.cluster.me,
            usage: Usage(model: attempt.target.route.model, reservation.tokens, price: reservation.price),
            agent: attempt.agent, payers: attempt.payers, task: attempt.worker?.task,
            token: attempt.worker.map { Int($0.token.rawValue) })
        try tx.set(OpenCharge.stored, in: id, to: charge)
        attempts[number]?.charge = id
        ownCharges.insert(id)
    }

    /// Counts a charge that no attempt will settle: one of this node's earlier process, or of a node that has left.
    func checkCharge(_ id: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        guard !ownCharges.contains(id), let charge = try OpenCharge.stored.value(of: id, tx) else { return .onChange }
        if charge.node != tx.cluster.me {
            let succession = tx.cluster.succession(
                of: [charge.node], in: DocumentKind.modelCharge.rawValue, needsRemoval: false)
            guard succession?.heir == tx.cluster.me, succession?.gone.isEmpty == false else {
                let isMember = tx.cluster.availability.roster.contains(charge.node)
                return NextCheck(atMs: tx.nowMs + (isMember ? 10_000 : 1_000), isLive: true)
            }
        }
        try tx.atomically { tx in
            try tx.with(Tasks.self) { tasks, tx in
                var worker: TaskWorker?
                if let task = charge.task {
                    worker = try tasks.worker(charge.agent, of: task, token: charge.token, tx)
                }
                try tasks.count(
                    charge.usage, by: charge.agent, payers: charge.payers, for: worker, isEstimated: true, &tx)
            }
            try tx.put(DocumentKind.modelCharge.name(id), [.remove])
        }
        return .onChange
    }
}
