import CRDT

/// The hash of a log up to an entry. The values `unknown` and `forked` are sentinels, which later entries do not
/// change.
enum RunningHash {
    /// The hash cannot be computed because entries were lost. The state may lack their effects.
    static let unknown: UInt64 = 0
    /// Two processes have written different entries under the same numbers.
    static let forked: UInt64 = 1
    /// The hash of a log without entries.
    static let empty: UInt64 = 2

    static func isIntact(_ hash: UInt64) -> Bool { hash >= empty }

    @inline(__always) static func next(_ hash: UInt64, _ entry: RawSpan) -> UInt64 {
        guard isIntact(hash) else { return hash }
        return entry.unsafeLoad(as: UInt8.self) == EntryKind.lost.rawValue
            ? unknown : max(empty, XXH64.avalanche(hash) &+ LogEntry.digest(entry))
    }
}
