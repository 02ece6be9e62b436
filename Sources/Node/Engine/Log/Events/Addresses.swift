import JSON

/// The distinct addresses (scopes and topics) of the events in memory. Together with `ChainIndex` they form an index by
/// address, so a client that resumes with a pattern reads only matching events.
struct Addresses: Sendable {
    struct Address: Sendable {
        /// The hash of `kind` and `text`.
        let hash: UInt64
        let kind: EventKind
        let text: [UInt8]
    }

    private var known: [UInt64: Address] = [:]
    /// A direct-mapped cache of known hashes, indexed by their low bits. Most events use a recent address.
    private var recent = ContiguousArray<UInt64>(repeating: 0, count: 1_024)
    private var sweepAt = 4_096

    /// The number of addresses, including those that have no events left.
    var count: Int { known.count }

    /// Records the address of an event.
    mutating func note(_ hash: UInt64, _ kind: EventKind, _ text: RawSpan) {
        let place = Int(truncatingIfNeeded: hash) & (recent.count - 1)
        guard recent[place] != hash else { return }
        recent[place] = hash
        guard known[hash] == nil else { return }
        known[hash] = Address(hash: hash, kind: kind, text: text.withUnsafeBytes { Array($0) })
    }

    /// Whether there are enough addresses to justify a sweep for those without events.
    var isSweepDue: Bool { known.count >= sweepAt }
    var all: some Collection<Address> { known.values }

    /// Removes all addresses except `held`.
    mutating func keep(_ held: [Address]) {
        known = Dictionary(uniqueKeysWithValues: held.map { ($0.hash, $0) })
        recent = ContiguousArray(repeating: 0, count: recent.count)
        sweepAt = max(4_096, known.count * 2)
    }

    /// The addresses that match at least one filter.
    func matching(_ filters: [Filter]) -> [Address] {
        known.values.filter { address in
            filters.contains {
                $0.kind == address.kind && ($0.address?.matches(address.text.span.bytes) ?? true)
            }
        }
    }
}
