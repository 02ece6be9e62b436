/// A counter that never falls below zero, on however many sides of a partition it is spent.
///
/// Each node holds a part of the value, of which it may spend without asking anybody, and it may give some to another node. A node
/// changes only its own slot, and there only upwards. Balegas et al., "Extending Eventually Consistent Cloud Databases for Enforcing
/// Numeric Invariants" (SRDS 2015), section 4.
///
/// Beyond the paper, a node can take over the part of one that is gone for good. If two do, or if that one comes back, the same amount
/// can be spent twice, and the value may fall below zero. Nothing is ever lost or made: the value is always what was added less what
/// was spent.
public struct BoundedCounter: Mergeable, Sendable {
    /// What one node has done so far.
    public struct Slot: Equatable, Sendable {
        /// What it has added to the value.
        public var added: UInt64 = 0
        /// What it has taken off.
        public var spent: UInt64 = 0
        /// What it has given to other nodes.
        public var given: [ReplicaID: UInt64] = [:]
        /// What it has taken over from nodes that are gone for good.
        public var inherited: [ReplicaID: UInt64] = [:]

        /// Nothing done.
        public init() {}
    }

    /// What each node has done.
    public private(set) var slots: [ReplicaID: Slot] = [:]

    /// Zero.
    public init() {}

    /// A counter from what is stored of each node.
    public init(_ slots: [ReplicaID: Slot]) { self.slots = slots }

    /// The slot of a node.
    public subscript(replica: ReplicaID) -> Slot { slots[replica] ?? Slot() }

    /// What is left in all.
    public var value: Int64 { slots.values.reduce(0) { $0 &+ Int64(truncatingIfNeeded: $1.added &- $1.spent) } }

    /// What a node may spend or give away by itself.
    public func share(of replica: ReplicaID) -> UInt64 {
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

    /// Adds to the value, and to the share of a node.
    public mutating func add(_ amount: UInt64, by replica: ReplicaID) {
        slots[replica, default: Slot()].added += amount
    }

    /// Takes from the share of a node; false if that is too small. After an overdraft the shares add up to more than the
    /// value, and then the value is the limit.
    public mutating func spend(_ amount: UInt64, by replica: ReplicaID) -> Bool {
        guard min(share(of: replica), UInt64(clamping: value)) >= amount else { return false }
        slots[replica, default: Slot()].spent += amount
        return true
    }

    /// Gives a part of a node's share to another; false if it is too small.
    public mutating func give(_ amount: UInt64, from replica: ReplicaID, to other: ReplicaID) -> Bool {
        guard replica != other, share(of: replica) >= amount else { return false }
        slots[replica, default: Slot()].given[other, default: 0] += amount
        return true
    }

    /// Lets a node take over the share of one that is gone for good. Returns how much that was.
    @discardableResult public mutating func inherit(from gone: ReplicaID, by replica: ReplicaID) -> UInt64 {
        let amount = share(of: gone)
        guard replica != gone, amount > 0 else { return 0 }
        slots[replica, default: Slot()].inherited[gone, default: 0] += amount
        return amount
    }

    /// Joins `other` into `self`. Returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing BoundedCounter) -> Bool {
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
