import CRDT

/// Follows entries through a light world: when each peer has read them, and over how many links they came.
struct CostWays {
    /// The way of one entry.
    struct Way {
        let written: UInt64
        /// Per peer, how many links the entry took; nil before it is there.
        var hops: [UInt8?]
        /// Per peer, microseconds since the entry was written.
        var delays: [UInt64]
    }

    private(set) var ways: [VersionVector.Entry: Way] = [:]

    /// Follows an entry that a peer has just written.
    mutating func follow(_ entry: VersionVector.Entry, at writer: Int, of peers: Int, now: UInt64) {
        var way = Way(
            written: now, hops: Array(repeating: nil, count: peers), delays: Array(repeating: 0, count: peers))
        way.hops[writer] = 0
        ways[entry] = way
    }

    /// A frame of `sender` has brought entries from the position `known` on. Some of them may have come before, and have
    /// waited for it.
    mutating func note(_ receiver: CostPeer, from known: Int, over sender: Int, at now: UInt64) {
        for position in known..<max(known, receiver.entries) {
            let entry = receiver.name(position)
            // Holding the whole way here would copy its arrays with each change.
            guard let written = ways[entry]?.written, ways[entry]!.hops[receiver.index] == nil else { continue }
            let hops = (ways[entry]!.hops[sender] ?? 0) + 1
            ways[entry]!.hops[receiver.index] = hops
            ways[entry]!.delays[receiver.index] = now - written
        }
    }
}
