import CRDT
import Engine
import JSON
import ServiceKit

/// The spending in one copy of a `Ledger`, by the node that has made the calls.
///
/// A node's spending can reach a ledger several times: through its log, through a backup that joins later, and through any
/// number of exports. The ledger counts the highest of these totals, as a grow-only counter does when it merges (Shapiro
/// et al., "A comprehensive study of Convergent and Commutative Replicated Data Types", 2011, section 3.1.2).
struct SpendingOrigins {
    /// A node in one life of a ledger. After a budget's deletion, the same node begins again at zero.
    struct Origin: Hashable {
        var node = ReplicaID(0), sinceMs: UInt64 = 0

        /// The origin of imported spending that has no `Imported` record.
        static let unknown = Origin()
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

    /// The spending of further origins, and that which release 0.2.0 has imported, is `unattributed`.
    private static let maximumImported = 256

    /// The totals that the nodes' own logs have written, less their refunds.
    private var logged: [Origin: Charge] = [:]
    private var imported: [Origin: Imported] = [:]
    private var unattributed = Charge()

    /// - Parameter imports: The entry that imports write, which is not among `logs`.
    init(logs: [Ledger.Entry], imports: Ledger.Entry?, refunds: [Table<Charge>.Entry]) {
        for (node, entries) in Dictionary(grouping: logs, by: \.node) {
            let refunded = refunds.first { $0.key == Name("\(node)") }?.value ?? Charge()
            let origin = Origin(node: node, sinceMs: entries.map(\.sinceMs).min() ?? 0)
            logged[origin] = Charge(spentIn: entries.flatMap(\.changes)) - refunded
        }
        guard let imports else { return }
        for record in imports.origins { imported[record.origin] = record }
        unattributed = imported.values.reduce(Charge(spentIn: imports.changes)) { $0 - $1.added }
    }

    /// The imported spending that has since arrived through the logs too.
    var countedTwice: Charge {
        imported.values.reduce(Charge()) { $0 + ($1.added - ($1.total - logged[$1.origin, default: Charge()])) }
    }

    private func total(of origin: Origin) -> Charge {
        let own = logged[origin] ?? Charge()
        return own + ((imported[origin]?.total ?? Charge()) - own)
    }

    /// Merges an exported copy. Returns the spending that this one lacks, and the records that go with it.
    ///
    /// - Parameter ahead: The nodes with writes in the export that this cluster has not applied. A higher total of
    ///   another node is only a reservation that it has settled since.
    func merging(_ export: Self, ahead: Set<ReplicaID>) -> (missing: Charge, records: [Imported]) {
        let origins = export.logged.keys.filter { logged[$0] == nil || ahead.contains($0.node) } + export.imported.keys
        var (records, missing) = (imported, Charge())
        for origin in Set(origins + [.unknown]) {
            let theirs = export.total(of: origin) + (origin == .unknown ? export.unattributed : Charge())
            guard case let lacking = theirs - total(of: origin), lacking != Charge() else { continue }
            let added = (imported[origin]?.added ?? Charge()) + lacking
            records[origin] = Imported(origin: origin, total: total(of: origin) + lacking, added: added)
            missing = missing + lacking
        }
        let largest = records.values.sorted {
            ($1.added.tokens, $0.origin.node, $0.origin.sinceMs) < ($0.added.tokens, $1.origin.node, $1.origin.sinceMs)
        }
        // The unattributed spending may have come from an earlier import of the same file.
        return (missing - unattributed, Array(largest.prefix(Self.maximumImported)))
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
