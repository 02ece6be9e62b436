/// Entries that arrived before the entries they depend on. Limited in bytes: entries beyond the limit are dropped and
/// requested again.
struct ReorderBuffer: Sendable {
    private(set) var limitBytes: Int
    /// The estimated memory overhead per entry.
    private static let overheadBytes = 128

    private var entries: [Int: [UInt64: [UInt8]]] = [:]
    /// For each log, the cached result of `contiguous`.
    private var runs: [Int: UInt64] = [:]
    /// Bytes of the waiting entries, with overhead.
    private(set) var heldBytes = 0
    /// Entries dropped because of the limit.
    private(set) var dropped = 0

    init(limitBytes: Int) { self.limitBytes = limitBytes }

    /// Replaces the limit. If the entries exceed the new one, all are dropped.
    mutating func limit(toBytes bytes: Int) {
        limitBytes = bytes
        guard heldBytes > bytes else { return }
        dropped += entries.values.reduce(0) { $0 + $1.count }
        (entries, runs, heldBytes) = ([:], [:], 0)
    }

    var isEmpty: Bool { entries.isEmpty }

    /// The logs that have buffered entries, as ascending indices into `ReplicatedLog.logs`.
    var slots: [Int] { entries.keys.sorted() }

    /// Buffers all entries of one request from `frame`, or none if they would exceed the limit.
    mutating func keep(slot: Int, _ request: [ReceivedEntry], of frame: RawSpan) {
        let missing = request.filter { entries[slot]?[$0.sequence] == nil }
        let bytes = missing.reduce(0) { $0 + $1.range.count + Self.overheadBytes }
        guard heldBytes + bytes <= limitBytes else {
            dropped += missing.count
            return
        }
        heldBytes += bytes
        for entry in missing {
            entries[slot, default: [:]][entry.sequence] = frame.extracting(entry.range).withUnsafeBytes { Array($0) }
        }
    }

    /// The waiting entry with this number.
    func entry(slot: Int, sequence: UInt64) -> [UInt8]? { entries[slot]?[sequence] }

    /// The sequence numbers of the buffered request that directly follows `head`; empty if its first entry is not
    /// buffered.
    func request(slot: Int, after head: UInt64) -> Range<UInt64> {
        guard let waiting = entries[slot], waiting[head + 1] != nil else { return head + 1..<head + 1 }
        var end = head + 2
        while let entry = waiting[end], LogEntry.joinsPrevious(entry.span.bytes) { end += 1 }
        return head + 1..<end
    }

    /// Returns the highest sequence number up to which all entries after `sequence` are buffered, or `sequence` itself
    /// if the next entry is missing.
    mutating func contiguous(slot: Int, after sequence: UInt64) -> UInt64 {
        guard let waiting = entries[slot] else { return sequence }
        // Resume from the cached result. It stays valid, because entries are removed only from the front.
        var last = max(sequence, runs[slot] ?? 0)
        while waiting[last + 1] != nil { last += 1 }
        runs[slot] = last
        return last
    }

    /// Removes one entry after it was applied, whether from here or from a frame.
    mutating func remove(slot: Int, sequence: UInt64) {
        guard let bytes = entries[slot]?.removeValue(forKey: sequence) else { return }
        heldBytes -= bytes.count + Self.overheadBytes
        if entries[slot]?.isEmpty ?? false {
            entries[slot] = nil
            runs[slot] = nil
        }
    }

    /// Removes a slot's entries up to and including `sequence`, for example because a snapshot has covered them.
    mutating func remove(slot: Int, through sequence: UInt64) {
        for number in (entries[slot] ?? [:]).keys where number <= sequence { remove(slot: slot, sequence: number) }
    }

    /// Removes all buffered entries of a log.
    mutating func forget(slot: Int) { remove(slot: slot, through: .max) }

    /// Traps if the byte count or the cached results of `contiguous` contradict the entries
    /// (`Cluster.checkInvariants`).
    func checkInvariants(slotCount: Int) {
        var count = 0
        for (slot, waiting) in entries {
            precondition(
                slot < slotCount && !waiting.isEmpty, "\(waiting.count) entries wait in slot \(slot) of \(slotCount)")
            count += waiting.count
        }
        precondition(
            heldBytes >= count * Self.overheadBytes && heldBytes <= limitBytes && (count > 0 || heldBytes == 0),
            "\(count) waiting entries take \(heldBytes) of \(limitBytes) bytes")
        for (slot, last) in runs {
            precondition(entries[slot] != nil, "the empty slot \(slot) has a run up to \(last)")
        }
    }
}
