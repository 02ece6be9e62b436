/// Order-independent hashes of the signal operations, one for each minute of their timestamps. Nodes compare them to
/// detect divergence.
///
/// Minutes whose operations have been compacted into checkpoints are excluded, because nodes may have compacted up to
/// different times. Each remaining minute takes about 50 bytes.
struct SignalHashes: Sendable {
    private struct Minute: Sendable {
        var count = 0
        var sum: UInt64 = 0
    }

    private var minutes: [UInt64: Minute] = [:]
    private var lastFolded: UInt64 = 0

    static func minute(_ time: UInt64) -> UInt64 { (time >> 16) / 60_000 }

    mutating func add(_ operation: Signal.Operation, key: UInt64) {
        let minute = Self.minute(operation.stamp.time)
        guard minute > lastFolded else { return }
        minutes[minute, default: Minute()].count += 1
        minutes[minute]!.sum &+= operation.hash(key: key)
    }

    mutating func remove(_ operation: Signal.Operation, key: UInt64) {
        let minute = Self.minute(operation.stamp.time)
        guard minute > lastFolded, var rest = minutes[minute] else { return }
        rest.count -= 1
        rest.sum &-= operation.hash(key: key)
        minutes[minute] = rest.count > 0 ? rest : nil
    }

    /// Permanently drops all minutes up to and including the one that contains the hybrid clock time `time`.
    mutating func drop(through time: UInt64) {
        guard Self.minute(time) > lastFolded else { return }
        lastFolded = Self.minute(time)
        let oldest = lastFolded
        minutes = minutes.filter { $0.key > oldest }
    }

    func list(after time: UInt64) -> [(minute: UInt64, hash: UInt64)] {
        let oldest = max(lastFolded, Self.minute(time))
        return minutes.filter { $0.key > oldest }.map { (minute: $0.key, hash: $0.value.sum) }
            .sorted { $0.minute < $1.minute }
    }
}
