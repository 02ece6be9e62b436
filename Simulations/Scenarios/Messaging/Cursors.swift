import CRDT
import Engine
import Gossip

/// A client resumes at a node that is cut off and has forgotten all other members.
struct ForgottenHolder: Scenario {
    static let name = "forgotten-holder"
    static let invariant = "A node reports a log as lost only once no member of the roster can have it."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.longAbsence(size: 2, &rng)
        options.knowsAll = false
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.isolate([0])
        try cluster.restartNow(1)
        try cluster.writeKey("key", 1, at: 1)
        let cursor = try cluster.latestCursor(at: 1)
        try cluster.passAYear()
        let client = cluster.openSubscriber(at: 0, cursor: cursor)
        try cluster.run(milliseconds: 10_000)
        try check(cluster, "a log that a forgotten member may have is not lost") { _ in client.gaps.isEmpty }
        try cluster.passAYear()
        try check(cluster, "no timer makes a log lost") { _ in client.gaps.isEmpty }
        try cluster.expectJobs([cluster.publishJob(at: 0)], at: [client], "a client that is ahead gets new events")
        try cluster.removeMember(1, at: 0, force: true)
        try cluster.run(milliseconds: 10_000)
        try check(cluster, "the log of a removed member is reported as a gap") { _ in client.gaps.count == 1 }
    }
}

/// A client moves to the other side of a partition, stays there for a year, and reconnects before the heal.
struct CursorThroughAbsence: Scenario {
    static let name = "cursor-through-absence"
    static let invariant = "A cursor keeps its position in the log of an absent member, so no event is repeated."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 2, hasDisks: true, &rng)
        (options.knowsAll, options.forgetMs) = (false, 20_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let client = Client(
            number: 0, rng: SeededRandom(seed: 0), interests: [.events, .bus], budget: nil, wantsAll: true)
        cluster.clientPool.clients = [client]
        func move(to node: Int) throws(Violation) {
            cluster.drop(client)
            client.suggestedNodes = [node]
            cluster.connect(client.number)
            cluster.publishJob(at: node)
            try cluster.run(milliseconds: 1_000)
        }
        try cluster.startTogether()
        for node in 0..<2 { cluster.publishJob(at: node) }
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([0])
        try move(to: 1)
        try move(to: 0)
        try cluster.passAYear()
        try move(to: 0)
        try cluster.healAndConverge()
        try cluster.checkResumingClients()
        try check(cluster, "the client has received the events of both sides") { _ in client.seen.count >= 5 }
    }
}

/// A client resumes with a cursor from a later run of a member that is away. Such a cursor omits the member's retired log.
struct CursorOfAbsentMember: Scenario {
    static let name = "cursor-of-absent-member"
    static let invariant =
        "A client whose cursor may cover an absent member's events gets none of them, but the code 1012."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 2, hasDisks: true, &rng)
        options.profile = .fast
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.publishJob(at: 1)
        try cluster.run(milliseconds: 1_000)
        cluster.crash(1)
        try cluster.run(milliseconds: 5_000)
        var cursor: [UInt8] = []
        CompactVector(ReplicaID(0xfedc_ba98_7654_3211), sequence: 1).encode(into: &cursor)
        let client = cluster.openSubscriber(at: 0, cursor: String(decoding: cursor, as: UTF8.self))
        let session = client.session
        try cluster.run(milliseconds: 20_000)
        try check(cluster, "the client waits, because the member may return") { _ in session?.isOpen == true }
        try cluster.run(milliseconds: 11_000)
        // The harness refuses any other code from a node that is not leaving.
        try check(cluster, Self.invariant) { _ in session?.isOpen == false && client.takeJobs().isEmpty }
    }
}

/// A client resumes at a node whose peers' last reports are older than the cursor. Later a log is really lost.
struct StaleReports: Scenario {
    static let name = "stale-reports"
    static let invariant = "A log is reported as lost only after the peers have confirmed that they lack it."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        // Only a node with a disk can restart and write while it is cut off.
        options.disks = 1 << 1
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        func cursorOfNewLog(isolating side: [Int]) throws(Violation) -> String {
            cluster.inject(.partition(side))
            try cluster.restartNow(1)
            try cluster.writeKey("key", 1, at: 1)
            return try cluster.latestCursor(at: 1)
        }
        try cluster.startTogether()
        try cluster.run(milliseconds: 10_000)
        let early = cluster.openSubscriber(at: 0, cursor: try cursorOfNewLog(isolating: [0]))
        try cluster.healAndConverge()
        try check(cluster, "a log that a peer has is not lost") { _ in early.gaps.isEmpty }

        let cursor = try cursorOfNewLog(isolating: [1])
        cluster.destroy([1])
        cluster.heal()
        let waiting = cluster.openSubscriber(at: 0, cursor: cursor)
        cluster.start(1)
        try cluster.run(milliseconds: 20_000)
        let late = cluster.openSubscriber(at: 0, cursor: cursor)
        try cluster.run(milliseconds: 1_000)
        try check(cluster, "a lost log is reported once") { _ in waiting.gaps.count == 1 && late.gaps.count == 1 }
    }
}

/// A new member writes its first entry while it is cut off, and is then replaced. Its log has the id of the member, which
/// the others still list as dead.
struct FirstLogLost: Scenario {
    static let name = "first-log-lost"
    static let invariant = "The loss of a replaced member's log is reported without waiting until it is forgotten."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.restartNow(1)
        try cluster.awaitJoin(of: 1)
        // The links must have closed, or the kernel would still deliver the write after the heal.
        try cluster.isolate([1])
        try cluster.writeKey("key", 1, at: 1)
        let cursor = try cluster.latestCursor(at: 1)
        cluster.crash(1)
        cluster.heal()
        try cluster.run(milliseconds: 5_000)
        let waiting = cluster.openSubscriber(at: 0, cursor: cursor)
        cluster.start(1)
        try cluster.run(milliseconds: 20_000)
        let late = cluster.openSubscriber(at: 0, cursor: cursor)
        try cluster.run(milliseconds: 100)
        try check(cluster, Self.invariant) { _ in waiting.gaps.count == 1 && late.gaps.count == 1 }
    }
}

/// A lone node is restored from a backup, so it has a new id. A client resumes with a cursor from after the backup.
struct CursorAfterRestore: Scenario {
    static let name = "cursor-after-restore"
    static let invariant = "A client that is ahead of a restored node gets the new events of that node."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 1, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.writeKey("key", 1, at: 0)
        cluster.images.append(cluster.takeImage(of: cluster.nodes[0]))
        try cluster.writeKey("key", 2, at: 0)
        let cursor = try cluster.latestCursor(at: 0)
        cluster.setBack(cluster.nodes[0], to: cluster.images.count - 1, downMs: 100, isReported: true)
        try cluster.eventually("the backup of a lone node needs no flag", withinMs: 20_000) { cluster in
            cluster.nodes[0].isMember && cluster.isHealthy(cluster.nodes[0]) ? nil : "node 0 is not healthy"
        }
        let client = cluster.openSubscriber(at: 0, cursor: cursor)
        try cluster.expectJobs([cluster.publishJob(at: 0)], at: [client], Self.invariant)
    }
}

extension Cluster {
    fileprivate func openSubscriber(at node: Int, cursor: String) -> Worker {
        openSocket(at: node, #"{"type":"subscribe","filter":{"topic":"tasks.>"},"cursor":"\#(cursor)"}"#)
    }

    /// Returns the cursor of a client that has received all events of a node.
    fileprivate func latestCursor(at node: Int) throws(Violation) -> String {
        let client = openSubscriber(at: node, cursor: "")
        try run(milliseconds: 100)
        guard let cursor = client.frames.last?["cursor"]?.text else {
            throw Violation("a subscriber gets a cursor", "node \(node): \(client.frames)")
        }
        closeSocket(client)
        return cursor
    }
}

extension Worker {
    /// The gaps in all `resumed` messages so far.
    fileprivate var gaps: [JSON] { frames.flatMap { $0["gaps"]?.array ?? [] } }
}
