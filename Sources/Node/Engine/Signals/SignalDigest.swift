import CRDT

/// A summary of a node's signals, by which two peers with equal logs find out whether their signals differ. It has a hash
/// of the operations of each minute that is not folded yet.
///
/// It is encoded as `foldedThrough` (8 bytes), a count (varint), and that many pairs of a minute since the Unix epoch
/// (varint) and its hash (8 bytes).
struct SignalDigest {
    /// The maximum number of minutes that are compared. This far exceeds the window for late operations.
    private static let maximumMinutes = 4_096

    /// The hybrid clock time after which operations are compared.
    private var foldedThrough: UInt64
    private var minutes: [(minute: UInt64, hash: UInt64)] = []

    init(_ signals: borrowing SignalMap) {
        foldedThrough = signals.foldedThrough
        minutes = signals.hashes(after: foldedThrough)
        guard minutes.count > Self.maximumMinutes else { return }
        // Keep only the newest minutes. Raising `foldedThrough` makes the peer skip the older ones too.
        minutes.removeFirst(minutes.count - Self.maximumMinutes)
        foldedThrough = max(foldedThrough, minutes[0].minute * Signal.tickMs << 16 - 1)
    }

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        foldedThrough = try cursor.u64(bytes)
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumMinutes)) {
            minutes.append((try cursor.varint(bytes), try cursor.u64(bytes)))
        }
    }

    func encode(into out: inout [UInt8]) {
        out.append(littleEndian: foldedThrough)
        out.append(varint: UInt64(minutes.count))
        for (minute, hash) in minutes {
            out.append(varint: minute)
            out.append(littleEndian: hash)
        }
    }

    /// The minutes in which the operations of `signals` differ from the summarized ones. Minutes that either side has
    /// folded are skipped.
    func minutes(differingFrom signals: borrowing SignalMap) -> [UInt64] {
        let folded = max(foldedThrough, signals.foldedThrough)
        var theirs: [UInt64: UInt64] = [:]
        for (minute, hash) in minutes { theirs[minute] = hash }
        var mine: [UInt64: UInt64] = [:]
        for (minute, hash) in signals.hashes(after: folded) { mine[minute] = hash }
        // Start after the minute in which compaction stopped, because only some of that minute's operations are left.
        let first = folded >> 16 / Signal.tickMs + 1
        return Set(mine.keys).union(theirs.keys).filter { $0 >= first && mine[$0] != theirs[$0] }.sorted()
    }
}
