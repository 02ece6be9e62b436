/// Which entries of one log a queue group has settled, and how often each open entry was tried.
///
/// Each entry is in one of three states, in rising order: not reached, open after a number of tries, settled. The join
/// takes the higher state of each entry, so it is a product of chains: an entry is settled if any replica has settled
/// it (Shapiro et al., "Conflict-Free Replicated Data Types", SSS 2011, section 3).
///
/// Entries are reached from a first one on, so those that were not reached make a few ranges. All others are settled,
/// except those in `open`. So the state is as small as the open work.
public struct Settled: Mergeable, Hashable, Sendable {
    /// An entry that was reached and is not settled.
    public struct Open: Hashable, Sendable {
        /// Its number in the log.
        public let sequence: UInt64
        /// The number of tries, as the caller counts them. It never falls.
        public internal(set) var attempt: UInt32
    }

    /// The most open entries that can be read from bytes.
    public static let maximumOpen = 16_384

    /// The entries that were not reached, in order. The last range has no end.
    private var unreached: [ClosedRange<UInt64>] = [1...(.max)]
    /// The open entries, by number.
    public private(set) var open: [Open] = []

    /// No entry was reached.
    public init() {}

    /// The highest entry reached; 0 for none.
    public var through: UInt64 { unreached[unreached.count - 1].lowerBound - 1 }

    /// The first entry from `first` on that was not reached.
    public func next(from first: UInt64) -> UInt64 {
        unreached.first { $0.upperBound >= first }.map { max(first, $0.lowerBound) } ?? first
    }

    /// Whether an entry is settled.
    public func isSettled(_ sequence: UInt64) -> Bool {
        guard sequence > 0, next(from: sequence) > sequence else { return false }
        let at = index(of: sequence)
        return at == open.count || open[at].sequence != sequence
    }

    /// The number of tries of an open entry; nil if it was not reached or is settled.
    public func attempt(of sequence: UInt64) -> UInt32? {
        let at = index(of: sequence)
        return at < open.count && open[at].sequence == sequence ? open[at].attempt : nil
    }

    /// Notes a try of an entry. If it was not reached before, this settles the entries from `first` on that stand right
    /// before it and were not reached either: the caller has passed them. Returns whether anything changed. A settled entry
    /// stays settled.
    @discardableResult public mutating func tried(_ sequence: UInt64, attempt: UInt32, from first: UInt64 = 1) -> Bool {
        let at = index(of: sequence)
        if reach(sequence, from: first) {
            open.insert(Open(sequence: sequence, attempt: attempt), at: at)
            return true
        }
        guard at < open.count, open[at].sequence == sequence, open[at].attempt < attempt else { return false }
        open[at].attempt = attempt
        return true
    }

    /// Settles an entry that was reached. Returns whether anything changed.
    @discardableResult public mutating func settle(_ sequence: UInt64) -> Bool {
        let at = index(of: sequence)
        guard at < open.count, open[at].sequence == sequence else { return false }
        open.remove(at: at)
        return true
    }

    /// Settles an entry that was not reached before, and those that it passes, as `tried` does. Returns whether anything
    /// changed.
    @discardableResult public mutating func pass(_ sequence: UInt64, from first: UInt64 = 1) -> Bool {
        reach(sequence, from: first)
    }

    private mutating func reach(_ sequence: UInt64, from first: UInt64) -> Bool {
        guard let at = unreached.firstIndex(where: { $0.contains(sequence) }) else { return false }
        let (range, start) = (unreached[at], min(first, sequence))
        var rest: [ClosedRange<UInt64>] = []
        if range.lowerBound < start { rest.append(range.lowerBound...start - 1) }
        if sequence < range.upperBound { rest.append(sequence + 1...range.upperBound) }
        unreached.replaceSubrange(at...at, with: rest)
        return true
    }

    /// Joins `other` into `self`. Returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing Settled) -> Bool {
        var merged: [Open] = []
        var (i, j) = (0, 0)
        while i < open.count || j < other.open.count {
            if j == other.open.count || i < open.count && open[i].sequence < other.open[j].sequence {
                // The entry is open here only. It is settled if `other` has reached it.
                if other.next(from: open[i].sequence) == open[i].sequence { merged.append(open[i]) }
                i += 1
            } else if i == open.count || other.open[j].sequence < open[i].sequence {
                if next(from: other.open[j].sequence) == other.open[j].sequence { merged.append(other.open[j]) }
                j += 1
            } else {
                let attempt = max(open[i].attempt, other.open[j].attempt)
                merged.append(Open(sequence: open[i].sequence, attempt: attempt))
                (i, j) = (i + 1, j + 1)
            }
        }
        let both = unreached.flatMap { range in
            other.unreached.filter { $0.overlaps(range) }.map { $0.clamped(to: range) }
        }
        let changed = merged != open || both != unreached
        (open, unreached) = (merged, both)
        return changed
    }

    /// Settles entries that are open here and settled in `other`, without reaching further ones. Returns whether
    /// anything changed.
    @discardableResult public mutating func prune(_ other: borrowing Settled) -> Bool {
        let before = open.count
        var kept: [Open] = []
        for entry in open where !other.isSettled(entry.sequence) { kept.append(entry) }
        open = kept
        return kept.count < before
    }

    /// The same state, with no try of any open entry.
    public var untried: Settled {
        var copy = self
        for at in copy.open.indices { copy.open[at].attempt = 0 }
        return copy
    }

    /// The index of an open entry, or where it would be inserted.
    private func index(of sequence: UInt64) -> Int {
        var (low, high) = (0, open.count)
        while low < high {
            let middle = (low + high) / 2
            if open[middle].sequence < sequence { low = middle + 1 } else { high = middle }
        }
        return low
    }
}

extension Settled {
    /// Appends `through`; the number of ranges before it that were not reached, and for each the distance of its ends from
    /// what stands before them; the number of open entries, and for each the distance from the one before it and its tries.
    /// All are varints.
    public func encode(into out: inout [UInt8]) {
        out.append(varint: through)
        out.append(varint: UInt64(unreached.count - 1))
        var last: UInt64 = 0
        for range in unreached.dropLast() {
            out.append(varint: range.lowerBound - last)
            out.append(varint: range.upperBound - range.lowerBound)
            last = range.upperBound
        }
        out.append(varint: UInt64(open.count))
        last = 0
        for entry in open {
            out.append(varint: entry.sequence - last)
            out.append(varint: UInt64(entry.attempt))
            last = entry.sequence
        }
    }

    /// Reads what `encode` wrote. Throws if it is malformed or bytes are left.
    public init(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let through = try cursor.varint(bytes)
        guard through < VersionVector.sequences.upperBound else { throw .badValue(field: "through") }
        unreached = []
        var last: UInt64 = 0
        for at in 0..<(try cursor.count(bytes, limit: Self.maximumOpen)) {
            let (distance, length) = (try cursor.varint(bytes), try cursor.varint(bytes))
            // Between two ranges stands an entry that was reached.
            guard distance > (at == 0 ? 0 : 1), distance < through - last, length < through - last - distance else {
                throw .badValue(field: "entries that were not reached")
            }
            unreached.append(last + distance...last + distance + length)
            last += distance + length
        }
        unreached.append(through + 1...(.max))
        last = 0
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumOpen)) {
            let distance = try cursor.varint(bytes)
            guard distance > 0, distance <= through - last else { throw .badValue(field: "open entry") }
            last += distance
            guard next(from: last) > last else { throw .badValue(field: "open entry") }
            guard let attempt = UInt32(exactly: try cursor.varint(bytes)) else { throw .badValue(field: "attempt") }
            open.append(Open(sequence: last, attempt: attempt))
        }
        guard cursor.remaining == 0 else { throw .badValue(field: "end of the progress") }
    }
}
