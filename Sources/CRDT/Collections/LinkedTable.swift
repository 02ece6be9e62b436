/// Means "no record" where the index (slot) of a record in a `LinkedTable` is expected.
let noSlot = UInt32.max

protocol Linked: BitwiseCopyable, Sendable {
    /// The hash of the record's key.
    var hash: UInt64 { get }
    /// The index of the next record in the same hash bucket or, for a free record, in the free list.
    var next: UInt32 { get set }
    /// Whether the queue of tombstones to garbage-collect has an entry for this record's index. A new record that
    /// reuses the index inherits the flag.
    var isQueued: Bool { get set }
}

/// A hash table whose records keep a fixed slot number, so that other records can refer to them.
///
/// It uses linear hashing (Litwin, "Linear Hashing: A New Tool for File and Table Addressing", VLDB 1980): the table
/// grows and shrinks one bucket at a time and never pauses to rehash everything. Each bucket is a linked list through
/// the records' `next` fields. The caller walks that list and compares keys. Free slots are reused before new ones are
/// added.
struct LinkedTable<Record: Linked>: Sendable {
    /// The maximum number of records. `DocumentMap` packs slot numbers into 30 bits.
    static var limit: Int { 1 << 30 }
    /// The initial number of buckets. The table keeps at least two buckets per record, so chains are short.
    private static var minimumBuckets: Int { 64 }

    private var records = ChunkedArray<Record>()
    private var heads = ChunkedArray<UInt32>()
    /// The mask that turns a hash into a bucket index. The table grows one bucket at a time, so the mask may also
    /// select buckets that do not exist yet.
    private var mask: Int
    private var free = noSlot
    private(set) var count = 0

    init() {
        mask = Self.minimumBuckets - 1
        for _ in 0..<Self.minimumBuckets { heads.append(noSlot) }
    }

    /// One past the highest record index ever used.
    var end: Int { records.count }
    var byteCount: Int { records.byteCount + heads.byteCount }

    subscript(slot: UInt32) -> Record {
        @inline(__always) get { records[Int(slot)] }
        @inline(__always) _modify { yield &records[Int(slot)] }
    }

    /// Returns the index of the first record in the bucket for `hash`, or `noSlot` if the bucket is empty.
    @inline(__always) func first(_ hash: UInt64) -> UInt32 { heads[bucket(hash)] }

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
        // Shrink only when there are more than six buckets per record. The table grows at two, and the gap prevents
        // oscillation.
        for _ in 0..<2 where heads.count > max(count * 6, Self.minimumBuckets) { join() }
    }

    @inline(__always) private func bucket(_ hash: UInt64) -> Int {
        let number = Int(truncatingIfNeeded: hash) & mask
        return number < heads.count ? number : number & mask >> 1
    }

    /// Adds a bucket by splitting an existing one and redistributing its records.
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

    /// Removes the last bucket and returns its records to the bucket that it was split from.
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
