import CRDT
import Engine
import JSON
import ServiceKit

/// Reads the spending that release 0.3.0 has imported into a `Ledger`, by the node that has made the calls.
///
/// The same spending can also arrive through that node's log, as when a backup joins later. The ledger counts the higher of
/// the two totals, as a grow-only counter does when it merges.
struct SpendingOrigins {
    /// A node in one life of a ledger. After a budget's deletion, the same node begins again at zero.
    struct Origin: Hashable {
        var node = ReplicaID(0), sinceMs: UInt64 = 0
    }

    /// The imported spending of one origin.
    struct Imported: JSONRecord {
        var origin = Origin()
        /// The highest total in any export.
        var total = Charge()
        /// The part of the total that the ledger lacked, and that was therefore charged to the importing nodes.
        var added = Charge()

        static let fields: [JSONField<Self>] = [
            .required("node", \.origin.node, .replica), .field("since", \.origin.sinceMs, .count),
            .required("total", \.total, .record), .required("added", \.added, .record),
        ]
    }

    /// The totals that the nodes' own logs have written, less their refunds.
    private var logged: [Origin: Charge] = [:]
    private let imported: [Imported]

    /// - Parameter logs: The ledger's entries, without the one that has `imported`.
    init(logs: [Ledger.Entry], imported: [Imported], refunds: [Table<Charge>.Entry]) {
        self.imported = imported
        for (node, entries) in Dictionary(grouping: logs, by: \.node) {
            let refunded = refunds.first { $0.key == Name("\(node)") }?.value ?? Charge()
            let origin = Origin(node: node, sinceMs: entries.map(\.sinceMs).min() ?? 0)
            logged[origin] = Charge(spentIn: entries.flatMap(\.changes)) - refunded
        }
    }

    /// The imported spending that has since arrived through the logs too.
    var countedTwice: Charge {
        imported.reduce(Charge()) { $0 + ($1.added - ($1.total - logged[$1.origin, default: Charge()])) }
    }
}

extension Charge {
    init(spentIn changes: [Ledger.Entry.Change]) {
        func sum(_ unit: Unit) -> UInt64 {
            UInt64(clamping: changes.filter { $0.unit == unit }.reduce(Int64(0)) { $0 &+ $1.stake.spent })
        }
        // The addition applies the maximum.
        self = Charge() + Charge(tokens: sum(.tokens), microdollars: sum(.usd))
    }
}
