/// A queue group's progress through one log: which entries are settled (need no further delivery), and how often each
/// open entry has been tried.
///
/// An entry moves through three states: unreached, open with an attempt count, and settled. Merging takes the higher
/// state of each entry, so an entry is settled if any replica has settled it (Shapiro et al., "Conflict-Free Replicated
/// Data Types", SSS 2011, section 3).
///
/// Consumers move through the log in order, so the unreached entries form a few ranges. Only those ranges and the open
/// entries are stored, and everything else is implicitly settled. The size is thus proportional to the work in
/// progress.
package struct Settled: Mergeable, Hashable, Sendable {
    /// A log entry whose delivery has been attempted, and that may need to be delivered again.
    package struct Open: Hashable, Sendable {
        /// The entry's sequence number in the log.
        package let sequence: UInt64
        /// The attempt count supplied by the caller. It never decreases.
        package internal(set) var attempt: UInt32
    }

    /// The maximum number of entries in `open` that decoding accepts.
    package static let maximumOpen = 16_384

    /// The sorted ranges of sequence numbers that the queue group has neither tried to deliver nor skipped. The last
    /// one extends to `UInt64.max`.
    package private(set) var unreached: [ClosedRange<UInt64>] = [1...(.max)]
    /// The entries whose delivery has been attempted but is not finished, sorted by sequence number.
    package private(set) var open: [Open] = []

    package init() {}

    /// The highest sequence number that the queue group has tried to deliver or has skipped, or 0.
    package var through: UInt64 { unreached[unreached.count - 1].lowerBound - 1 }

    /// Returns the first sequence number at or after `first` that the queue group has neither tried to deliver nor
    /// skipped.
    package func next(from first: UInt64) -> UInt64 {
        unreached.first { $0.upperBound >= first }.map { max(first, $0.lowerBound) } ?? first
    }

    package func isSettled(_ sequence: UInt64) -> Bool {
        guard sequence > 0, next(from: sequence) > sequence else { return false }
        let at = index(of: sequence)
        return at == open.count || open[at].sequence != sequence
    }

    /// Returns the attempt count of an entry whose delivery is in progress. Returns nil if its delivery has not begun
    /// or is finished.
    package func attempt(of sequence: UInt64) -> UInt32? {
        let at = index(of: sequence)
        return at < open.count && open[at].sequence == sequence ? open[at].attempt : nil
    }

    /// Records a delivery attempt, and returns whether anything changed. An entry that is already finished stays
    /// finished.
    ///
    /// On an entry's first attempt, the untried entries directly before it, back to `first`, are marked as finished,
    /// because the caller has skipped them.
    @discardableResult package mutating func tried(_ sequence: UInt64, attempt: UInt32, from first: UInt64 = 1) -> Bool
    {
        let at = index(of: sequence)
        if reach(sequence, from: first) {
            open.insert(Open(sequence: sequence, attempt: attempt), at: at)
            return true
        }
        guard at < open.count, open[at].sequence == sequence, open[at].attempt < attempt else { return false }
        open[at].attempt = attempt
        return true
    }

    /// Marks an entry whose delivery is in progress as finished. Returns whether anything changed.
    @discardableResult package mutating func settle(_ sequence: UInt64) -> Bool {
        let at = index(of: sequence)
        guard at < open.count, open[at].sequence == sequence else { return false }
        open.remove(at: at)
        return true
    }

    /// Marks an entry as finished without any delivery attempt, together with the untried entries directly before it,
    /// back to `first`. Returns whether anything changed.
    @discardableResult package mutating func pass(_ sequence: UInt64, from first: UInt64 = 1) -> Bool {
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

    @discardableResult package mutating func merge(_ other: borrowing Settled) -> Bool {
        var merged: [Open] = []
        var (i, j) = (0, 0)
        while i < open.count || j < other.open.count {
            if j == other.open.count || i < open.count && open[i].sequence < other.open[j].sequence {
                // Only this replica lists the entry as in progress, so `other` has either not got to it yet or has
                // finished it. Keep it only in the first case.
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

    /// Marks as finished those entries that are in progress here and finished in `other`. Unlike `merge`, this does not
    /// change entries that this replica has not got to yet. Returns whether anything changed.
    @discardableResult package mutating func prune(_ other: borrowing Settled) -> Bool {
        let before = open.count
        var kept: [Open] = []
        for entry in open where !other.isSettled(entry.sequence) { kept.append(entry) }
        open = kept
        return kept.count < before
    }

    /// A copy with all attempt counts reset to zero.
    package var untried: Settled {
        var copy = self
        for at in copy.open.indices { copy.open[at].attempt = 0 }
        return copy
    }

    /// Returns the index of an open entry, or its insertion point, by binary search.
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
    /// Appends the state as varints: `through`; the number of unreached ranges below it, each as a gap and a length;
    /// and the number of open entries, each as a gap and an attempt count. A gap is the distance from the previous
    /// item.
    package func encode(into out: inout [UInt8]) {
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

    /// Decodes the output of `encode`. Throws if it is malformed or followed by extra bytes.
    package init(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let through = try cursor.varint(bytes)
        guard through < VersionVector.sequences.upperBound else { throw .badValue(field: "through") }
        unreached = []
        var last: UInt64 = 0
        for at in 0..<(try cursor.count(bytes, limit: Self.maximumOpen)) {
            let (distance, length) = (try cursor.varint(bytes), try cursor.varint(bytes))
            // Reject ranges that are out of bounds, or that touch the previous range. The encoder never writes adjacent
            // ranges.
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
