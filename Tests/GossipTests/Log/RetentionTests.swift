import CRDT
import Testing

@testable import Gossip

private let (ada, bob, cyd) = (ReplicaID(1), ReplicaID(2), ReplicaID(3))

/// An encoded entry without dependencies.
private func entry(_ text: String, time: UInt64) -> [UInt8] {
    var bytes: [UInt8] = []
    LogEntry.encodeHeader(kind: .event, time: time, dependencies: [], into: &bytes)
    return bytes + Array(text.utf8)
}

extension ReplicatedLog {
    @discardableResult
    fileprivate mutating func write(ms: UInt64, _ text: String = "entry") -> Int {
        applyRetention()
        return write(.event, time: ms << 16, body: Array(text.utf8).span.bytes)
    }

    @discardableResult
    fileprivate mutating func adopt(_ replica: ReplicaID, ms: UInt64, _ text: String = "entry") -> Int {
        let bytes = entry(text, time: ms << 16)
        applyRetention()
        return append(slot: slot(of: replica), time: ms << 16, entry: bytes.span.bytes)
    }

    /// The stamps of the entries held, in milliseconds.
    fileprivate var heldMs: [UInt64] {
        (start..<end).filter { holds($0) }.map { record(at: $0).time >> 16 }
    }
}

@Suite("Log retention")
struct RetentionTests {
    @Test("keeps the newest entries up to the limit, and not many fewer", arguments: [8, 80, 1_000])
    func count(limit: Int) {
        var log = ReplicatedLog(me: ada, retention: .init(entries: limit))
        let slab = max(1, limit / 8)
        for i in 1...UInt64(limit * 3) {
            log.write(ms: i)
            #expect(log.heldEntries <= limit + slab + 1)
            #expect(log.heldEntries >= min(Int(i), limit - slab))
        }
        #expect(log.dropped + log.heldEntries == limit * 3)
        #expect(log.heldMs == Array(UInt64(log.dropped + 1)...UInt64(limit * 3)))
        #expect(log.floor(of: 0) == UInt64(log.dropped + 1))
    }

    @Test("keeps at most the limit of bytes")
    func bytes() {
        let limit = 64 << 10
        var log = ReplicatedLog(me: ada, retention: .init(bytes: limit))
        let text = String(repeating: "x", count: 500)
        for i in 1...1_000 as ClosedRange<UInt64> {
            log.write(ms: i, text)
            #expect(log.heldBytes <= limit + limit / 16)
            if i > 200 { #expect(log.heldBytes > limit - limit / 8) }
        }
        #expect(log.heldBytes == log.heldEntries * (text.utf8.count + 10))
        #expect(log.heldMs.last == 1_000)
    }

    @Test("drops entries older than the maximum age, and keeps all younger ones")
    func age() {
        var log = ReplicatedLog(me: ada, retention: .init(ageMs: 8_000))
        for i in 0..<400 as Range<UInt64> {
            let now = 1_000_000 + i * 100
            log.write(ms: now)
            log.trim(clockMs: now)
            let oldest = log.heldMs[0]
            // A slab spans an eighth of the maximum age, and expires with its newest entry.
            #expect(oldest + 8_000 + 1_100 >= now)
            #expect(oldest <= max(1_000_000, now - 8_000))
        }
        // Without further writes, all slabs except the newest expire.
        log.trim(clockMs: 2_000_000)
        #expect(log.heldEntries <= 11 && log.heldEntries > 0)
        #expect(log.heldMs.last == 1_000_000 + 39_900)
    }

    @Test("expires a slab by its youngest entry, so a late entry does not take the others with it")
    func lateEntries() {
        var log = ReplicatedLog(me: ada, retention: .init(ageMs: 8_000))
        for ms in [100_000, 50_000, 100_500] as [UInt64] { log.adopt(bob, ms: ms) }
        log.write(ms: 105_000)
        log.trim(clockMs: 108_000)
        #expect(log.heldMs == [100_000, 50_000, 100_500, 105_000])
        log.trim(clockMs: 108_501)
        #expect(log.heldMs == [105_000])
    }

    @Test("identifies the entries that it holds, and remembers numbers and stamps of dropped ones for ten minutes")
    func remembered() {
        var log = ReplicatedLog(me: ada, retention: .init(entries: 80))
        for i in 0..<1_000 as Range<UInt64> {
            log.write(ms: 1_000_000 + i * 2_000)
            log.trim(clockMs: 1_000_000 + i * 2_000)
            for position in log.remembered..<log.end {
                #expect(log.holds(position) == (position >= log.start))
                #expect(log.record(at: position).time >> 16 == 1_000_000 + UInt64(position) * 2_000)
                #expect(log.record(at: position).sequence == UInt64(position) + 1)
            }
        }
        let clockMs = 1_000_000 + 999 * 2_000 as UInt64
        #expect(log.start > 900)
        #expect(log.record(at: log.remembered).time >> 16 + 600_000 >= clockMs)
        #expect(log.record(at: log.remembered).time >> 16 + 600_000 < clockMs + 4_000)
        #expect(log.forgottenEarly == 0)
        #expect(log.position(slot: 0, sequence: log.floor(of: 0) - 1) == nil, "a remembered entry is not held")
    }

    @Test("remembers a limited number of dropped entries, and counts those that it forgets early")
    func rememberedBound() {
        var retention = ReplicatedLog.Retention(entries: 80)
        retention.remembered = 100
        var log = ReplicatedLog(me: ada, retention: retention)
        for i in 0..<2_000 as Range<UInt64> {
            log.write(ms: 1_000_000 + i)
            #expect(log.start - log.remembered <= 110)
        }
        #expect(log.forgottenEarly == log.remembered)
        #expect(log.forgottenEarly > 1_500)
    }

    @Test("keeps all entries since the last call of applyRetention, however many they are")
    func needed() {
        var log = ReplicatedLog(me: ada, retention: .init(bytes: 64 << 10, entries: 80))
        for i in 1...500 as ClosedRange<UInt64> {
            _ = log.write(.event, time: i << 16, body: Array("entry".utf8).span.bytes)
        }
        #expect(log.heldEntries == 500 && log.start == 0)
        log.applyRetention()
        #expect(log.heldEntries <= 80)
    }

    @Test("remembers entries of which only the number and the stamp arrived")
    func ghosts() {
        var log = ReplicatedLog(me: ada, retention: .init(entries: 80))
        let slot = log.slot(of: bob)
        let first = log.remember(slot: slot, sequence: 7, time: 5 << 16)
        log.skip(slot: slot, to: 8, hash: 99)
        let digest = log.digest
        let second = log.remember(slot: slot, sequence: 6, time: 4 << 16)
        #expect((first, second, log.end) == (0, 1, 2))
        #expect(log.digest == digest && log.hash(of: slot) == 99 && log.head(of: slot) == 7)
        for (position, sequence) in [(0, 7), (1, 6)] as [(Int, UInt64)] {
            #expect(!log.holds(position))
            #expect(log.record(at: position).sequence == sequence)
            #expect(log.position(slot: slot, sequence: sequence) == nil)
        }
        #expect(log.heldEntries == 0 && log.heldBytes == 0)
        // These records do not count as dropped, expire with their neighbours, and do not affect the running hash.
        for i in 1...200 as ClosedRange<UInt64> {
            log.adopt(bob, ms: 1_000_000 + i)
            if i == 100 { _ = log.remember(slot: slot, sequence: 5, time: 1_000_100 << 16) }
        }
        #expect(log.dropped + log.heldEntries == 200)
        #expect(log.head(of: slot) == 207)
        #expect(log.hash(of: slot, at: 207) == log.hash(of: slot))
        log.trim(clockMs: 3_000_000)
        #expect(log.remembered == log.start, "too old to be remembered")
    }

    @Test("keeps the running hash of each log from just before its floor to its head, and nowhere else")
    func hashes() {
        var whole = ReplicatedLog(me: bob, retention: .init())
        var log = ReplicatedLog(me: ada, retention: .init(entries: 160))
        var expected: [UInt64] = [RunningHash.empty]
        for i in 1...500 as ClosedRange<UInt64> {
            whole.write(ms: i, "entry \(i)")
            log.adopt(bob, ms: i, "entry \(i)")
            if i % 3 == 0 { log.write(ms: i, "own") }
            expected.append(whole.hash(of: 0))
        }
        let slot = log.knownSlot(of: bob)!
        let floor = log.floor(of: slot)
        #expect(floor > 300)
        for sequence in 0...505 as ClosedRange<UInt64> {
            let isKnown = sequence + 1 >= floor && sequence <= 500
            #expect(log.hash(of: slot, at: sequence) == (isKnown ? expected[Int(sequence)] : nil), "at \(sequence)")
            let known = sequence <= 500
            #expect(whole.hash(of: 0, at: sequence) == (known ? expected[Int(sequence)] : nil))
        }
        #expect(log.hash(of: slot, at: .max) == nil)
    }

    @Test("keeps the running hash after a skip, regardless of the entries before it")
    func hashesAfterSkip() {
        var whole = ReplicatedLog(me: bob, retention: .init())
        var expected: [UInt64] = [RunningHash.empty]
        for i in 1...300 as ClosedRange<UInt64> {
            whole.write(ms: i, "entry \(i)")
            expected.append(whole.hash(of: 0))
        }
        for floor in [2, 31, 32, 33, 64, 100, 257] as [UInt64] {
            var log = ReplicatedLog(me: ada, retention: .init())
            log.adopt(bob, ms: 1, "entry 1")
            let slot = log.knownSlot(of: bob)!
            log.skip(slot: slot, to: floor, hash: expected[Int(floor) - 1])
            for i in max(2, floor)...300 { log.adopt(bob, ms: i, "entry \(i)") }
            for sequence in 0...300 as ClosedRange<UInt64> {
                let isKnown = sequence + 1 >= log.floor(of: slot)
                #expect(log.hash(of: slot, at: sequence) == (isKnown ? expected[Int(sequence)] : nil))
            }
        }
    }

    @Test("has a digest that depends on the content and number of entries, but not on order or dropping")
    func digest() {
        var (a, b) = (ReplicatedLog(me: ada, retention: .init(entries: 8)), ReplicatedLog(me: cyd, retention: .init()))
        for i in 1...20 as ClosedRange<UInt64> {
            a.adopt(bob, ms: i)
            a.adopt(ReplicaID(9), ms: i)
        }
        for i in 1...20 as ClosedRange<UInt64> { b.adopt(ReplicaID(9), ms: i) }
        #expect(a.digest != b.digest)
        for i in 1...20 as ClosedRange<UInt64> { b.adopt(bob, ms: i) }
        #expect(a.dropped > 20 && b.dropped == 0)
        #expect(a.digest == b.digest)
        // Two logs of equal length that differ in one entry.
        var forked = b
        b.adopt(bob, ms: 21, "one")
        forked.adopt(bob, ms: 21, "another")
        #expect(b.vector == forked.vector && b.digest != forked.digest)
        b.adopt(bob, ms: 22)
        forked.adopt(bob, ms: 22)
        #expect(b.digest != forked.digest, "later entries do not hide the fork")
    }

    @Test("gives a lower bound for the time of the entries after a number, long after they were dropped")
    func times() {
        var log = ReplicatedLog(me: ada, retention: .init(entries: 80))
        for i in 1...20_000 as ClosedRange<UInt64> { log.write(ms: i * 10) }
        for sequence in stride(from: UInt64(0), through: 20_000, by: 37) {
            let time = log.time(of: ada, at: sequence) >> 16
            #expect(time <= (sequence + 1) * 10)
            // The timeline gets sparser as the log grows, so allow an error of an eighth of its span.
            #expect(time + 25_000 >= sequence * 10)
        }
        #expect(log.time(of: ada, at: 20_000) >> 16 == 200_000, "exact while it is held")
        #expect(log.time(of: bob, at: 5) == 0)
    }
}
