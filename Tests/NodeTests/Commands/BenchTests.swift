import Gossip
import Testing

@testable import CLISupport
@testable import Commands

@Suite("Benchmark tools")
struct BenchTests {
    @Test("Small values are exact, percentiles count whole values")
    func smallValues() {
        var histogram = DelayHistogram()
        #expect(histogram.percentile(0.5) == 0 && histogram.mean == 0)
        for value in 1...10 as ClosedRange<UInt64> { histogram.record(value) }
        #expect([0, 0.1, 0.11, 0.5, 0.9, 0.91, 1].map { histogram.percentile($0) } == [1, 1, 2, 5, 9, 10, 10])
        #expect(histogram.count == 10 && histogram.maximum == 10 && histogram.mean == 5.5)
    }

    @Test("Every value falls into a bucket that contains it and is at most a 64th wide; buckets are contiguous")
    func buckets() {
        var value: UInt64 = 0
        while value < .max / 3 {
            for near in [value, value + 1] {
                let bucket = DelayHistogram.bucket(of: near)
                #expect(DelayHistogram.largest(in: bucket) >= near)
                #expect(bucket == 0 || DelayHistogram.largest(in: bucket - 1) < near)
                #expect(DelayHistogram.largest(in: bucket) - near <= near / 64)
            }
            value += value / 8 + 1
        }
        #expect(DelayHistogram.largest(in: DelayHistogram.bucket(of: .max)) == .max)
    }

    @Test("Percentiles of many values are at most 1.6 % above the exact ones")
    func manyValues() {
        var rng = SeededRandom(seed: 3)
        var histogram = DelayHistogram()
        var values: [UInt64] = []
        for _ in 0..<20_000 {
            let value = rng.next() >> (20 + rng.below(40))
            values.append(value)
            histogram.record(value)
        }
        values.sort()
        for share in [0.5, 0.9, 0.99, 0.999, 1] {
            let truth = values[max(0, Int((share * 20_000).rounded(.up)) - 1)]
            #expect(histogram.percentile(share) >= truth)
            #expect(Double(histogram.percentile(share)) <= Double(truth) * 1.016)
        }
    }

    @Test("A number is in order, late or a duplicate, and missing numbers are counted")
    func sequences() {
        var check = SequenceCheck()
        let rows: [(UInt32, SequenceCheck.Verdict, Int)] = [
            (0, .inOrder, 9), (1, .inOrder, 8), (1, .duplicate, 8), (5, .inOrder, 7), (3, .late, 6), (3, .duplicate, 6),
            (2, .late, 5), (4, .late, 4), (4, .duplicate, 4), (6, .inOrder, 3), (9, .inOrder, 2), (0, .duplicate, 2),
        ]
        for (number, verdict, missing) in rows {
            #expect(check.receive(number) == verdict, "\(number)")
            #expect(check.missing(sent: 10) == missing, "after \(number)")
        }
    }

    @Test("Every order of six arrivals with repetitions ends with nothing missing and the duplicates counted")
    func everyOrder() {
        var rng = SeededRandom(seed: 5)
        for _ in 0..<500 {
            var check = SequenceCheck()
            let arrivals = ([0, 1, 2, 3, 4, 5] + [1, 4] as [UInt32]).shuffled(using: &rng)
            let verdicts = arrivals.map { check.receive($0) }
            #expect(verdicts.count { $0 == .duplicate } == 2)
            #expect(check.missing(sent: 6) == 0)
        }
    }

    @Test("A mark is found at any position, and only by its own run")
    func marks() {
        let mark = Mark(run: 0xdead_beef, publisher: 63, sequence: 1_000_000, nanoseconds: .max - 7)
        for offset in [0, 1, 40, 100] {
            var bytes = [UInt8](repeating: UInt8(ascii: "@"), count: offset + Mark.byteCount + 30)
            mark.write(over: &bytes, at: offset)
            for start in [0, offset, 7, 1_000] {
                var hint = start
                #expect(Mark.find(in: bytes.span.bytes, run: 0xdead_beef, hint: &hint) == mark)
                #expect(hint == offset)
                #expect(Mark.find(in: bytes.span.bytes, run: 1, hint: &hint) == nil)
            }
            bytes[offset + 12] = UInt8(ascii: "g")
            var hint = offset
            #expect(Mark.find(in: bytes.span.bytes, run: 0xdead_beef, hint: &hint) == nil)
        }
        var hint = 0
        #expect(Mark.find(in: [UInt8]().span.bytes, run: 0, hint: &hint) == nil)
    }
}
