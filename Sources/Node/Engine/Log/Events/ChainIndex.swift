import Gossip

/// Three hash tables over log positions: by id, by address and by trace. Each position holds the distance to the
/// previous one in its bucket. Positions dropped at the front need no unlinking, because a link below the floor ends
/// the chain.
///
/// A bucket holds the low 32 bits of its last position. After four billion positions, an untouched bucket appears to
/// point at a recent one. That only costs an extra lookup, because callers verify each match.
struct ChainIndex: Sendable {
    enum Chain { case id, address, trace }

    /// One value per chain: either three hashes or three distances.
    struct Triple: BitwiseCopyable, Sendable {
        var id: UInt32 = 0
        var address: UInt32 = 0
        var trace: UInt32 = 0

        subscript(chain: Chain) -> UInt32 {
            switch chain {
            case .id: id
            case .address: address
            case .trace: trace
            }
        }
    }

    /// The intended number of positions, a power of two. Chains get longer beyond it.
    let capacity: Int
    /// The buckets of all three tables. The id table is the largest: ids are unique, and each peer event is looked up.
    private var buckets: ContiguousArray<UInt32> = []
    private var links: ChunkedQueue<Triple>

    /// Creates an index whose first position is `start`. It is usable once `clear` has returned true.
    init(capacity: Int, start: Int) {
        self.capacity = capacity
        links = ChunkedQueue(start: start)
        buckets.reserveCapacity(bucketCount)
    }

    /// One past the last log position that was inserted.
    var end: Int { links.end }

    private var bucketCount: Int { capacity + capacity / 8 + capacity / 4 }

    @inline(__always) private static func bucket(_ chain: Chain, _ hash: UInt32, _ capacity: Int) -> Int {
        switch chain {
        case .id: Int(hash) & (capacity &- 1)
        case .address: capacity &+ Int(hash) & (capacity >> 3 &- 1)
        case .trace: capacity &+ capacity >> 3 &+ Int(hash) & (capacity >> 2 &- 1)
        }
    }

    /// Initializes up to `count` more buckets, and returns whether all are ready. Millions at once would stall the
    /// node.
    @discardableResult mutating func clear(atMost count: Int = .max) -> Bool {
        let missing = bucketCount - buckets.count
        if missing > 0 { buckets.append(contentsOf: repeatElement(.max, count: min(missing, count))) }
        return missing <= count
    }

    /// Inserts the next log positions, up to `end`, into the hash tables. `hashes` returns the three hashes of a
    /// position, or nil to leave it out.
    @inline(__always) mutating func link(upTo end: Int, _ hashes: (Int) -> Triple?) {
        let (start, capacity) = (links.end, capacity)
        withUnsafeTemporaryAllocation(of: Triple?.self, capacity: end - start) { batch in
            for at in 0..<end - start { batch.initializeElement(at: at, to: hashes(start &+ at)) }
            // The buckets are rarely in the CPU cache. Updating them in a tight loop of their own lets the processor
            // overlap the cache misses.
            buckets.withUnsafeMutableBufferPointer { buckets in
                for at in 0..<end - start {
                    guard let hashes = batch[at] else { continue }
                    let position = UInt32(truncatingIfNeeded: start &+ at)
                    func push(_ chain: Chain) -> UInt32 {
                        position &- exchange(&buckets[Self.bucket(chain, hashes[chain], capacity)], with: position)
                    }
                    batch[at] = Triple(id: push(.id), address: push(.address), trace: push(.trace))
                }
            }
            for at in 0..<end - start { links.append(batch[at] ?? Triple()) }
        }
    }

    /// Forgets the log positions before `floor`, which may be beyond the last inserted position.
    mutating func drop(before floor: Int) {
        if floor > links.end { links = ChunkedQueue(start: floor) } else { links.drop(before: floor) }
    }

    /// The latest position in the hash's bucket. The result is below the first indexed position if there is none.
    func last(_ chain: Chain, _ hash: UInt32) -> Int {
        end - 1 - Int(UInt32(truncatingIfNeeded: end - 1) &- buckets[Self.bucket(chain, hash, capacity)])
    }

    /// The previous position in the same bucket. The result is below the first indexed position if there is none.
    func previous(_ chain: Chain, _ position: Int) -> Int {
        let distance = links[position][chain]
        return distance == 0 ? -1 : position - Int(distance)
    }
}
