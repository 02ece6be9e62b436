import Soak
import Testing

@testable import CRDT

private let minute: UInt64 = 60_000
private let start: UInt64 = 29_000_000 * minute

@Suite("Replication of signals")
struct SignalChunkTests {
    /// Three replicas receive operations in different orders, collapse at different times and exchange chunks. At every
    /// readable time for which it has all operations, each must match the sequential reference model.
    @Test(
        "replicas that fold, delete and join in any order read the same as a single broker",
        arguments: UInt64(1)...Soak.share(6, of: 25))
    func replicas(seed: UInt64) throws {
        var random = SeededGenerator(seed)
        let lambda = [0.95, 0.8, 0.5].randomElement(using: &random)!
        let history = MapHistory(rounds: 10, operations: 14, using: &random)
        var maps = Array(repeating: SignalMap(lambda: lambda), count: 3)
        var waiting: [[MapStep]] = Array(repeating: [], count: 3)
        for (round, steps) in history.rounds.enumerated() {
            // Deliver all earlier rounds to every replica, which makes them causally stable.
            let stableMs = history.endMs(of: round - 1)
            for i in maps.indices {
                for step in waiting[i] { maps[i].insert(step) }
                waiting[i] = steps.shuffled(using: &random)
            }
            for _ in 0..<12 {
                let i = Int.random(in: 0..<3, using: &random)
                switch Int.random(in: 0..<4, using: &random) {
                case 0:
                    let ms = stableMs - UInt64.random(in: 1...2 * MapHistory.roundMs, using: &random)
                    _ = maps[i].collapse(through: ms << 16, atMost: Int.random(in: 0...20, using: &random))
                case 1:
                    let chunks = maps[i].chunks(atMost: Int.random(in: 0...600, using: &random))
                    // Simulate interrupted transfers and duplicate chunks.
                    let few = chunks.prefix(Int.random(in: 0...2 * chunks.count, using: &random))
                    let to = Int.random(in: 0..<3, using: &random)
                    for chunk in few + few.prefix(1) { try maps[to].merge(chunk: chunk.span.bytes) }
                default:
                    if let step = waiting[i].popLast() { maps[i].insert(step) }
                }
                #expect(maps[i].inconsistency == nil)
                let oldest = max(maps[i].oldestReadableMs, history.start)
                for ms in [oldest, (oldest + stableMs) / 2, stableMs - 1] where oldest < stableMs {
                    #expect(history.difference(from: maps[i], atMs: ms, lambda: lambda) == nil)
                }
            }
        }
        for i in maps.indices { for step in waiting[i] { maps[i].insert(step) } }
        let common = maps.map(\.foldedThrough).max()!
        for map in maps {
            #expect(map.hashes(after: common).elementsEqual(maps[0].hashes(after: common), by: ==))
            #expect(map.approximations == 0)
        }
        let endMs = history.endMs(of: history.rounds.count - 1)
        for i in maps.indices {
            for extra in [0, 5, 30] as [UInt64] {
                #expect(history.difference(from: maps[i], atMs: endMs + extra * minute, lambda: lambda) == nil)
            }
            maps[i].collapseAll(through: endMs << 16)
            #expect(maps[i].operationCount == 0)
            for extra in [0, 5, 30] as [UInt64] {
                #expect(history.difference(from: maps[i], atMs: endMs + extra * minute, lambda: lambda) == nil)
            }
            #expect(maps[i].contents == maps[0].contents, "fully folded replicas are equal")
        }
        for i in maps.indices {
            maps[i].collapseAll(through: (endMs + 1_000 * minute) << 16)
            #expect((maps[i].count, maps[i].scopeCount) == (0, 0))
        }
    }

    @Test("a signal that one side deleted reads the same on both and ends deleted, in either join direction")
    func deletedOnOneSide() throws {
        var old = SignalMap(lambda: 0.5)
        old.insert(MapStep("s", "p", .touch, stamp(start)))
        old.insert(MapStep("s", "p", .touch, stamp(start + minute)))
        var ahead = old
        old.collapseAll(through: stamp(start).time)
        ahead.collapseAll(through: stamp(start + 60 * minute).time)
        #expect((old.count, ahead.count) == (1, 0))
        for chunk in old.chunks() { try ahead.merge(chunk: chunk.span.bytes) }
        #expect((ahead.count, ahead.operationCount) == (0, 0))
        for chunk in ahead.chunks() { try old.merge(chunk: chunk.span.bytes) }
        #expect(old.entries(scope: nil, pattern: nil, minimumStrength: 0, atMs: old.oldestReadableMs).isEmpty)
        #expect(old.horizon == stamp(start).time)
        #expect(old.target == ahead.target)
        old.collapseAll(through: 0)
        #expect((old.count, old.horizon) == (0, ahead.horizon))
        #expect(old.inconsistency == nil && ahead.inconsistency == nil)
    }

    @Test("chunks of any size carry the whole map", arguments: [0, 1, 100, 1_000, 1 << 20])
    func roundTrip(limit: Int) throws {
        var random = SeededGenerator(5)
        let history = MapHistory(rounds: 4, operations: 40, using: &random)
        var map = SignalMap(lambda: 0.95)
        for step in history.rounds.joined() { map.insert(step) }
        map.insert(MapStep("", "", .reward(gain: .infinity), stamp(start + 900 * minute)))
        map.insert(MapStep("", "", .penalty(loss: .nan), stamp(start + 901 * minute)))
        _ = map.collapse(through: history.endMs(of: 1) << 16, atMost: 30)
        let chunks = map.chunks(atMost: limit)
        #expect(chunks.dropLast().allSatisfy { $0.count > 16 })
        if limit > 0, limit < 1 << 20 { #expect(chunks.count > 1) }
        if limit == 1_000 { #expect(chunks.allSatisfy { $0.count <= 1_000 }) }
        if limit == 0 { #expect(chunks.count == map.count) }
        var copy = SignalMap(lambda: 0.95)
        for chunk in chunks.shuffled(using: &random) { try copy.merge(chunk: chunk.span.bytes) }
        #expect(copy.inconsistency == nil)
        map.collapseAll(through: 0)
        copy.collapseAll(through: 0)
        #expect(copy.contents == map.contents)
        #expect((copy.horizon, copy.foldedThrough) == (map.horizon, map.foldedThrough))
        #expect(copy.hashes(after: 0).elementsEqual(map.hashes(after: 0), by: ==))
    }

    @Test("a join counts an approximation if a checkpoint replaces an operation that it does not include")
    func concurrentWithCheckpoint() throws {
        let (early, folded) = (stamp(start, by: 2), stamp(start + minute))
        var (absent, present) = (SignalMap(lambda: 0.95), SignalMap(lambda: 0.95))
        absent.insert(MapStep("s", "p", .touch, early))
        present.insert(MapStep("s", "p", .touch, folded))
        present.collapseAll(through: folded.time)
        for isIncluded in [false, true] {
            let mine = CausalContext([early.replica: early.time])
            let theirs = CausalContext([folded.replica: folded.time, early.replica: isIncluded ? early.time : 0])
            var (here, there) = (absent, present)
            try here.join(present, mine: mine, theirs: theirs)
            try there.join(absent, mine: theirs, theirs: mine)
            #expect([here.approximations, there.approximations] == (isIncluded ? [0, 0] : [1, 1]))
            #expect(here.contents == there.contents)
        }
    }

    @Test("a join drops an operation that the other replica has applied and removed", arguments: ["p", "only"])
    func removedElsewhere(pattern: String) throws {
        let (kept, removed, unseen) = (stamp(start), stamp(start + 1), stamp(start + 2))
        var remover = SignalMap(lambda: 0.95)
        remover.insert(MapStep("s", "p", .touch, kept))
        var (holder, expected) = (remover, remover)
        for stamp in [removed, unseen] { holder.insert(MapStep("s", pattern, .reward(gain: 0.2), stamp)) }
        expected.insert(MapStep("s", pattern, .reward(gain: 0.2), unseen))
        let (ahead, behind) = (CausalContext([kept.replica: unseen.time]), CausalContext([kept.replica: removed.time]))
        var (here, there) = (holder, remover)
        #expect(try here.join(remover, mine: ahead, theirs: behind) == 1)
        #expect(try there.join(holder, mine: behind, theirs: ahead) == 0)
        #expect(here.contents == expected.contents && there.contents == expected.contents)
        #expect(here.inconsistency == nil && there.inconsistency == nil)

        remover.remove(at: [kept])
        #expect(try holder.join(remover, mine: ahead, theirs: ahead) == 3, "also of signals that were not sent")
        #expect(holder.count == 0)
    }

    @Test("a join does not revive a signal that a penalty has ended", arguments: [false, true], [false, true])
    func deletedElsewhere(isFolded: Bool, isCreatedAgain: Bool) throws {
        let (reward, penalty, touch) = (stamp(start), stamp(start + 1), stamp(start + 2))
        var stale = SignalMap(lambda: 0.95)
        stale.insert(MapStep("s", "p", .reward(gain: 0.5), reward))
        if isFolded { stale.collapseAll(through: reward.time) }
        var current = stale
        current.insert(MapStep("s", "p", .penalty(loss: 1), penalty))
        current.collapseAll(through: penalty.time)
        #expect(current.count == 0)
        if isCreatedAgain { current.insert(MapStep("s", "p", .touch, touch)) }
        let (behind, ahead) = (CausalContext([reward.replica: reward.time]), CausalContext([touch.replica: touch.time]))
        var (here, there, unrelated) = (stale, current, current)
        try here.join(current, mine: behind, theirs: ahead)
        try there.join(stale, mine: ahead, theirs: behind)
        #expect(here.contents == current.contents && there.contents == current.contents)
        #expect(here.inconsistency == nil && there.inconsistency == nil)
        #expect(here.approximations == 0 && there.approximations == 0)

        try unrelated.join(stale, mine: CausalContext(), theirs: behind)
        #expect(unrelated.contents["s/p"]?.checkpoint?.stamp == reward, "an unseen reward stays")
    }

    @Test("a join counts an operation that only the losing checkpoint includes, although it is not the last one")
    func hiddenInCheckpoint() throws {
        let foreign = HybridTimestamp(time: stamp(start).time, replica: ReplicaID(0xf00))
        let (shared, last) = (stamp(start + 1), stamp(start + 2))
        var (here, there) = (SignalMap(lambda: 0.95), SignalMap(lambda: 0.95))
        there.insert(MapStep("s", "p", .reward(gain: 0.25), foreign))
        there.insert(MapStep("s", "p", .reward(gain: 0.5), shared))
        here.insert(MapStep("s", "p", .reward(gain: 0.5), shared))
        here.insert(MapStep("s", "p", .touch, last))
        here.collapseAll(through: last.time)
        there.collapseAll(through: last.time)
        let theirs = CausalContext([foreign.replica: foreign.time, last.replica: last.time])
        try here.join(there, mine: CausalContext([last.replica: last.time]), theirs: theirs)
        #expect(here.approximations == 1)
    }

    @Test("a map with another decay reads a chunk, so a restart can change --decay")
    func otherDecay() throws {
        var (old, new) = (SignalMap(lambda: 0.95), SignalMap(lambda: 0.5))
        old.insert(MapStep("s", "p", .touch, stamp(start)))
        for chunk in old.chunks() { try new.merge(chunk: chunk.span.bytes) }
        let entries = new.entries(scope: nil, pattern: nil, minimumStrength: 0, atMs: start + minute)
        #expect(entries.map(\.reading.strength) == [0.15])
    }

    @Test("a busy signal is one chunk of about 100 KB, and a join counts the operations that it may lack")
    func busy() throws {
        var map = SignalMap(lambda: 0.95)
        for i in 0..<UInt64(Signal.maximumOperations) {
            map.insert(MapStep("s", "p", .reward(gain: 0.1), stamp(start + 997 * i)))
        }
        let chunks = map.chunks(atMost: 1_000)
        #expect(chunks.count == 1)
        #expect(chunks[0].count < 100_000)
        var other = SignalMap(lambda: 0.95)
        other.insert(MapStep("s", "p", .touch, stamp(start + 1)))
        map.insert(MapStep("s", "p", .touch, stamp(start + 10_000_000)))
        #expect(map.approximations == 1)
        for chunk in map.chunks() { try other.merge(chunk: chunk.span.bytes) }
        #expect(other.approximations == 1)
        #expect(other.contents == map.contents)
        #expect(other.foldedThrough == map.foldedThrough)
        #expect((other.horizon, other.target) == (0, 0), "folding one signal early does not move the horizon")
        for chunk in map.chunks() { try other.merge(chunk: chunk.span.bytes) }
        #expect(other.approximations == 1)
        #expect(other.inconsistency == nil)
    }

    @Test("minutes have equal hashes exactly if their operations are equal", arguments: 1...20 as ClosedRange<UInt64>)
    func hashes(seed: UInt64) {
        var random = SeededGenerator(seed)
        let history = MapHistory(rounds: 3, operations: 30, using: &random)
        let steps = Array(history.rounds.joined())
        func map(_ steps: [MapStep]) -> SignalMap {
            var map = SignalMap(lambda: 0.95)
            for step in steps { map.insert(step) }
            return map
        }
        let whole = map(steps)
        #expect(whole.hashes(after: 0).elementsEqual(map(steps.shuffled(using: &random)).hashes(after: 0), by: ==))
        let at = Int.random(in: 0..<steps.count, using: &random)
        let it = steps[at]
        let (s, p) = (String(decoding: it.scope, as: UTF8.self), String(decoding: it.pattern, as: UTF8.self))
        let (operation, when) = (it.step.operation, it.step.stamp)
        let others: [MapStep?] = [
            nil, MapStep(s, "other", operation, when), MapStep(p, s, operation, when),
            MapStep(s, p, operation == .touch ? .reward(gain: 0) : .touch, when),
            MapStep(s, p, .penalty(loss: 0.123), when),
            MapStep(s, p, operation, stamp(when.milliseconds, 9_999, by: when.replica.rawValue)),
            MapStep(s, p, operation, stamp(when.milliseconds, when.counter, by: 77)),
        ]
        for other in others {
            var changed = steps
            changed.remove(at: at)
            if let other { changed.append(other) }
            let (mine, theirs) = (whole.hashes(after: 0), map(changed).hashes(after: 0))
            let differing = Set(mine.filter { a in !theirs.contains { $0 == a } }.map(\.minute))
                .union(theirs.filter { a in !mine.contains { $0 == a } }.map(\.minute))
            #expect(differing == [when.milliseconds / minute])
        }
        var collapsed = whole
        _ = collapsed.collapse(through: stamp(history.endMs(of: 1) + 30_000).time, atMost: 13)
        let after = max(collapsed.foldedThrough, whole.foldedThrough)
        #expect(collapsed.hashes(after: after).elementsEqual(whole.hashes(after: after), by: ==))
        #expect(collapsed.hashes(after: 0).elementsEqual(whole.hashes(after: after), by: ==))
        #expect(whole.hashes(after: after).allSatisfy { $0.minute > (history.endMs(of: 1) + 30_000) / minute })
        for step in steps { collapsed.remove(step) }
        #expect(collapsed.hashes(after: 0).isEmpty)
    }
}
