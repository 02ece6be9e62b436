/// Counts the successes and failures of one approach, with weights that fade on a logical clock. ``Ranking`` keeps that
/// clock, and one counter for each approach.
///
/// Each outcome has a *reading* of the clock, and weighs e^((reading − clock) / ``clockUnit``). This is forward decay
/// (Cormode et al., "Forward Decay: A Practical Time Decay Model for Streaming Systems", ICDE 2009).
///
/// As in a ``GCounter``, each replica's outcomes are summed separately and in that replica's order, and a merge takes the
/// later of two sums. A read adds them in the order of the replicas' ids, so all replicas agree bit for bit.
///
/// The sums are also split by *era*, a span of 20 clock units. Only the current and the previous era count, because an older
/// outcome weighs less than e^-20. Whether a sum counts thus depends only on the clock, so replicas can drop old sums at
/// different times, and need no tombstones.
public struct OutcomeCounter: Mergeable, Sendable {
    /// The distance between two readings over which a weight falls by the factor e.
    public static let clockUnit: UInt64 = 1_000_000_000
    /// The highest valid reading.
    public static let maximumReading = UInt64(Int64.max)

    /// The outcomes of one replica in one era.
    private struct Part: Equatable, Sendable {
        let replica: ReplicaID
        /// The `HybridTimestamp.time` of the last outcome.
        var time: UInt64
        /// The highest reading, to which `counts` is relative.
        var reading: UInt64
        var counts = OutcomeCounts()

        var key: (ReplicaID, UInt64) { (replica, OutcomeCounter.era(of: reading)) }

        /// The time decides. The other fields differ at equal times only if a replica has missed an outcome.
        func precedes(_ other: Part) -> Bool {
            (time, reading, counts.successes, counts.failures)
                < (other.time, other.reading, other.counts.successes, other.counts.failures)
        }

        func counts(at clock: UInt64) -> OutcomeCounts {
            let weight = OutcomeCounter.weight(of: reading, at: clock)
            return OutcomeCounts(successes: counts.successes * weight, failures: counts.failures * weight)
        }
    }

    /// Sorted by `key`, which is unique.
    private var parts: [Part] = []

    /// Creates a counter without outcomes.
    public init() {}

    /// Whether the counter has no outcomes.
    public var isEmpty: Bool { parts.isEmpty }

    /// The memory of the sums, in bytes.
    var byteCount: Int { parts.count * MemoryLayout<Part>.stride }

    static func era(of reading: UInt64) -> UInt64 { reading / (20 * clockUnit) }

    static func hasFaded(_ reading: UInt64, at clock: UInt64) -> Bool { era(of: reading) + 1 < era(of: clock) }

    private static func weight(of reading: UInt64, at clock: UInt64) -> Double {
        reading < clock ? PortableMath.exp(minus: Double(clock - reading) / Double(clockUnit)) : 1
    }

    /// Adds an outcome. Those of one replica must be added in the order of their stamps; a repeated one is ignored.
    ///
    /// - Parameter reading: At most ``maximumReading``.
    public mutating func add(_ outcome: TrialOutcome, reading: UInt64, at stamp: HybridTimestamp) {
        let empty = Part(replica: stamp.replica, time: stamp.time, reading: reading)
        let index = parts.partitionPoint { $0.key >= empty.key }
        if index == parts.count || parts[index].key != empty.key {
            parts.insert(empty, at: index)
        } else if stamp.time <= parts[index].time {
            return
        }
        var part = parts[index]
        part.counts = part.counts(at: reading)
        (part.time, part.reading) = (stamp.time, max(part.reading, reading))
        switch outcome {
        case .success: part.counts.successes += Self.weight(of: reading, at: part.reading)
        case .failure: part.counts.failures += Self.weight(of: reading, at: part.reading)
        }
        parts[index] = part
    }

    /// The counts when the clock shows `clock`, which must be at least the highest reading that was added.
    public func counts(at clock: UInt64) -> OutcomeCounts {
        var sum = OutcomeCounts()
        for part in parts where !Self.hasFaded(part.reading, at: clock) {
            let counts = part.counts(at: clock)
            sum.successes += counts.successes
            sum.failures += counts.failures
        }
        return sum
    }

    /// Frees the memory of the outcomes that no longer count at `clock`.
    public mutating func dropFaded(at clock: UInt64) { parts.removeAll { Self.hasFaded($0.reading, at: clock) } }

    /// Merges by taking the later sum of each replica and era, and returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing OutcomeCounter) -> Bool {
        var changed = false
        for theirs in other.parts {
            let index = parts.partitionPoint { $0.key >= theirs.key }
            if index == parts.count || parts[index].key != theirs.key {
                parts.insert(theirs, at: index)
            } else if parts[index].precedes(theirs) {
                parts[index] = theirs
            } else {
                continue
            }
            changed = true
        }
        return changed
    }

    var highestReading: UInt64 { parts.reduce(0) { max($0, $1.reading) } }
}

extension OutcomeCounter {
    /// Appends the number of sums as a varint. Each sum follows as a replica id, the time of its last outcome, its reading,
    /// and its successes and failures as IEEE 754 doubles, with 8 bytes for each.
    public func encode(into out: inout [UInt8]) {
        out.append(varint: UInt64(parts.count))
        for part in parts {
            out.append(replica: part.replica)
            out.append(littleEndian: part.time)
            out.append(littleEndian: part.reading)
            out.append(littleEndian: part.counts.successes.bitPattern)
            out.append(littleEndian: part.counts.failures.bitPattern)
        }
    }

    /// Decodes the output of ``encode(into:)`` and advances the cursor past it.
    ///
    /// - Throws: ``DecodeError`` if the input is truncated, a number is out of range, or the sums are out of order.
    public init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        func count(_ cursor: inout ByteCursor) throws(DecodeError) -> Double {
            let value = Double(bitPattern: try cursor.u64(bytes))
            guard value.sign == .plus, value <= Double(UInt64.max) else { throw .badValue(field: "count") }
            return value
        }
        for _ in 0..<(try cursor.count(bytes, limit: .max)) {
            let part = Part(
                replica: try cursor.replica(bytes), time: try cursor.u64(bytes), reading: try cursor.u64(bytes),
                counts: OutcomeCounts(successes: try count(&cursor), failures: try count(&cursor)))
            guard part.reading <= Self.maximumReading else { throw .badValue(field: "reading") }
            guard parts.last.map({ $0.key < part.key }) ?? true else { throw .badValue(field: "order of sums") }
            parts.append(part)
        }
    }
}
