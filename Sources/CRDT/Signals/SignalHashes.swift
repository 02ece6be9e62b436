/// Order-independent hashes of the signal operations, one for each minute of their timestamps. Nodes compare them to
/// detect divergence.
///
/// Minutes whose operations have been compacted into checkpoints are excluded, because nodes may have compacted up to
/// different times. Each remaining minute takes 24 bytes.
struct SignalHashes: Sendable {
    private struct Minute: Sendable {
        let number: UInt64
        var count = 0
        var sum: UInt64 = 0
    }

    /// In ascending order. None is empty.
    private var minutes: [Minute] = []
    private var lastFolded: UInt64 = 0

    static func minute(_ time: UInt64) -> UInt64 { (time >> 16) / 60_000 }

    mutating func add(_ operation: Signal.Operation, key: UInt64) {
        let minute = Self.minute(operation.stamp.time)
        guard minute > lastFolded else { return }
        let at = firstIndex(from: minute)
        if at == minutes.count || minutes[at].number != minute { minutes.insert(Minute(number: minute), at: at) }
        minutes[at].count += 1
        minutes[at].sum &+= operation.hash(key: key)
    }

    mutating func remove(_ operation: Signal.Operation, key: UInt64) {
        let minute = Self.minute(operation.stamp.time)
        let at = firstIndex(from: minute)
        guard at < minutes.count, minutes[at].number == minute else { return }
        minutes[at].count -= 1
        minutes[at].sum &-= operation.hash(key: key)
        if minutes[at].count == 0 { minutes.remove(at: at) }
    }

    /// Permanently drops all minutes up to and including the one that contains the hybrid clock time `time`.
    mutating func drop(through time: UInt64) {
        guard Self.minute(time) > lastFolded else { return }
        lastFolded = Self.minute(time)
        minutes.removeFirst(firstIndex(from: lastFolded + 1))
    }

    func list(after time: UInt64) -> [(minute: UInt64, hash: UInt64)] {
        minutes[firstIndex(from: Self.minute(time) + 1)...].map { (minute: $0.number, hash: $0.sum) }
    }

    private func firstIndex(from minute: UInt64) -> Int { minutes.partitionPoint { $0.number >= minute } }
}
