import CRDT
import Testing

@testable import Engine
@testable import Gossip

@Suite("Replication lag")
struct ReplicationLagTests {
    private struct Node: ReplicatingNode {
        let ownLog = ReplicaID(1)
        var reports: [ReplicationLag.Report] = []
        var successfulProbes = 0
        var rankAmongImpaired: Int?
        var applied = VersionVector()

        func head(of log: ReplicaID) -> UInt64 { applied[log] }
        func head(of log: ReplicaID, in vector: VersionVector) -> UInt64 { vector[log] }
    }

    private static let writer = ReplicaID(9)
    private var node = Node(), lag = ReplicationLag(), now = Instant(microseconds: 0)
    private var doProbesSucceed = true

    /// Takes one measurement a second, and returns the last result.
    @discardableResult
    private mutating func run(seconds: Int) -> HealthProblem? {
        for _ in 0..<seconds {
            now = now.advanced(milliseconds: 1_000)
            if doProbesSucceed { node.successfulProbes += 1 }
            lag.check(node, .lan, now: now)
        }
        return lag.problem
    }

    /// Links one peer for each head of a log. The last `impaired` of them are impaired.
    private mutating func link(_ heads: [UInt64], of log: ReplicaID = writer, impaired: Int = 0) {
        node.reports = heads.enumerated().map { index, head in
            var vector = VersionVector()
            if head > 0 { vector.advance(log, to: head) }
            return .init(
                peer: ReplicaID(UInt64(index) + 2), vector: vector, isImpaired: index >= heads.count - impaired)
        }
    }

    @Test("A missing entry is reported after 30 seconds, until it is applied")
    mutating func missingEntry() {
        link([5])
        #expect(run(seconds: 30) == nil)
        #expect(run(seconds: 1) == .farBehind)
        node.applied.advance(Self.writer, to: 5)
        #expect(run(seconds: 1) == nil)
    }

    @Test("A node that follows a busy writer at a distance is healthy")
    mutating func steadyDistance() {
        for second in 1...UInt64(100) {
            link([second + 20])
            node.applied.advance(Self.writer, to: second)
            #expect(run(seconds: 1) == nil)
        }
    }

    @Test(
        "A node is behind only if at least as many peers have the entry as healthy nodes lack it",
        arguments: [
            ([5, 5], 0, true), ([5, 0], 0, false), ([5, 0], 1, true), ([5, 5, 0], 0, true), ([5, 5, 0, 0], 0, false),
            ([9, 5], 0, true), ([0, 5, 5], 2, true),
        ] as [([UInt64], Int, Bool)])
    mutating func blame(heads: [UInt64], impaired: Int, isBehind: Bool) {
        link(heads, impaired: impaired)
        #expect(run(seconds: 100) == (isBehind ? .farBehind : nil))
    }

    @Test("Lag continues while links close and open again", arguments: [HealthProblem.farBehind, .notReplicating])
    mutating func reopening(problem: HealthProblem) {
        if problem == .notReplicating { node.applied.advance(node.ownLog, to: 1) }
        for round in 0..<20 {
            link([problem == .farBehind ? 5 : 0])
            let whileOpen = run(seconds: 5)
            link([])
            let whileClosed = run(seconds: 3)
            if round >= 8 { #expect(whileOpen == problem && whileClosed == problem) }
        }
    }

    @Test("An entry that a peer has lost in a restart is no longer awaited")
    mutating func lostEntry() {
        node.applied.advance(Self.writer, to: 3)
        link([5])
        run(seconds: 25)
        link([3])
        #expect(run(seconds: 100) == nil)
    }

    @Test("Writes are not replicating after 60 seconds, until one peer has them")
    mutating func unappliedWrites() {
        node.applied.advance(node.ownLog, to: 2)
        link([1, 1], of: node.ownLog)
        #expect(run(seconds: 60) == nil)
        #expect(run(seconds: 1) == .notReplicating)
        link([1, 2], of: node.ownLog)
        #expect(run(seconds: 1) == nil)
    }

    @Test("A long snapshot is not blamed on its sender")
    mutating func snapshot() {
        node.applied.advance(node.ownLog, to: 2)
        link([0])
        node.reports[0].needsSnapshot = true
        #expect(run(seconds: 100) == nil)
    }

    @Test("A node whose probes succeed without a link is not replicating, until a link opens")
    mutating func noLink() {
        #expect(run(seconds: 30) == nil)
        #expect(run(seconds: 1) == .notReplicating)
        link([0])
        #expect(run(seconds: 1) == nil)
    }

    @Test("A node that is cut off stays healthy, even before it has declared its peers dead")
    mutating func alone() {
        node.applied.advance(node.ownLog, to: 1)
        link([5, 5])
        run(seconds: 5)
        link([])
        doProbesSucceed = false
        for _ in 0..<100 { #expect(run(seconds: 1) == nil) }
    }

    @Test("Without a healthy voter nothing is reported, and a voter that recovers gets the full time")
    mutating func lastNode() {
        link([5], impaired: 1)
        node.rankAmongImpaired = 1
        #expect(run(seconds: 100) == nil)
        #expect(lag.state == .healthy)
        node.rankAmongImpaired = nil
        #expect(run(seconds: 30) == nil)
        #expect(run(seconds: 1) == .farBehind)
    }

    @Test("If all nodes report a problem, each withdraws it in its turn", arguments: [(0, 0), (2, 10), (500, 30)])
    mutating func withdrawal(rank: Int, seconds: Int) {
        link([5])
        run(seconds: 31)
        node.rankAmongImpaired = rank
        #expect(run(seconds: seconds) == .farBehind)
        run(seconds: 1)
        #expect(lag.state == .lastResort && lag.problem == nil)
    }

    @Test("A node keeps its problem if another has withdrawn first")
    mutating func otherWithdraws() {
        link([5])
        run(seconds: 31)
        node.rankAmongImpaired = 1
        run(seconds: 3)
        node.rankAmongImpaired = nil
        for _ in 0..<100 { #expect(run(seconds: 1) == .farBehind) }
    }
}
