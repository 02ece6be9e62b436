import CRDT
import Engine
import JSON
import ModelAPI
import ServiceKit

extension DocumentKind {
    /// A model call whose reservation is not settled.
    package static let modelCharge = DocumentKind(rawValue: "model_charge")
}

/// The stored form of a reservation, with which another process can settle it.
package struct Hold: JSONRecord {
    package static let stored = Stored(.modelCharge, "hold", jsonType)

    var ledgers: [Name] = [], charge = Charge()

    package static let fields: [JSONField<Self>] = [
        .required("ledgers", \.ledgers, .list(of: .anyName)), .required("charge", \.charge, .record),
    ]

    package init() {}

    init(_ charge: Charge, in ledgers: [Name]) { (self.charge, self.ledgers) = (charge, ledgers) }

    /// The sums of all holds, by ledger.
    static func totals(_ tx: borrowing Transaction) throws(NodeError) -> [Name: Charge] {
        var totals: [Name: Charge] = [:]
        for id in tx.keys(of: .modelCharge) {
            guard let hold = try stored.value(of: id, tx) else { continue }
            for key in hold.ledgers { totals[key] = (totals[key] ?? Charge()) + hold.charge }
        }
        return totals
    }
}

extension Spending {
    /// Replaces the amount that `node` has reserved with a usage. That node's stake may have moved since, so the refund
    /// goes to the ledger as a whole.
    package mutating func settle(
        _ hold: Hold, of node: ReplicaID, used: [CallPart], _ tx: inout Transaction
    )
        throws(NodeError)
    {
        let cost = Charge(tokens: UInt64(used.tokens), microdollars: UInt64(used.microdollars.rounded(.up)))
        let field = Ledger.refunds[Name("\(node)")]
        for key in hold.ledgers where tx.documents.exists(DocumentKind.ledger.name(key)) {
            var ledger = try Ledger(key, &entries, tx)
            // A budget that was deleted and created again has less on record.
            let recorded = Charge(
                tokens: ledger.shares(.tokens, amount: 0).spent, microdollars: ledger.shares(.usd, amount: 0).spent)
            let (unused, excess) = (hold.charge - cost, cost - hold.charge)
            let total = (try field.value(of: key, tx) ?? Charge()) + (unused - (unused - recorded))
            try tx.set(field, in: key, to: total)
            guard excess != Charge() else { continue }
            for unit in Unit.allCases { ledger.spend(Int64(excess[unit]), unit) }
            try ledger.write(&entries, &tx)
        }
    }
}
