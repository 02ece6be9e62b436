import Gossip

/// Three hash tables over the positions of the log: by id, by address and by trace. Each position holds the distance back to
/// the previous one in its bucket. So positions dropped at the front need no unlinking: a link to below the floor ends the chain.
///
/// A bucket holds the low half of its last position. After four billion positions an untouched bucket seems to point at a recent
/// one. That costs a look and nothing else, because callers compare what they find.
struct ChainIndex: Sendable {
    enum Chain { case id, address, trace }

    /// One number for each chain: hashes, or distances.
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

    /// The number of positions that it is made for, a power of two. Chains get longer beyond it.
    let capacity: Int
    /// The buckets of all three tables. Ids have the most: each event of a peer is looked up there, and no two share one.
    private var buckets: ContiguousArray<UInt32> = []
    private var links: ChunkedQueue<Triple>

    /// An index whose first position is `start`. It is used once `clear` has returned true.
    init(capacity: Int, start: Int) {
        self.capacity = capacity
        links = ChunkedQueue(start: start)
        buckets.reserveCapacity(bucketCount)
    }

    /// One past the last position linked.
    var end: Int { links.end }

    private var bucketCount: Int { capacity + capacity / 8 + capacity / 4 }

    @inline(__always) private static func bucket(_ chain: Chain, _ hash: UInt32, _ capacity: Int) -> Int {
        switch chain {
        case .id: Int(hash) & (capacity &- 1)
        case .address: capacity &+ Int(hash) & (capacity >> 3 &- 1)
        case .trace: capacity &+ capacity >> 3 &+ Int(hash) & (capacity >> 2 &- 1)
        }
    }

    /// Sets up so many more buckets, and returns whether all are there. Millions at once would hold up the node.
    @discardableResult mutating func clear(atMost count: Int = .max) -> Bool {
        let missing = bucketCount - buckets.count
        if missing > 0 { buckets.append(contentsOf: repeatElement(.max, count: min(missing, count))) }
        return missing <= count
    }

    /// Links the next positions, up to `end`. `hashes` is nil for a position that belongs in no chain.
    @inline(__always) mutating func link(upTo end: Int, _ hashes: (Int) -> Triple?) {
        let (start, capacity) = (links.end, capacity)
        withUnsafeTemporaryAllocation(of: Triple?.self, capacity: end - start) { batch in
            for at in 0..<end - start { batch.initializeElement(at: at, to: hashes(start &+ at)) }
            // Buckets are seldom in the cache. In a loop that does nothing else, the processor waits for many of them at once.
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

    /// Forgets the positions before `floor`, linked or not.
    mutating func drop(before floor: Int) {
        if floor > links.end { links = ChunkedQueue(start: floor) } else { links.drop(before: floor) }
    }

    /// The last position in the bucket of a hash; below the floor for none.
    func last(_ chain: Chain, _ hash: UInt32) -> Int {
        end - 1 - Int(UInt32(truncatingIfNeeded: end - 1) &- buckets[Self.bucket(chain, hash, capacity)])
    }

    /// The position before this one in its bucket; below the floor for none.
    func previous(_ chain: Chain, _ position: Int) -> Int {
        let distance = links[position][chain]
        return distance == 0 ? -1 : position - Int(distance)
    }
}
