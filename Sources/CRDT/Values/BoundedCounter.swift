/// A replicated counter that does not fall below zero, even if both sides of a partition decrement it.
///
/// The value is divided into shares. Each replica may spend its own share without coordination, or transfer part of it
/// to another replica. A replica writes only its own slot, whose numbers only increase. See Balegas et al., "Extending
/// Eventually Consistent Cloud Databases for Enforcing Numeric Invariants" (SRDS 2015), section 4.
///
/// As an extension of the paper, a replica can inherit the share of one that has left permanently. If two replicas
/// inherit the same share, or its owner returns, it can be spent twice and the value can become negative. The value
/// always equals the total added minus the total spent.
package struct BoundedCounter: Mergeable, Sendable {
    /// The cumulative operations of one replica.
    package struct Slot: Equatable, Sendable {
        /// The total that the replica has added.
        package var added: UInt64 = 0
        /// The total that the replica has spent.
        package var spent: UInt64 = 0
        /// The total that the replica has transferred to each other replica.
        package var given: [ReplicaID: UInt64] = [:]
        /// The total that the replica has inherited from each departed replica.
        package var inherited: [ReplicaID: UInt64] = [:]

        package init() {}
    }

    package private(set) var slots: [ReplicaID: Slot] = [:]

    package init() {}

    /// Restores a counter from the stored totals of each replica.
    package init(_ slots: [ReplicaID: Slot]) { self.slots = slots }

    package subscript(replica: ReplicaID) -> Slot { slots[replica] ?? Slot() }

    /// The total added minus the total spent, over all replicas.
    package var value: Int64 { slots.values.reduce(0) { $0 &+ Int64(truncatingIfNeeded: $1.added &- $1.spent) } }

    /// Returns the amount that `replica` may spend or transfer without coordination.
    package func share(of replica: ReplicaID) -> UInt64 {
        let mine = self[replica]
        var (got, gone) = (mine.added, mine.spent)
        for amount in mine.inherited.values { got &+= amount }
        for amount in mine.given.values { gone &+= amount }
        for slot in slots.values {
            got &+= slot.given[replica] ?? 0
            gone &+= slot.inherited[replica] ?? 0
        }
        return got - min(got, gone)
    }

    /// Increases the value and the share of `replica`.
    package mutating func add(_ amount: UInt64, by replica: ReplicaID) {
        slots[replica, default: Slot()].added += amount
    }

    /// Spends from the part of the value that `replica` owns, or returns false if that part is too small. The total
    /// value is checked too: if two replicas have inherited from the same departed one, the parts add up to more than
    /// the total.
    package mutating func spend(_ amount: UInt64, by replica: ReplicaID) -> Bool {
        guard min(share(of: replica), UInt64(clamping: value)) >= amount else { return false }
        slots[replica, default: Slot()].spent += amount
        return true
    }

    /// Transfers part of the share of `replica` to `other`, or returns false if it is too small.
    package mutating func give(_ amount: UInt64, from replica: ReplicaID, to other: ReplicaID) -> Bool {
        guard replica != other, share(of: replica) >= amount else { return false }
        slots[replica, default: Slot()].given[other, default: 0] += amount
        return true
    }

    /// Moves the whole share of a permanently departed replica to `replica`, and returns the amount.
    @discardableResult package mutating func inherit(from gone: ReplicaID, by replica: ReplicaID) -> UInt64 {
        let amount = share(of: gone)
        guard replica != gone, amount > 0 else { return 0 }
        slots[replica, default: Slot()].inherited[gone, default: 0] += amount
        return amount
    }

    @discardableResult package mutating func merge(_ other: borrowing BoundedCounter) -> Bool {
        let before = slots
        for (replica, theirs) in other.slots {
            var mine = self[replica]
            (mine.added, mine.spent) = (max(mine.added, theirs.added), max(mine.spent, theirs.spent))
            mine.given.merge(theirs.given) { max($0, $1) }
            mine.inherited.merge(theirs.inherited) { max($0, $1) }
            slots[replica] = mine
        }
        return slots != before
    }
}
