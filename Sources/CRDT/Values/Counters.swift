/// A grow-only counter. Each replica increments its own slot, and the value is the sum of all slots.
///
/// See Shapiro et al., "A comprehensive study of CRDTs" (INRIA RR-7506, 2011), specification 6.
public struct GCounter: Mergeable, Sendable {
    private var slots: [ReplicaID: UInt64] = [:]

    /// Creates a counter with the value zero.
    public init() {}

    /// The sum of all increments, saturating at `UInt64.max`.
    public var value: UInt64 {
        slots.values.reduce(0) { sum, slot in
            let (next, overflow) = sum.addingReportingOverflow(slot)
            return overflow ? .max : next
        }
    }

    /// Increments the counter. `replica` must be the local replica's id, or concurrent increments can be lost.
    public mutating func add(_ amount: UInt64, by replica: ReplicaID) {
        guard amount > 0 else { return }
        let (next, overflow) = slots[replica, default: 0].addingReportingOverflow(amount)
        slots[replica] = overflow ? .max : next
    }

    /// Merges by taking the higher total for each replica, and returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing GCounter) -> Bool {
        var changed = false
        for (replica, theirs) in other.slots where slots[replica, default: 0] < theirs {
            slots[replica] = theirs
            changed = true
        }
        return changed
    }
}

/// A counter that can be incremented and decremented, built from two ``GCounter`` values.
///
/// See Shapiro et al., "A comprehensive study of CRDTs" (INRIA RR-7506, 2011), specification 7.
public struct PNCounter: Mergeable, Sendable {
    private var increments = GCounter()
    private var decrements = GCounter()

    /// Creates a counter with the value zero.
    public init() {}

    /// The increments minus the decrements, clamped to `-Int64.max...Int64.max`.
    public var value: Int64 {
        let (up, down) = (increments.value, decrements.value)
        return up >= down ? Int64(clamping: up - down) : -Int64(clamping: down - up)
    }

    /// Adds a positive or negative amount. `replica` must be the local replica's id, or concurrent updates can be lost.
    public mutating func add(_ amount: Int64, by replica: ReplicaID) {
        if amount >= 0 {
            increments.add(amount.magnitude, by: replica)
        } else {
            decrements.add(amount.magnitude, by: replica)
        }
    }

    /// Merges the increments and the decrements of `other`, and returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing PNCounter) -> Bool {
        let up = increments.merge(other.increments)
        return decrements.merge(other.decrements) || up
    }
}

extension GCounter {
    /// Appends the number of replicas as a varint, then each replica's 8-byte id and its total as a varint, sorted by
    /// id.
    public func encode(into out: inout [UInt8]) {
        out.append(varint: UInt64(slots.count))
        for (replica, total) in slots.sorted(by: { $0.key < $1.key }) {
            out.append(replica: replica)
            out.append(varint: total)
        }
    }

    /// Decodes the output of ``encode(into:)`` and advances the cursor past it.
    ///
    /// - Throws: ``DecodeError`` if the input is truncated, or if a replica is repeated or has a total of zero.
    public init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        for _ in 0..<(try cursor.count(bytes, limit: .max)) {
            let (replica, total) = (try cursor.replica(bytes), try cursor.varint(bytes))
            guard total > 0, slots.updateValue(total, forKey: replica) == nil else { throw .badValue(field: "slot") }
        }
    }
}

extension PNCounter {
    /// Appends the increments and then the decrements, each in the format of ``GCounter/encode(into:)``.
    public func encode(into out: inout [UInt8]) {
        increments.encode(into: &out)
        decrements.encode(into: &out)
    }

    /// Decodes the output of ``encode(into:)`` and advances the cursor past it.
    ///
    /// - Throws: ``DecodeError`` if the input is truncated or malformed.
    public init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        increments = try GCounter(&cursor, bytes)
        decrements = try GCounter(&cursor, bytes)
    }
}
