/// Marks the absence of a slot in a `LinkedTable`.
let noSlot = UInt32.max

/// A record of a `LinkedTable`.
protocol Linked: BitwiseCopyable, Sendable {
    /// The hash of its key.
    var hash: UInt64 { get }
    /// The next slot of the same bucket, or of the free list.
    var next: UInt32 { get set }
    /// Whether the queue of tombstones has an entry for the slot. This belongs to the slot: a later record in it
    /// inherits it.
    var isQueued: Bool { get set }
}

/// Records in numbered slots that never move, found by hash.
///
/// Linear hashing (Litwin, "Linear Hashing: A New Tool for File and Table Addressing", VLDB 1980): buckets are split
/// and joined one at a time. So there is never a second table, and every insertion costs the same. The chains of the
/// buckets run through the records. Free slots are reused first.
struct LinkedTable<Record: Linked>: Sendable {
    /// The most records. Slots have 30 bits wherever they are stored.
    static var limit: Int { 1 << 30 }
    /// The fewest buckets. There are two for each record, so few chains have more than one.
    private static var minimumBuckets: Int { 64 }

    private var records = ChunkedArray<Record>()
    private var heads = ChunkedArray<UInt32>()
    /// Selects the bits of a hash that give the bucket, as if the present doubling were complete.
    private var mask: Int
    private var free = noSlot
    /// The number of records.
    private(set) var count = 0

    init() {
        mask = Self.minimumBuckets - 1
        for _ in 0..<Self.minimumBuckets { heads.append(noSlot) }
    }

    /// One past the highest slot ever used.
    var end: Int { records.count }
    /// Memory used, in bytes.
    var byteCount: Int { records.byteCount + heads.byteCount }

    subscript(slot: UInt32) -> Record {
        @inline(__always) get { records[Int(slot)] }
        @inline(__always) _modify { yield &records[Int(slot)] }
    }

    /// The first slot of the chain for this hash; `noSlot` if it is empty.
    @inline(__always) func first(_ hash: UInt64) -> UInt32 { heads[bucket(hash)] }

    /// Adds a record and returns its slot.
    mutating func insert(_ record: Record) -> UInt32 {
        precondition(count < Self.limit, "a replica holds at most 2^30 documents and as many fields")
        var record = record
        let head = bucket(record.hash)
        record.next = heads[head]
        let slot: UInt32
        if free != noSlot {
            slot = free
            free = records[Int(slot)].next
            record.isQueued = records[Int(slot)].isQueued
            records[Int(slot)] = record
        } else {
            slot = UInt32(records.count)
            records.append(record)
        }
        heads[head] = slot
        count += 1
        while heads.count < count * 2 { split() }
        return slot
    }

    /// Removes the record in a slot, which is then free.
    mutating func remove(_ slot: UInt32) {
        let record = records[Int(slot)]
        let head = bucket(record.hash)
        if heads[head] == slot {
            heads[head] = record.next
        } else {
            var before = heads[head]
            while records[Int(before)].next != slot { before = records[Int(before)].next }
            records[Int(before)].next = record.next
        }
        records[Int(slot)].next = free
        free = slot
        count -= 1
        // Joins two buckets for each removal, which is enough. Splitting begins at a much higher load, so the table
        // does not switch back and forth.
        for _ in 0..<2 where heads.count > max(count * 6, Self.minimumBuckets) { join() }
    }

    @inline(__always) private func bucket(_ hash: UInt64) -> Int {
        let number = Int(truncatingIfNeeded: hash) & mask
        return number < heads.count ? number : number & mask >> 1
    }

    /// Adds a bucket, and moves its share of the records of the bucket that is split.
    private mutating func split() {
        let new = heads.count
        if new > mask { mask = mask << 1 | 1 }
        let old = new & mask >> 1
        var (kept, moved) = (noSlot, noSlot)
        var slot = heads[old]
        while slot != noSlot {
            let record = records[Int(slot)]
            if Int(truncatingIfNeeded: record.hash) & mask == new {
                records[Int(slot)].next = moved
                moved = slot
            } else {
                records[Int(slot)].next = kept
                kept = slot
            }
            slot = record.next
        }
        heads[old] = kept
        heads.append(moved)
    }

    /// Removes the last bucket, and moves its records back to the bucket it was split from.
    private mutating func join() {
        let last = heads.count - 1
        let old = last & mask >> 1
        var slot = heads[last]
        while slot != noSlot {
            let next = records[Int(slot)].next
            records[Int(slot)].next = heads[old]
            heads[old] = slot
            slot = next
        }
        heads.removeLast()
        if heads.count == mask >> 1 + 1 { mask >>= 1 }
    }
}
