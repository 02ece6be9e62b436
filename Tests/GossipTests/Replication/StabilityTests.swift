import CRDT
import Testing

@testable import Gossip

private let (ada, bob, cyd) = (ReplicaID(1), ReplicaID(2), ReplicaID(3))

/// Ada's view of bob and cyd. Times are in milliseconds.
private struct Bench {
    var log = ReplicatedLog(me: ada, retention: .init())
    /// A cut per second, operations wait for 16 s and tombstones for 64.
    var stability = Stability(operationsMs: 16_000, tombstonesMs: 64_000)

    func vector(_ entries: [(ReplicaID, UInt64)]) -> VersionVector {
        var vector = VersionVector()
        for (replica, sequence) in entries { vector.advance(replica, to: sequence) }
        return vector
    }

    mutating func adopt(_ replica: ReplicaID, ms: UInt64) {
        var bytes: [UInt8] = []
        LogEntry.encodeHeader(kind: .event, time: ms << 16, dependencies: [], into: &bytes)
        _ = log.append(slot: log.slot(of: replica), time: ms << 16, entry: bytes.span.bytes)
    }

    /// Records a member's report: its version vector and its stamp floor.
    mutating func claim(_ replica: ReplicaID, _ entries: [(ReplicaID, UInt64)]? = nil, ms: UInt64) {
        stability.claim(replica, entries.map { vector($0) } ?? log.vector, time: ms << 16, log: log)
    }

    mutating func advance(known: [ReplicaID] = [bob, cyd], ms: UInt64) {
        stability.advance(known: known, ownFloor: ms << 16, clockMs: ms, log: log)
    }

    /// The time up to which data can be collected, in milliseconds.
    mutating func collectable(_ purpose: Replication.Purpose = .operations, ms: UInt64) -> UInt64? {
        stability.collectable(purpose, clockMs: ms).map { $0.time >> 16 }
    }
}

@Suite("Stability")
struct StabilityTests {
    private var bench = Bench()

    @Test("reaches the minimum of all members' claims, and is reported once when it is old enough")
    mutating func least() {
        bench.adopt(bob, ms: 90_000)
        bench.claim(bob, ms: 100_000)
        bench.claim(cyd, ms: 99_000)
        bench.advance(ms: 101_000)
        #expect(bench.collectable(ms: 99_000 + 15_999) == nil)
        #expect(bench.collectable(ms: 99_000 + 16_000) == 99_000)
        #expect(bench.collectable(ms: 999_000) == nil, "each cut is returned once")
        #expect(bench.collectable(.tombstones, ms: 99_000 + 63_999) == nil)
        #expect(bench.collectable(.tombstones, ms: 99_000 + 64_000) == 99_000, "each purpose has its own")
    }

    @Test("of a lone node ends as soon as it meets another")
    mutating func meeting() {
        bench.advance(known: [], ms: 100_000)
        var alone = bench
        #expect(alone.collectable(ms: 999_000) == 100_000)
        bench.stability.meet(bob)
        #expect(bench.collectable(ms: 999_000) == nil)
    }

    @Test("is limited by this node's own claim")
    mutating func own() {
        for peer in [bob, cyd] { bench.claim(peer, ms: 100_000) }
        bench.advance(ms: 98_000)
        #expect(bench.collectable(ms: 999_000) == 98_000)
    }

    @Test("waits for a known member that has not reported")
    mutating func silent() {
        bench.claim(bob, ms: 100_000)
        bench.advance(ms: 100_000)
        #expect(bench.collectable(ms: 999_000) == nil)
        bench.advance(known: [bob], ms: 100_000)
        #expect(bench.collectable(ms: 999_000) == 100_000, "a forgotten member no longer blocks stability")
    }

    @Test("passes a departed member only when the others have reported again, also under constant churn")
    mutating func departed() {
        bench.claim(bob, ms: 100_000)
        bench.claim(cyd, ms: 90_000)
        bench.advance(ms: 100_000)
        bench.advance(known: [bob], ms: 105_000)
        #expect(bench.collectable(ms: 999_000) == 90_000, "bob may have read older entries of cyd since its report")
        for second in 106...120 as ClosedRange<UInt64> {
            let visitor = ReplicaID(second)
            for peer in [bob, visitor] { bench.claim(peer, ms: (second - 1) * 1_000) }
            bench.advance(known: [bob, visitor], ms: second * 1_000)
        }
        let reported = bench.collectable(ms: 999_000) ?? 0
        #expect(reported >= 112_000)
    }

    @Test("needs no other member when a node is alone")
    mutating func alone() {
        bench.advance(known: [], ms: 100_000)
        #expect(bench.collectable(ms: 116_000) == 100_000)
    }

    @Test("waits for a member that appears before the cut is reported, although it was stable without that member")
    mutating func news() {
        bench.adopt(ada, ms: 90_000)
        bench.advance(known: [], ms: 100_000)
        bench.claim(bob, [], ms: 110_000)
        bench.advance(known: [bob], ms: 110_000)
        #expect(bench.collectable(ms: 999_000) == nil, "bob has not read ada's earlier entries")
        bench.claim(bob, [(ada, 1)], ms: 110_000)
        bench.advance(known: [bob], ms: 110_500)
        #expect(bench.collectable(ms: 999_000) == 110_000)
    }

    @Test("uses a claim only after the entries that precede it have been read")
    mutating func unread() {
        // Bob reports two entries, of which one is still in flight.
        bench.adopt(bob, ms: 90_000)
        bench.claim(bob, [(bob, 2)], ms: 100_000)
        bench.claim(cyd, [(bob, 2)], ms: 100_000)
        bench.advance(ms: 100_000)
        #expect(bench.collectable(ms: 999_000) == nil)
        bench.adopt(bob, ms: 95_000)
        bench.advance(ms: 100_000)
        #expect(bench.collectable(ms: 999_000) == 100_000)
    }

    @Test("keeps the first pending claim, so later ones cannot delay it forever")
    mutating func first() {
        bench.adopt(bob, ms: 90_000)
        bench.claim(cyd, ms: 200_000)
        for i in 0..<50 as Range<UInt64> {
            // Bob's report is always one entry ahead of the entries received.
            bench.claim(bob, [(bob, 2 + i)], ms: 100_000 + i * 1_000)
            bench.adopt(bob, ms: 100_000 + i * 1_000)
            bench.advance(ms: 200_000)
        }
        bench.claim(cyd, ms: 200_000)
        bench.advance(ms: 200_000)
        let reported = bench.collectable(ms: 999_000) ?? 0
        #expect(reported >= 148_000)
    }

    @Test("waits for a known member that has read less, but not for entries that it has read ahead")
    mutating func lagging() {
        bench.adopt(bob, ms: 90_000)
        bench.claim(bob, ms: 100_000)
        bench.claim(cyd, [], ms: 100_000)
        bench.advance(ms: 100_000)
        #expect(bench.collectable(ms: 999_000) == nil)
        bench.claim(cyd, [(bob, 1)], ms: 100_500)
        bench.advance(ms: 100_000)
        #expect(bench.collectable(ms: 999_000) == 100_000)
    }

    @Test(
        "never passes an entry that a lagging member has not read, for any order of reading", arguments: 1...6)
    mutating func never(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        var read: [ReplicaID: UInt64] = [bob: 0, cyd: 0]
        var written: UInt64 = 0
        var collected: UInt64 = 0
        var reported = 0
        for step in 0..<3_000 as Range<UInt64> {
            let now = 100_000 + step * 100
            switch rng.below(4) {
            case 0:
                written += 1
                _ = bench.log.write(.event, time: now << 16, body: [UInt8]().span.bytes)
                #expect(now > collected)
            case 1:
                let peer = [bob, cyd][Int(rng.below(2))]
                read[peer] = min(written, read[peer]! + rng.below(3))
            case 2:
                for peer in [bob, cyd] where rng.below(2) == 0 {
                    bench.claim(peer, [(ada, read[peer]!)], ms: now - rng.below(2_000))
                }
            default: bench.advance(ms: now)
            }
            guard let time = bench.collectable(ms: now) else { continue }
            reported += 1
            #expect(time > collected && time + 16_000 <= now)
            collected = time
            for peer in [bob, cyd] {
                let next = read[peer]! + 1
                guard next <= written, let position = bench.log.position(slot: 0, sequence: next) else { continue }
                #expect(bench.log.record(at: position).time >> 16 > time, "\(peer) has not read \(next)")
            }
        }
        #expect(reported > 10)
    }

    @Test("advances soon after a long-lagging member catches up, although few cuts are kept")
    mutating func longLag() {
        for second in 100...2_000 as ClosedRange<UInt64> {
            bench.adopt(bob, ms: second * 1_000)
            bench.claim(bob, ms: second * 1_000)
            bench.claim(cyd, [], ms: second * 1_000)
            bench.advance(ms: second * 1_000)
            #expect(bench.collectable(ms: second * 1_000) == nil)
        }
        bench.claim(cyd, ms: 2_000_000)
        bench.advance(ms: 2_000_000)
        let reported = bench.collectable(ms: 2_000_000) ?? 0
        // The ring was thinned repeatedly, so older cuts are further apart.
        #expect(reported >= 1_000_000 && reported <= 2_000_000 - 16_000)
    }

    @Test("accounts for a retired log in a vector that no longer lists it")
    mutating func retired() {
        bench.adopt(cyd, ms: 80_000)
        bench.adopt(bob, ms: 90_000)
        bench.claim(bob, ms: 100_000)
        bench.advance(known: [bob], ms: 100_000)
        bench.log.retire(cyd, last: 1, by: .init(replica: bob, sequence: 1))
        bench.stability.removeLog(cyd)
        bench.claim(bob, [(bob, 1)], ms: 101_500)
        bench.advance(known: [bob], ms: 101_500)
        #expect(bench.collectable(ms: 999_000) == 101_500)
    }
}

/// Three peers, of which the third will stop. Operations are kept for one second, and tombstones for two.
private struct Trio {
    var world = LinkWorld(0, profile: .fast)
    let settings = Replication.Settings(operationsMs: 1_000, tombstonesMs: 2_000)

    init(isDurable: Bool, forgetAfterMs: UInt64) {
        var limits = Membership.Limits()
        limits.forgetAfterMs = forgetAfterMs
        world.hasNetwork = true
        for id in 1...3 as ClosedRange<UInt64> {
            world.add(ReplicaID(id), isDurable: isDurable && id == 3, replication: settings, limits: limits)
        }
        world.run(milliseconds: 2_000)
        world.write(0, "before")
        world.run(milliseconds: 3_000)
    }

    /// Stops the third peer.
    mutating func end() {
        world.isDown = [2]
        for other in 0..<2 { world.disconnect(other, 2) }
    }

    /// Writes once a second. Returns the time up to which the first peer can collect tombstones, in milliseconds since
    /// the start.
    mutating func keepWriting(seconds: Int) -> UInt64? {
        var reported: UInt64?
        for second in 0..<seconds {
            world.write(second % 2, "second \(second)")
            world.run(milliseconds: 1_000)
            reported = world.collect(0, .tombstones) ?? reported
        }
        return reported.map { ($0 >> 16) - LinkWorld.startMs }
    }

    var elapsedMs: UInt64 { world.now.milliseconds - 1_000_000 }
}

@Suite("Stability in a cluster")
struct ClusterStabilityTests {
    @Test("advances while all members are present")
    func allThere() throws {
        var trio = Trio(isDurable: false, forgetAfterMs: 3_600_000)
        let reported = trio.keepWriting(seconds: 10)
        #expect(try #require(reported) + 5_000 > trio.elapsedMs)
    }

    @Test("waits for a durable member that is dead, until it is forgotten")
    func durable() throws {
        var trio = Trio(isDurable: true, forgetAfterMs: 40_000)
        _ = trio.keepWriting(seconds: 4)
        trio.end()
        let died = trio.elapsedMs
        let held = trio.keepWriting(seconds: 30)
        #expect(trio.world.clusters[0].membership.member(ReplicaID(3))?.state == .dead)
        #expect((held ?? 0) <= died)
        let after = trio.keepWriting(seconds: 25)
        #expect(trio.world.clusters[0].membership.member(ReplicaID(3)) == nil)
        #expect(try #require(after) > died + 40_000)
    }

    @Test("waits less long for an in-memory member")
    func inMemory() throws {
        var trio = Trio(isDurable: false, forgetAfterMs: 3_600_000)
        trio.end()
        let died = trio.elapsedMs
        // The fast profile scales the five minutes down to thirty seconds.
        let after = trio.keepWriting(seconds: 50)
        #expect(try #require(after) > died + 30_000)
    }
}
