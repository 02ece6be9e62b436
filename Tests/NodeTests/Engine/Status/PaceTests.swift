import CRDT
import Gossip
import Testing

@testable import Engine

@Suite("The pace of a node")
struct PaceTests {
    private static let limits = Pace.Limits(intervalMs: 250, lagMs: 1_000, holdMs: 5_000)
    private static let peers = [ReplicaID(1), ReplicaID(2)]

    private var pace = Pace()
    private var nowMs: UInt64 = 1_000_000

    /// Lets time pass while the peers' frames arrive with a delay. The closures get the milliseconds since this call.
    /// Returns whether the node was lagging at any check.
    @discardableResult private mutating func run(
        ms: UInt64, delayMs: (UInt64) -> UInt64, peerLagMs: (UInt64) -> UInt64 = { _ in 0 }
    ) throws -> Bool {
        var wasLagging = false
        for elapsed in stride(from: 0, to: ms, by: Int(Self.limits.intervalMs)) {
            nowMs += Self.limits.intervalMs
            for peer in Self.peers {
                try receive(from: peer, delayMs: Int(delayMs(elapsed)), lagMs: peerLagMs(elapsed))
            }
            wasLagging = check() || wasLagging
        }
        return wasLagging
    }

    private mutating func receive(from peer: ReplicaID, delayMs: Int, lagMs: UInt64 = 0) throws {
        var frame: [UInt8] = []
        // The peers' clocks are far from this node's.
        frame.append(varint: UInt64(77_000_000 + Int(nowMs) - delayMs) * 1_000)
        frame.append(varint: lagMs)
        frame.append(varint: 1)
        try pace.receive(frame.span.bytes, from: peer, now: Instant(milliseconds: nowMs))
    }

    /// Returns whether the node is lagging.
    private mutating func check() -> Bool {
        _ = pace.check(Self.limits, peers: Self.peers.map { ($0, false) }, now: Instant(milliseconds: nowMs))
        pace.updateBaseDelays(now: Instant(milliseconds: nowMs + 1))
        return pace.isLagging
    }

    init() throws { try run(ms: 2_000) { _ in 0 } }

    @Test("A node steps back if only its own lag grows", arguments: [25, 50, 90] as [UInt64])
    mutating func slow(percent: UInt64) throws {
        try run(ms: 3_000 * 100 / percent) { $0 * percent / 100 }
        #expect(pace.isLagging)
    }

    @Test(
        "No node steps back if all lags grow alike, though the peers' reports are late",
        arguments: [25, 90] as [UInt64])
    mutating func equal(percent: UInt64) throws {
        func lagMs(at elapsed: UInt64) -> UInt64 { elapsed * percent / 100 }
        #expect(try !run(ms: 20_000, delayMs: lagMs) { lagMs(at: $0 - lagMs(at: $0)) })
    }

    @Test("A node that has only paused does not step back")
    mutating func pause() throws {
        #expect(try !run(ms: 5_000) { $0 == 0 ? 3_000 : 0 })
    }

    @Test("A frame that was sent during a long iteration of the loop leaves no lasting lag")
    mutating func longIteration() throws {
        try receive(from: Self.peers[0], delayMs: -600)
        nowMs += 601
        pace.updateBaseDelays(now: Instant(milliseconds: nowMs))
        try run(ms: 1_000) { _ in 0 }
        #expect(pace.lagMs == 0)
    }

    @Test(
        "Without a peer's next clock, a node steps back only if that peer's other frames keep coming",
        arguments: [true, false])
    mutating func overdueClock(hasBacklog: Bool) throws {
        try receive(from: Self.peers[0], delayMs: hasBacklog ? 0 : 3_000)
        var wasLagging = check()
        for _ in 0..<10 {
            nowMs += Self.limits.intervalMs
            if hasBacklog { pace.noteFrame(from: Self.peers[0]) }
            try receive(from: Self.peers[1], delayMs: 0)
            wasLagging = check() || wasLagging
        }
        #expect(wasLagging == hasBacklog)
    }

    @Test("A node returns after it has kept up for a while, and waits twice as long after a relapse")
    mutating func hysteresis() throws {
        for holdMs in [Self.limits.holdMs, 2 * Self.limits.holdMs] {
            try run(ms: 4_000) { $0 / 2 }
            try run(ms: holdMs - 500) { _ in 0 }
            #expect(pace.isLagging)
            try run(ms: 1_000) { _ in 0 }
            #expect(!pace.isLagging)
        }
    }
}
