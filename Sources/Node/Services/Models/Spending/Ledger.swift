import CRDT
import Engine
import JSON
import ModelAPI
import ServiceKit

extension DocumentKind {
    /// A `Ledger`, by `Allowance.key`.
    package static let ledger = DocumentKind(rawValue: "ledger")
}

/// The cost of model calls in both units.
struct Charge: Equatable, JSONRecord {
    var tokens: UInt64 = 0, microdollars: UInt64 = 0

    private static let maximum: UInt64 = 1 << 52, amount = JSONType<UInt64>.integer(0...Int(maximum))
    static let fields: [JSONField<Self>] = [
        .field("tokens", \.tokens, amount), .field("microdollars", \.microdollars, amount),
    ]

    subscript(unit: Unit) -> UInt64 { unit == .usd ? microdollars : tokens }

    static func + (a: Charge, b: Charge) -> Charge {
        Charge(
            tokens: min(a.tokens + b.tokens, maximum),
            microdollars: min(a.microdollars + b.microdollars, maximum))
    }

    static func - (a: Charge, b: Charge) -> Charge {
        Charge(
            tokens: a.tokens - min(a.tokens, b.tokens),
            microdollars: a.microdollars - min(a.microdollars, b.microdollars))
    }
}

extension Charge {
    init(_ usage: TokenUsage, _ price: Price?) {
        self.init(
            tokens: UInt64(usage.total),
            microdollars: UInt64(min(price?.microdollars(for: usage) ?? 0, 1e18).rounded(.up)))
    }
}

/// The spending and the transfers of all nodes for one budget and period.
///
/// Each log writes only its own field, which holds the net changes that it has made to the stakes of all nodes. The
/// stakes are the sum of these fields and of the `Slots`, so any order of merges gives the same result.
/// `Subtotals` replace the fields of old logs.
struct Ledger: Sendable {
    struct Entry: JSONRecord {
        struct Change: JSONRecord {
            var node = ReplicaID(0), unit = Unit.tokens, stake = Shares.Stake()

            /// JSON numbers cannot hold 64 bits.
            private static let exact = JSONType<String>.text.converting(
                read: { (text) throws(NodeError) in
                    guard let value = Int64(text) else { throw .invalid("expected an integer") }
                    return value
                }, write: { (value: Int64) in "\(value)" })
            static let fields: [JSONField<Self>] = [
                .required("node", \.node, .replica), .required("unit", \.unit, .choice),
                .field("parts", \.stake.parts, exact), .field("spent", \.stake.spent, exact),
            ]
        }

        var node = ReplicaID(0)
        /// The slots that this log has claimed, as a bit set.
        var slots: UInt64 = 0
        var changes: [Change] = []
        /// When this log first wrote to the ledger, on the hybrid logical clock; 0 if that is unknown.
        var sinceMs: UInt64 = 0
        /// Only in the entry that an import by release 0.3.0 has written: where its spending has come from.
        var origins: [SpendingOrigins.Imported] = []

        private static let bits = JSONType<String>.text.converting(
            read: { UInt64($0, radix: 16) ?? .max }, write: { (value: UInt64) in String(value, radix: 16) })
        static let fields: [JSONField<Self>] = [
            .required("node", \.node, .replica), .field("slots", \.slots, bits), .field("changes", \.changes, .record),
            .field("since", \.sinceMs, .count).omitting(json: "0"),
            .field("origins", \.origins, .record).omitting(json: "[]"),
        ]

        mutating func add(_ change: Change) {
            if let at = changes.firstIndex(where: { $0.node == change.node && $0.unit == change.unit }) {
                changes[at].stake += change.stake
            } else {
                changes.append(change)
            }
        }
    }

    private static let entriesName = "log"
    private static let entries = Table(.ledger, entriesName, Entry.jsonType)
    private static let imported = entries["imported"]
    /// For each node, the part of its spending that running calls have reserved. It tells
    /// peers that waiting for a refund may help, so the budget holds even if it is out of date.
    private static let running = Table(.ledger, "running", Charge.jsonType)
    /// For each node, the total that was refunded from its `Hold`s. Only that node or its heir writes it.
    static let refunds = Table(.ledger, "refunded", Charge.jsonType)

    let key: Name, document: String
    private let ownField: String
    private var refunded = Charge()
    private var stakes: [Unit: [ReplicaID: Shares.Stake]] = [:]
    private var own: Entry
    /// The number of slots that do not count in this period, by the node that may have spent them.
    private(set) var lostSlots: [ReplicaID: Int64] = [:]

    /// Reads a ledger. With `opening`, unclaimed slots count for their owners, and `write` claims those of
    /// this node.
    init(
        _ key: Name, opening: (slots: Slots, beganMs: UInt64)? = nil, _ decoded: inout DecodedFields<Entry>,
        _ tx: borrowing Transaction
    ) throws(NodeError) {
        let me = tx.cluster.me
        (self.key, document, own) = (key, DocumentKind.ledger.name(key), Entry(node: me))
        own.sinceMs = tx.cluster.stampMs
        ownField = "\(Self.entries.prefix)\(me)/\(tx.cluster.myLog)"
        var claims: [ReplicaID: UInt64] = [:]
        let fields = tx.documents.fields(of: document, prefix: Self.entries.prefix)
        tx.meter.charge(steps: fields.parseSteps)
        var (logs, imports) = ([Entry](), Entry?.none)
        for field in Subtotals.counted(fields) {
            let entry = try decoded.decode(field.value, of: field.name, in: document)
            if field.name == ownField { own = entry }
            if entry.origins.isEmpty { logs.append(entry) } else { imports = entry }
            claims[entry.node, default: 0] |= entry.slots
            for change in entry.changes {
                stakes[change.unit, default: [:]][change.node, default: Shares.Stake()] += change.stake
            }
        }
        let refunds = try Self.refunds.entries(in: tx.documents.fields(of: document, prefix: Self.refunds.prefix))
        if let imports {
            refunded = SpendingOrigins(logs: logs, imported: imports.origins, refunds: refunds).countedTwice
        }
        refunded = refunded + (try Self.sum(of: refunds, logs: logs, fields: fields))
        if let (slots, beganMs) = opening {
            let claimed = claims.values.reduce(0, |)
            for (index, slot) in slots.all.enumerated() where claimed >> index & 1 == 0 {
                guard slot.validFromMs < beganMs else {
                    lostSlots[slot.lostBy ?? slot.owner, default: 0] += 1
                    continue
                }
                claims[slot.owner, default: 0] |= 1 << index
                if slot.owner == me { own.slots |= 1 << index }
            }
        }
        for (node, slots) in claims {
            let stake = Shares.Stake(parts: Int64(slots.nonzeroBitCount) * (Shares.whole / Int64(Slots.count)))
            for unit in Unit.allCases { stakes[unit, default: [:]][node, default: Shares.Stake()] += stake }
        }
    }

    /// Adds up refunds, each up to the spending that its node has on record. After damage to a disk, a refund can outlive
    /// its reservation, and would otherwise cancel the calls of other nodes.
    private static func sum(of refunds: [Table<Charge>.Entry], logs: [Entry], fields: [DocumentMap.Field])
        throws(NodeError) -> Charge
    {
        guard !refunds.isEmpty else { return Charge() }
        let (byNode, imports) = (Dictionary(grouping: logs) { Name("\($0.node)") }, try imported.value(in: fields))
        return refunds.reduce(Charge()) { sum, refund in
            let own = Charge(spentIn: byNode[refund.key, default: []].flatMap(\.changes))
            let excess = refund.value - (own + Charge(spentIn: imports?.changes ?? []))
            return sum + (refund.value - excess)
        }
    }

    func shares(_ unit: Unit, amount: UInt64) -> Shares {
        Shares(stakes[unit] ?? [:], amount: amount, refunded: refunded[unit])
    }

    /// The shares if the nodes that have lost their data still had their slots.
    func sharesWithLostSlots(_ unit: Unit, amount: UInt64) -> Shares {
        var all = stakes[unit] ?? [:]
        for (node, count) in lostSlots {
            all[node, default: Shares.Stake()] += Shares.Stake(parts: count * (Shares.whole / Int64(Slots.count)))
        }
        return Shares(all, amount: amount, refunded: refunded[unit])
    }

    /// The nodes that have a stake, in order.
    var holders: [ReplicaID] {
        Set(stakes.values.flatMap { $0.filter { $0.value != Shares.Stake() }.keys }).sorted()
    }

    /// Adds to the spending of this node. A refund is negative, and limited to the spending that is on record.
    mutating func spend(_ amount: Int64, _ unit: Unit) {
        let recorded = max(0, stakes[unit]?[own.node]?.spent ?? 0)
        change(own.node, unit, by: Shares.Stake(spent: min(max(amount, -recorded), 1 << 60 - min(recorded, 1 << 60))))
    }

    mutating func give(parts: Int64, _ unit: Unit, to peer: ReplicaID) {
        change(own.node, unit, by: Shares.Stake(parts: -parts))
        change(peer, unit, by: Shares.Stake(parts: parts))
    }

    /// Moves a node's whole stake, including the parts that it has used. They regain their worth if the amount is raised.
    mutating func moveStake(of node: ReplicaID, to heir: ReplicaID) {
        for unit in Unit.allCases {
            guard let stake = stakes[unit]?[node] else { continue }
            change(node, unit, by: stake.negated)
            change(heir, unit, by: stake)
        }
    }

    private mutating func change(_ node: ReplicaID, _ unit: Unit, by stake: Shares.Stake) {
        guard stake != Shares.Stake() else { return }
        stakes[unit, default: [:]][node, default: Shares.Stake()] += stake
        own.add(Entry.Change(node: node, unit: unit, stake: stake))
    }

    /// The amounts that the running calls of these nodes have reserved.
    static func running(in key: Name, at nodes: Set<ReplicaID>, _ tx: borrowing Transaction) throws(NodeError) -> Charge
    {
        var sum = Charge()
        for node in nodes { sum = sum + (try running[Name("\(node)")].value(of: key, tx) ?? Charge()) }
        return sum
    }

    /// - Parameter reserved: The new amount that this node's running calls hold, or nil if it is unchanged.
    func write(running reserved: Charge? = nil, _ decoded: inout DecodedFields<Entry>, _ tx: inout Transaction)
        throws(NodeError)
    {
        let field = Self.running[Name("\(own.node)")]
        let note = reserved.map { [$0 == Charge() ? field.unset : field.set($0)] } ?? []
        let subtotals = Subtotals(Self.entriesName, in: document, tx)
        let replacing = try subtotals.changes(keeping: ownField) { (fields) throws(NodeError) in
            var sum = Entry(node: own.node, sinceMs: own.sinceMs)
            for entry in try Self.entries.entries(in: fields) {
                sum.sinceMs = min(sum.sinceMs, entry.value.sinceMs)
                sum.slots |= entry.value.slots
                for change in entry.value.changes { sum.add(change) }
            }
            return sum.encoded()
        }
        try tx.putOrCreate(document, [decoded.set(ownField, in: document, to: own)] + note + replacing)
    }
}
