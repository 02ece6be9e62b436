import Testing

@testable import CRDT

@Suite("Document storage and tombstone collection")
struct DocumentStorageTests {
    @Test(
        "Collecting tombstones at any time changes neither reads nor the hash",
        arguments: 0..<30 as Range<UInt64>)
    func collecting(seed: UInt64) throws {
        var puts = RandomPuts(seed: seed)
        var (model, it) = (DocumentModel(), DocumentMap())
        var generator = SeededGenerator(seed)
        var (horizon, forgotten): (UInt64, Int) = (0, 0)
        for step in 0..<300 {
            // The horizon is causally stable, so new writes have later stamps.
            let put = puts.next(through: horizon + 1...horizon + 60)
            model.apply(put)
            try put.apply(to: &it)
            guard step.isMultiple(of: 10) else { continue }
            horizon += .random(in: 0...30, using: &generator)
            let (hash, tombstones) = (it.hash, it.tombstoneCount)
            let count = it.collect(through: horizon << 16 | 0xffff, atMost: .random(in: 0...30, using: &generator))
            forgotten += count
            #expect(it.hash == hash && it.tombstoneCount == tombstones - count)
            #expect(it.visibleState(RandomPuts.names) == model.visibleState(RandomPuts.names))
        }
        #expect(forgotten > 3)
        while it.isCollectionDue(through: .max) { it.collect(through: .max, atMost: 5) }
        #expect(it.tombstoneCount == 0)
        #expect(it.visibleState(RandomPuts.names) == model.visibleState(RandomPuts.names))
    }

    @Test("A tombstone is collected when it is due, and nothing is scanned before that")
    func due() throws {
        var it = try documents([
            Put("d", [.create, .set(field: "a", value: [1])], stamp(10)), Put("d", [.unset(field: "a")], stamp(20)),
            Put("e", [.create], stamp(10)), Put("e", [.remove], stamp(30)),
        ])
        #expect(it.tombstoneCount == 2)
        #expect(!it.isCollectionDue(through: stamp(20).time - 1))
        #expect(it.collect(through: stamp(20).time - 1, atMost: 9) == 0)
        #expect(it.collect(through: stamp(30).time, atMost: 0) == 0)
        #expect(it.collect(through: stamp(30).time, atMost: 1) == 1, "one at a time, the oldest first")
        #expect(it.registers.count == 0 && it.documents.count == 2)
        #expect(it.collect(through: stamp(30).time, atMost: 9) == 1)
        #expect(it.documents.count == 1 && it.exists("d"))
    }

    @Test("A tombstone that was overwritten or repeated is collected at the later time")
    func again() throws {
        var it = try documents([
            Put("d", [.create], stamp(10)), Put("d", [.unset(field: "a")], stamp(20)),
            Put("d", [.unset(field: "a")], stamp(40)), Put("d", [.unset(field: "b")], stamp(21)),
            Put("d", [.set(field: "b", value: [1])], stamp(22)), Put("e", [.remove], stamp(23)),
            Put("e", [.remove], stamp(50)),
        ])
        #expect(it.tombstoneCount == 2)
        #expect(it.collect(through: stamp(39).time, atMost: 9) == 0)
        #expect(it.value(of: "b", in: "d") == [1] && it.tombstoneCount == 2)
        try Put("d", [.set(field: "a", value: [2])], stamp(30)).apply(to: &it)
        #expect(it.value(of: "a", in: "d") == nil, "the removal at 40 still counts")
        #expect(it.collect(through: stamp(50).time, atMost: 9) == 2)
    }

    @Test("After its tombstone is collected, neither an earlier nor a later patch revives a document")
    func noResurrection() throws {
        let removed = try documents([
            Put("d", [.create, .set(field: "a", value: [1])], stamp(10)), Put("d", [.remove], stamp(20)),
        ])
        for late in [15, 20, 25] as [UInt64] {
            var it = removed
            #expect(it.collect(through: stamp(20).time, atMost: 9) == 1)
            #expect(it.documents.count == 0 && it.registers.count == 0)
            try Put("d", [.set(field: "b", value: [2])], stamp(late, by: 2)).apply(to: &it)
            #expect(!it.exists("d") && it.fields(of: "d").isEmpty && it.hash == 0)
        }
    }

    @Test("A patch on a removed document outlives the tombstone, in case a creation arrives later")
    func orphan() throws {
        var it = try documents([
            Put("d", [.create], stamp(10)), Put("d", [.remove], stamp(20)),
            Put("d", [.set(field: "a", value: [1])], stamp(25)),
        ])
        #expect(it.collect(through: stamp(30).time, atMost: 9) == 1)
        try Put("d", [.create], stamp(40)).apply(to: &it)
        #expect(it.value(of: "a", in: "d") == [1])
    }

    @Test("Slots and bytes are reused: repeated rounds of creation and removal need no more than the first")
    func reuse() throws {
        var it = DocumentMap()
        var limit = 0
        for round in 0..<12 as Range<UInt64> {
            for i in 0..<600 {
                let field = DocumentMap.Change.set(field: "f", value: Array(repeating: UInt8(round), count: 200))
                try Put("round \(round)/\(i)", [.create, field], stamp(round * 10 + 1)).apply(to: &it)
            }
            #expect(it.count == 600)
            for i in 0..<600 { try Put("round \(round)/\(i)", [.remove], stamp(round * 10 + 2)).apply(to: &it) }
            #expect(it.collect(through: stamp(round * 10 + 2).time, atMost: 10_000) == 600)
            #expect(it.count == 0 && it.tombstoneCount == 0 && it.hash == 0 && it.documents.count == 0)
            if round == 0 { limit = it.byteCount } else { #expect(it.byteCount <= limit) }
        }
        #expect(it.documents.end == 600 && it.registers.end == 600)
    }

    @Test("Values that grow and shrink keep their bytes, and garbage stays below half of the storage")
    func compaction() throws {
        var it = DocumentMap()
        var generator = SeededGenerator(11)
        var values: [Int: [UInt8]] = [:]
        // Slice values from one buffer, because generating each one would dominate the test's run time.
        let pattern = (0..<1 << 20 + 256).map { UInt8(truncatingIfNeeded: $0 &* 167) }
        func write(_ i: Int, _ count: Int, _ step: Int) throws {
            let first = UInt8.random(in: 0...255, using: &generator)
            let value = Array(pattern[Int(first)..<Int(first) + count])
            values[i] = value
            try Put("d\(i)", [.create, .set(field: "f", value: value)], stamp(UInt64(step + 1))).apply(to: &it)
        }
        for step in 0..<20_000 {
            try write(.random(in: 0..<400, using: &generator), .random(in: 0..<4_000, using: &generator), step)
        }
        for (i, value) in values { #expect(it.value(of: "f", in: "d\(i)") == value) }
        let live = values.values.reduce(0) { $0 + $1.count }
        #expect(it.texts.byteCount < live * 3 / 2 + 6 << 16, "\(it.texts.byteCount) bytes for \(live)")
        // Large values get dedicated chunks, which are freed immediately.
        let before = it.texts.byteCount
        for step in 20_000..<20_020 { try write(7, 1 << 20, step) }
        #expect(it.texts.byteCount < before + 2 << 20)
        try write(7, 3, 20_020)
        #expect(it.texts.byteCount < before + 1 << 17)
        #expect(it.value(of: "f", in: "d7") == values[7])
    }

    @Test("A copy is independent of the original")
    func copies() throws {
        let before = try documents((0..<50).map { Put("d\($0)", [.create, .set(field: "f", value: [1])], stamp(1)) })
        var after = before
        for i in 0..<50 { try Put("d\(i)", [.set(field: "f", value: [2])], stamp(2)).apply(to: &after) }
        #expect(before.value(of: "f", in: "d7") == [1] && after.value(of: "f", in: "d7") == [2])
        #expect(before != after && before.hash != after.hash)
    }

    @Test("Tables split and join buckets as records are added and removed, and always find every record")
    func table() {
        var table = LinkedTable<DocumentMap.Document>()
        var slots: [UInt64: UInt32] = [:]
        var generator = SeededGenerator(5)
        func find(_ hash: UInt64) -> UInt32 {
            var slot = table.first(hash)
            while slot != noSlot, table[slot].hash != hash { slot = table[slot].next }
            return slot
        }
        for target in [5_000, 100, 3_000, 0] {
            while slots.count != target {
                if slots.count < target {
                    let hash = generator.next() >> UInt64.random(in: 0...40, using: &generator)
                    guard slots[hash] == nil else { continue }
                    slots[hash] = table.insert(DocumentMap.Document(hash: hash, text: 0, kind: 0, isContainer: false))
                } else if let gone = slots.keys.min() {
                    table.remove(slots.removeValue(forKey: gone)!)
                    #expect(find(gone) == noSlot)
                }
            }
            #expect(slots.allSatisfy { find($0.key) == $0.value } && table.count == target)
        }
        #expect(table.end == 5_000)
    }
}
