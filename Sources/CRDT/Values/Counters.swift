/// A counter that only grows. Each node has a slot, and the value is the sum of all slots.
///
/// Shapiro et al., "A comprehensive study of CRDTs" (INRIA RR-7506, 2011), specification 6.
public struct GCounter: Mergeable, Sendable {
    private var slots: [ReplicaID: UInt64] = [:]

    /// Zero.
    public init() {}

    /// The sum of all slots, limited to the highest number.
    public var value: UInt64 {
        slots.values.reduce(0) { sum, slot in
            let (next, overflow) = sum.addingReportingOverflow(slot)
            return overflow ? .max : next
        }
    }

    /// Adds to the slot of a node.
    public mutating func add(_ amount: UInt64, by replica: ReplicaID) {
        guard amount > 0 else { return }
        let (next, overflow) = slots[replica, default: 0].addingReportingOverflow(amount)
        slots[replica] = overflow ? .max : next
    }

    /// Joins `other` into `self`. Returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing GCounter) -> Bool {
        var changed = false
        for (replica, theirs) in other.slots where slots[replica, default: 0] < theirs {
            slots[replica] = theirs
            changed = true
        }
        return changed
    }
}

/// A counter that grows and shrinks, made of two that grow.
///
/// Shapiro et al., "A comprehensive study of CRDTs" (INRIA RR-7506, 2011), specification 7.
public struct PNCounter: Mergeable, Sendable {
    private var increments = GCounter()
    private var decrements = GCounter()

    /// Zero.
    public init() {}

    /// Increments minus decrements, limited to the range of `Int64`.
    public var value: Int64 {
        let (up, down) = (increments.value, decrements.value)
        return up >= down ? Int64(clamping: up - down) : -Int64(clamping: down - up)
    }

    /// Adds a positive or negative amount to the slot of a node.
    public mutating func add(_ amount: Int64, by replica: ReplicaID) {
        if amount >= 0 {
            increments.add(amount.magnitude, by: replica)
        } else {
            decrements.add(amount.magnitude, by: replica)
        }
    }

    /// Joins `other` into `self`. Returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing PNCounter) -> Bool {
        let up = increments.merge(other.increments)
        return decrements.merge(other.decrements) || up
    }
}
