import JSON
import CRDT

/// The scopes and topics of the events that are held, each once. With the index's chains they make an index by address, so
/// that whoever resumes with a pattern reads only what matches.
struct Addresses: Sendable {
    /// One scope or topic.
    struct Address: Sendable {
        /// Of the kind of event and the text.
        let hash: UInt64
        let kind: EventKind
        let text: [UInt8]
    }

    private var known: [UInt64: Address] = [:]
    /// Hashes of addresses that are surely known, each at the place that its lowest bits name: most events are on an address
    /// that was used shortly before.
    private var recent = ContiguousArray<UInt64>(repeating: 0, count: 1_024)
    private var sweepAt = 4_096

    /// How many there are, some of which may have no event left.
    var count: Int { known.count }

    /// Notes an event.
    mutating func note(_ hash: UInt64, _ kind: EventKind, _ text: RawSpan) {
        let place = Int(truncatingIfNeeded: hash) & (recent.count - 1)
        guard recent[place] != hash else { return }
        recent[place] = hash
        guard known[hash] == nil else { return }
        known[hash] = Address(hash: hash, kind: kind, text: text.withUnsafeBytes { Array($0) })
    }

    /// Whether it is worth looking at all of them for those on which no event is held any more.
    var isSweepDue: Bool { known.count >= sweepAt }
    /// All of them.
    var all: some Collection<Address> { known.values }

    /// Forgets all but these.
    mutating func keep(_ held: [Address]) {
        known = Dictionary(uniqueKeysWithValues: held.map { ($0.hash, $0) })
        recent = ContiguousArray(repeating: 0, count: recent.count)
        sweepAt = max(4_096, known.count * 2)
    }

    /// Those that some filter wants.
    func matching(_ filters: [Filter]) -> [Address] {
        known.values.filter { address in
            filters.contains {
                $0.kind == address.kind && ($0.address?.matches(address.text.span.bytes) ?? true)
            }
        }
    }
}
