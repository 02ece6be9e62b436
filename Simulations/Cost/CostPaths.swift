import CRDT

/// Traces log entries through a `CostWorld`: the time and the number of hops after which each peer has applied them.
struct CostPaths {
    /// The propagation of one entry.
    struct Way {
        let written: UInt64
        /// For each peer: the number of hops; nil until the entry has arrived.
        var hops: [UInt8?]
        /// For each peer: the microseconds between the write and the arrival.
        var delays: [UInt64]
    }

    private(set) var ways: [VersionVector.Entry: Way] = [:]

    /// Starts tracing an entry that a peer has just written.
    mutating func follow(_ entry: VersionVector.Entry, at writer: Int, of peers: Int, now: UInt64) {
        var way = Way(
            written: now, hops: Array(repeating: nil, count: peers), delays: Array(repeating: 0, count: peers))
        way.hops[writer] = 0
        ways[entry] = way
    }

    /// Records the hop count and delay of the entries that `receiver` has just applied, from log position `known` on,
    /// after a frame from `sender`. Some of them may have arrived earlier and waited for their causal dependencies.
    mutating func note(_ receiver: CostPeer, from known: Int, over sender: Int, at now: UInt64) {
        for position in known..<max(known, receiver.entries) {
            let entry = receiver.name(position)
            // Binding the whole `Way` to a variable would copy its arrays at each change.
            guard let written = ways[entry]?.written, ways[entry]!.hops[receiver.index] == nil else { continue }
            let hops = (ways[entry]!.hops[sender] ?? 0) + 1
            ways[entry]!.hops[receiver.index] = hops
            ways[entry]!.delays[receiver.index] = now - written
        }
    }
}
