import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension DocumentKind {
    /// The one document that holds the `Slots`.
    package static let budgetSlots = DocumentKind(rawValue: "budget_slots")
}

/// The fractions of every budget with which the nodes begin a period.
///
/// There are 60 equal slots, dealt out over the roster when the first budget is created. They let any node start
/// spending from a new budget or on a new day without asking another, also in a partition. A slot has one writer at a
/// time: its owner or, once that has left the roster, the heir, which is the member with the lowest id.
///
/// A node claims its slots in a period's `Ledger` before it spends there. Logs are applied in causal order, so a later
/// owner sees that claim and does not use the slot in that period.
struct Slots: Sendable {
    struct Slot: JSONRecord {
        var owner = ReplicaID(0)
        /// The slot counts only in periods that began after this time on the hybrid logical clock. Until then it belonged
        /// to a node that lost its data, and with it the record of its spending.
        var validFromMs: UInt64 = 0
        /// That node.
        var lostBy: ReplicaID?
        /// When the slot was last handed over.
        var movedMs: UInt64 = 0

        static let fields: [JSONField<Self>] = [
            .required("owner", \.owner, .replica), .field("from", \.validFromMs, .count),
            .ifSet("lost_by", \.lostBy, .replica),
        ]
    }

    static let count = 60
    static let key: Name = "all"
    private static let founders = Stored(.budgetSlots, "founders", .list(of: .replica, count: 1...Int.max))
    /// The value for `founders`, before a majority has stored it.
    private static let proposal = Stored(.budgetSlots, "proposal", .list(of: .replica, count: 1...Int.max))
    private static let releasedNodes = Stored(.budgetSlots, "released", JSONType<[ReplicaID]>.list(of: .replica))
    private static let moved = Table(.budgetSlots, "slot", Slot.jsonType)
    /// How long nodes keep all their slots after a handover. The previous owner may still look present while it stops.
    private static let restMs: UInt64 = 5_000
    /// The time after which all connected members know a new one.
    private static let gossipMs: UInt64 = 60_000

    private(set) var all: [Slot] = []
    /// Nodes that have lost their data, and whose shares may be spent as the remaining records show them.
    private(set) var released: Set<ReplicaID> = []

    /// There are no slots before the first budget.
    init(_ tx: borrowing Transaction) throws(NodeError) {
        guard let founders = try Self.founders.value(of: Self.key, tx) else { return }
        released = Set(try Self.releasedNodes.value(of: Self.key, tx) ?? [])
        all = (0..<Self.count).map { Slot(owner: founders[$0 % founders.count]) }
        for entry in try Self.moved.entries(of: Self.key, tx) {
            guard let index = Int(entry.key.text), all.indices.contains(index) else { continue }
            all[index] = entry.value
            all[index].movedMs = entry.field.stamp.milliseconds
            if entry.value.lostBy.map(released.contains) == true { all[index].validFromMs = 0 }
        }
    }

    /// Deals the slots over the roster unless that has been done. Returns whether they exist now.
    ///
    /// Two nodes that deal over different rosters give out more than the whole. For example, a new node that has not met
    /// its cluster would take all slots. So only a node that is up to date with a majority deals. It may have been cut off
    /// without knowing, so it first waits until a majority has stored the roster, which a later dealer then uses too.
    @discardableResult
    static func createIfMissing(_ tx: inout Transaction) throws(NodeError) -> Bool {
        guard try founders.value(of: key, tx) == nil else { return true }
        guard tx.cluster.isCaughtUpWithMajority else { return false }
        let proposed = try proposal.value(of: key, tx)
        let roster = proposed ?? tx.cluster.availability.roster.union([tx.cluster.me]).sorted()
        if proposed == nil { try tx.set(proposal, in: key, to: roster) }
        guard tx.cluster.leasedMajority().isHere,
            tx.cluster.isStored(proposal.name, of: .budgetSlots, key, by: .majority)
        else { return false }
        try tx.set(founders, in: key, to: roster)
        return true
    }

    /// Deals the slots over the current roster, as far as this node may move them. Returns whether any is misplaced.
    ///
    /// A member gives slots only to members that have too few. A node that has just failed still looks present, even
    /// beside its replacement, and any slot that it got would be lost with it.
    func rebalance(_ tx: inout Transaction) throws(NodeError) -> Bool {
        let (availability, me) = (tx.cluster.availability, tx.cluster.me)
        let roster = availability.roster.sorted()
        guard !roster.isEmpty else { return false }
        var deficits: [ReplicaID: Int] = [:]
        for (index, slot) in all.enumerated() {
            deficits[roster[index % roster.count], default: 0] += 1
            deficits[slot.owner, default: 0] -= 1
        }
        func isMisplaced(_ index: Int) -> Bool {
            let (owner, target) = (all[index].owner, roster[index % roster.count])
            return owner != target && (deficits[target, default: 0] > 0 || !availability.roster.contains(owner))
        }
        let misplaced = all.indices.filter(isMisplaced)
        guard !misplaced.isEmpty else { return false }
        let changedMs =
            tx.documents.fields(of: DocumentKind.budgetSlots.name(Self.key)).map(\.stamp.milliseconds).max() ?? 0
        let owners = Set(all.map(\.owner))
        let gone = tx.inherited(
            from: owners.sorted(), notNew: tx.cluster.stampMs > changedMs + Self.gossipMs ? owners : released)
        let isResting = all.enumerated().contains { [stampMs = tx.cluster.stampMs] index, slot in
            let mayBeHandedOver = slot.owner == me || slot.owner != roster[index % roster.count]
            return mayBeHandedOver && stampMs < slot.movedMs + Self.restMs
        }
        var changes: [DocumentMap.Change] = []
        for index in misplaced where isMisplaced(index) {
            var slot = all[index]
            let target = roster[index % roster.count]
            if gone.contains(slot.owner) {
                if !tx.cluster.isRemoved(slot.owner) {
                    slot.validFromMs = tx.cluster.stampMs
                    slot.lostBy = slot.owner
                }
            } else if slot.owner != me || !availability.available.contains(target) || isResting {
                continue
            }
            slot.owner = target
            deficits[target, default: 0] -= 1
            changes.append(Self.moved["\(index)"].set(slot))
        }
        if !changes.isEmpty { try tx.put(DocumentKind.budgetSlots.name(Self.key), changes) }
        return true
    }

    /// Whether this node has founded its cluster from a backup: it is the only member, and has no slot of its own.
    func areFromBackup(_ tx: borrowing Transaction) -> Bool {
        let owners = Set(all.map(\.owner))
        return !owners.contains(tx.cluster.me) && tx.isSoleVoter && owners.contains { !tx.cluster.isRemoved($0) }
    }

    /// Releases the shares of all nodes that have left the roster, and returns those that were not released before. Nodes
    /// that no slot or stake refers to any longer are dropped from the record.
    @discardableResult
    func release(_ tx: inout Transaction) throws(NodeError) -> [ReplicaID] {
        var nodes = Set(all.map(\.owner) + all.compactMap(\.lostBy))
        var decoded = DecodedFields<Ledger.Entry>()
        for key in tx.keys(of: .ledger) { nodes.formUnion(try Ledger(key, &decoded, tx).holders) }
        nodes.subtract(tx.cluster.availability.roster)
        let added = nodes.subtracting(released).sorted()
        if !added.isEmpty { try tx.set(Self.releasedNodes, in: Self.key, to: nodes.sorted()) }
        return added
    }

    /// Hands all slots of this node to peers.
    func handOver(to peers: [ReplicaID], _ tx: inout Transaction) throws(NodeError) {
        let me = tx.cluster.me
        let changes = all.indices.filter { all[$0].owner == me }.enumerated().map { number, index in
            var slot = all[index]
            slot.owner = peers[number % peers.count]
            return Self.moved["\(index)"].set(slot)
        }
        if !changes.isEmpty { try tx.put(DocumentKind.budgetSlots.name(Self.key), changes) }
    }
}

extension Transaction {
    /// Whether this node is the whole cluster. A node that is pending may just not know its peers yet.
    fileprivate var isSoleVoter: Bool { cluster.isOnlyMember && cluster.member(cluster.me)?.isPending == false }

    /// The nodes among `holders` that have left the roster, if this node is their heir for budgets.
    ///
    /// - Parameter notNew: Nodes that cannot be new members of which this node has yet to learn.
    package func inherited(from holders: [ReplicaID], notNew: Set<ReplicaID>) -> [ReplicaID] {
        // No peer can have further writes of theirs, so the only member need not wait for the end of their logs.
        if isSoleVoter { return holders.filter { $0 != cluster.me } }
        let roster = cluster.availability.roster
        guard roster.min() == cluster.me else { return [] }
        let ended =
            cluster.succession(of: holders, in: DocumentKind.budgetSlots.rawValue, needsRemoval: false)?.gone ?? []
        guard cluster.isCaughtUpWithMajority, roster.isSubset(of: cluster.presentNodes) else { return ended }
        // A node gets slots without asking, so it may have no log whose end could be awaited.
        return holders.filter { node in
            guard !ended.contains(node) else { return true }
            guard !roster.contains(node), cluster.member(node) != nil || notNew.contains(node) else { return false }
            return !events.vectorWithEndedLogs.entries.contains { cluster.node(of: $0.replica) == node }
        }
    }
}
