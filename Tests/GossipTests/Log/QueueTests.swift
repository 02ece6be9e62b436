import CRDT
import Testing

@testable import Gossip

@Suite("A chunked queue")
struct ChunkedQueueTests {
    @Test("behaves like an array, with indices that never change", arguments: 1...4 as ClosedRange<UInt64>)
    func againstArray(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        let start = Int(rng.below(100))
        var queue = ChunkedQueue<UInt64>(start: start)
        var model: [UInt64] = []
        var first = start
        for _ in 0..<200 {
            for _ in 0..<rng.below(300) {
                let element = rng.next()
                #expect(queue.append(element) == first + model.count)
                model.append(element)
            }
            if rng.below(3) == 0 {
                // The new floor can also be before the start or past the end.
                let floor = first - 5 + Int(rng.below(UInt64(model.count + 10)))
                queue.drop(before: floor)
                let gone = min(max(0, floor - first), model.count)
                model.removeFirst(gone)
                first += gone
            }
            if !model.isEmpty {
                let at = Int(rng.below(UInt64(model.count)))
                queue[first + at] += 1
                model[at] += 1
            }
            #expect((queue.start, queue.end, queue.count) == (first, first + model.count, model.count))
        }
        #expect(Array(queue.start..<queue.end).map { queue[$0] } == model)
    }

    @Test("continues at a chunk boundary after all elements were dropped")
    func edges() {
        var queue = ChunkedQueue<Int>()
        for i in 0..<4_096 { queue.append(i) }
        queue.drop(before: 4_096)
        #expect(queue.count == 0)
        #expect(queue.append(7) == 4_096)
        #expect(queue[4_096] == 7)
        queue.drop(before: 1 << 40)
        #expect((queue.start, queue.end) == (4_097, 4_097))
        #expect(queue.append(8) == 4_097)
        #expect(queue[4_097] == 8)
    }
}

private let limitBytes = 32 << 20
private func bytes(_ some: [UInt8]) -> [UInt8] { some }

extension ReorderBuffer {
    /// Buffers a request of one entry with arbitrary bytes.
    mutating func keep(slot: Int, sequence: UInt64, entry: RawSpan) {
        keep(slot: slot, [.sample(sequence, 0..<entry.byteCount)], of: entry)
    }
}

extension ReceivedEntry {
    /// An entry of which only the number and the range matter.
    static func sample(_ sequence: UInt64, _ range: Range<Int>) -> Self {
        var bytes: [UInt8] = []
        LogEntry.encodeHeader(kind: .event, time: 0, dependencies: [], into: &bytes)
        return ReceivedEntry(sequence: sequence, range: range, header: try! LogEntry(bytes.span.bytes))
    }
}

@Suite("The reorder buffer")
struct ReorderBufferTests {
    /// The memory that the buffer accounts for an entry of this size.
    private static func weight(_ bytes: Int) -> Int {
        var buffer = ReorderBuffer(limitBytes: limitBytes)
        buffer.keep(slot: 0, sequence: 1, entry: Array(repeating: UInt8(0), count: bytes).span.bytes)
        return buffer.heldBytes
    }

    @Test("keeps entries until they are requested, and tracks their size")
    func keeping() {
        var buffer = ReorderBuffer(limitBytes: limitBytes)
        #expect(buffer.isEmpty)
        buffer.keep(slot: 2, sequence: 5, entry: bytes([1, 2, 3]).span.bytes)
        buffer.keep(slot: 2, sequence: 5, entry: bytes([9, 9]).span.bytes)
        buffer.keep(slot: 1, sequence: 7, entry: bytes([4]).span.bytes)
        #expect(buffer.slots == [1, 2])
        #expect(buffer.heldBytes == Self.weight(3) + Self.weight(1), "a duplicate uses no memory")
        #expect(Self.weight(0) > 0, "an empty entry costs memory, too")
        #expect(buffer.entry(slot: 2, sequence: 5) == [1, 2, 3])
        #expect(buffer.entry(slot: 2, sequence: 6) == nil)
        buffer.remove(slot: 2, sequence: 5)
        buffer.remove(slot: 2, sequence: 5)
        #expect(buffer.heldBytes == Self.weight(1))
        #expect(buffer.slots == [1])
    }

    @Test("never holds more than a lowered limit")
    func lowering() {
        var buffer = ReorderBuffer(limitBytes: limitBytes)
        for sequence: UInt64 in 2...4 { buffer.keep(slot: 0, sequence: sequence, entry: bytes([1]).span.bytes) }
        buffer.limit(toBytes: 3 * Self.weight(1))
        #expect(buffer.contiguous(slot: 0, after: 1) == 4)
        buffer.limit(toBytes: Self.weight(1))
        #expect(buffer.isEmpty && buffer.dropped == 3)
        for sequence: UInt64 in 2...4 { buffer.keep(slot: 0, sequence: sequence, entry: bytes([1]).span.bytes) }
        #expect(buffer.contiguous(slot: 0, after: 1) == 2)
        buffer.checkInvariants(slotCount: 1)
    }

    @Test("forgets a run of entries at once")
    func through() {
        var buffer = ReorderBuffer(limitBytes: limitBytes)
        for sequence in 3...9 as ClosedRange<UInt64> {
            buffer.keep(slot: 0, sequence: sequence, entry: bytes([0, 0]).span.bytes)
        }
        buffer.remove(slot: 0, through: 7)
        #expect(buffer.heldBytes == 2 * Self.weight(2))
        #expect(buffer.entry(slot: 0, sequence: 7) == nil)
        #expect(buffer.entry(slot: 0, sequence: 8) == [0, 0])
        buffer.remove(slot: 0, through: 100)
        #expect(buffer.isEmpty)
        #expect(buffer.heldBytes == 0)
    }

    @Test(
        "tracks how far its entries are contiguous, through insertions and removals",
        arguments: 1...4 as ClosedRange<UInt64>)
    func contiguous(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        var buffer = ReorderBuffer(limitBytes: limitBytes)
        var waiting: Set<UInt64> = []
        var head: UInt64 = 0
        for _ in 0..<2_000 {
            switch rng.below(8) {
            case 0..<5:
                let sequence = head + 1 + rng.below(12)
                buffer.keep(slot: 3, sequence: sequence, entry: bytes([1]).span.bytes)
                waiting.insert(sequence)
            case 5, 6:
                // Apply the next entry, whether or not it is buffered.
                head += 1
                buffer.remove(slot: 3, sequence: head)
                waiting.remove(head)
            default:
                head += rng.below(6)
                buffer.remove(slot: 3, through: head)
                waiting = waiting.filter { $0 > head }
            }
            var last = head
            while waiting.contains(last + 1) { last += 1 }
            #expect(buffer.contiguous(slot: 3, after: head) == last)
        }
        #expect(buffer.contiguous(slot: 4, after: 9) == 9)
    }

    @Test("drops and counts the entries beyond its limit")
    func limit() {
        var buffer = ReorderBuffer(limitBytes: limitBytes)
        let entry = Array(repeating: UInt8(0), count: limitBytes / 4 - (Self.weight(0)))
        for sequence in 1...6 as ClosedRange<UInt64> {
            buffer.keep(slot: 0, sequence: sequence, entry: entry.span.bytes)
        }
        #expect(buffer.heldBytes == limitBytes)
        #expect(buffer.dropped == 2)
        #expect(buffer.entry(slot: 0, sequence: 4) != nil)
        #expect(buffer.entry(slot: 0, sequence: 5) == nil)
        buffer.remove(slot: 0, sequence: 1)
        buffer.keep(slot: 0, sequence: 5, entry: entry.span.bytes)
        #expect(buffer.entry(slot: 0, sequence: 5) != nil)
    }
}
