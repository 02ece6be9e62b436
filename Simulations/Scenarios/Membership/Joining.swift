import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// A new machine starts while it is cut off from its cluster.
struct EmptyNodeWaits: Scenario {
    static let name = "empty-node-waits"
    static let invariant = "A new node serves nothing until it has the state of a member, however long that takes."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<2 { cluster.start(node) }
        try cluster.writeKey("settings", 1, at: 0)
        cluster.inject(.partition([2]))
        cluster.start(2)
        try cluster.run(milliseconds: 10_000)
        try cluster.passAYear()
        try cluster.expectJoining([2], Self.invariant)
        cluster.heal()
        try cluster.awaitJoin(of: 2)
        try cluster.expectKey("settings", 1, at: [2], Self.invariant)
        try cluster.awaitVoters(withinMs: 10_000)
    }
}

/// The machine without `--join` loses its disk while it is cut off. Later it is restored from a backup.
struct FirstNodeEmpty: Scenario {
    static let name = "first-node-empty"
    static let invariant = "The first machine founds no second cluster when it returns empty or restored."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        (options.knowsAll, options.isSealed, options.statesSize) = (false, rng.oneIn(2), rng.oneIn(2))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        for isRestored in [false, true] {
            try cluster.awaitVoters(withinMs: 10_000)
            try cluster.run(milliseconds: 2_000)
            if isRestored { cluster.inject(.backup(0)) }
            try cluster.writeKey("goal", isRestored ? 2 : 1, at: 1)
            cluster.inject(.partition([0]))
            cluster.inject(.replace(0, downMs: 100, .same))
            cluster.nodes[0].seeding = .usual
            try cluster.run(milliseconds: 30_000)
            try cluster.expectJoining([0], Self.invariant)
            cluster.heal()
            try cluster.awaitJoin(of: 0)
            try cluster.expectKey("goal", isRestored ? 2 : 1, at: [0], Self.invariant)
        }
        try cluster.awaitVoters(withinMs: 10_000)
    }
}

/// Three machines with a backlog of jobs in their archives are replaced in turn, as fast as `/health` allows.
struct ReplacedInTurn: Scenario {
    static let name = "replaced-in-turn"
    static let invariant = "Replacing each machine as soon as the last one is healthy loses no job and no history."

    func options(_ rng: inout SeededRandom) -> Options { .slowHistory(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        let jobs = try cluster.fillArchives()
        cluster.inject(.rolling([0, 1, 2], cluster.faults.pick(Successor.allCases)!))
        try cluster.awaitOperator()
        try cluster.awaitVoters(withinMs: 60_000)
        cluster.calm()
        try cluster.drainJobs(jobs, by: cluster.openConsumer(at: 0), Self.invariant)
        try cluster.expectHistory(jobs, at: 2, Self.invariant)
    }
}

/// The only member goes down while a new node copies its archive.
struct SourceGoesDown: Scenario {
    static let name = "source-goes-down"
    static let invariant = "A new node is not healthy until it has the archive of the member that it has joined."

    func options(_ rng: inout SeededRandom) -> Options { .slowHistory(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.start(0)
        let events = try cluster.fillArchives()
        cluster.start(1)
        try cluster.awaitJoin(of: 1)
        cluster.crash(0)
        for restarts in [false, true] {
            if restarts { try cluster.restartNow(1) }
            try cluster.run(milliseconds: 60_000)
            try cluster.expectHealth("copying", at: 1, Self.invariant)
        }
        cluster.start(0)
        try cluster.awaitMoment("a new node becomes healthy") { cluster.isHealthy(cluster.nodes[1]) }
        cluster.crash(0)
        try cluster.expectHistory(events, at: 1, Self.invariant)
    }
}

/// A voter is down while its only peer archives events. It returns, and the peer is lost as soon as `/health` allows.
/// With even seeds, the voter also restarts while it copies.
struct ReturningVoter: Scenario {
    static let name = "returning-voter"
    static let invariant = "A voter that returns is not healthy until it has the archived events that it has missed."

    func options(_ rng: inout SeededRandom) -> Options { .slowHistory(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.awaitVoters(withinMs: 30_000)
        let voter = cluster.nodes[1]
        cluster.crash(1)
        let events = try cluster.fillArchives()
        cluster.start(1)
        if cluster.seed % 2 == 0 {
            try cluster.awaitMoment("a voter that returns catches up") {
                voter.takesClients && voter.core!.engine.kernel.cluster.replication.hasReadHandshakes == true
            }
            try check(cluster, "a voter keeps its vote while it copies") { $0.role(of: voter) == "voter" }
            cluster.crash(1)
            cluster.start(1)
        }
        try cluster.awaitMoment("a voter that returns becomes healthy") { cluster.isHealthy(voter) }
        cluster.crash(0)
        try cluster.expectHistory(events, at: 1, Self.invariant)
    }
}

/// Both sides of a partition archive events, and copy from each other after the heal. One node is lost as soon as both
/// are healthy.
struct CopyingOnBothSides: Scenario {
    static let name = "copying-on-both-sides"
    static let invariant = "While nodes copy from each other, one is healthy. All are healthy only when they are done."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.slowHistory(size: 2, &rng)
        (options.archiveBytes, options.bytesPerMs) = (64 << 20, 1_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.awaitVoters(withinMs: 30_000)
        cluster.inject(.partition([0]))
        // Each side archives 9 MB, so that a copy takes several pages.
        let keys = (0..<900).map { _ in PostedID(&cluster.faults) }
        for (number, key) in keys.enumerated() {
            cluster.publish(key, "tasks.build", "started", padding: 20_000, at: number % 2)
            try cluster.run(milliseconds: 20)
        }
        cluster.inject(.heal)
        func healthy() -> Int { cluster.nodes.count { cluster.isHealthy($0) } }
        try cluster.awaitMoment("the nodes notice that they lack history") { healthy() == 0 }
        var samples: [Int] = []
        while samples.last != 2, samples.count < 3_000 {
            try cluster.run(milliseconds: 20)
            samples.append(healthy())
        }
        let outage = samples.count { $0 == 0 }
        guard samples.last == 2, 2 * outage < samples.count else {
            throw Violation(Self.invariant, "no node was healthy in \(outage) of \(samples.count) samples")
        }
        let survivor = Int(cluster.seed % 2)
        cluster.crash(1 - survivor)
        for key in keys where try cluster.readHistory(.get("/api/events/\(key.text)"), at: survivor).status != 200 {
            throw Violation(Self.invariant, "node \(survivor) lacks \(key.text)")
        }
    }
}

/// A machine is replaced three times. Each successor loses power in another stage of its admission, and restarts while
/// it is cut off.
struct RestartsWhileJoining: Scenario {
    static let name = "restarts-while-joining"
    static let invariant = "A new node that restarts continues in the stage of admission that it had reached."

    func options(_ rng: inout SeededRandom) -> Options { .slowHistory(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let (events, node) = (try cluster.fillArchives(), cluster.nodes[2])
        for (role, health) in [("joining", "joining"), ("copying", "copying"), ("pending", "ok")] {
            // With one of the two other voters down, the new node stays pending.
            if role == "pending" { cluster.crash(1) }
            cluster.destroy([2])
            cluster.start(2)
            try cluster.awaitMoment("a new node is \(role)") {
                node.clusterID != nil && cluster.role(of: node) == role && node.core!.engine.kernel.isSynced
            }
            cluster.inject(.partition([2]))
            cluster.losePower([2], downMs: 100)
            try cluster.run(milliseconds: 20_000)
            try cluster.expectHealth(health, at: 2, Self.invariant)
            try check(cluster, Self.invariant) { $0.role(of: node) == role }
            cluster.heal()
            cluster.startAll()
            try cluster.awaitVoters(withinMs: 60_000)
            try cluster.expectHistory(events, at: 2, Self.invariant)
        }
    }
}

/// Two of three machines start once without their disks.
struct StartWithoutDisk: Scenario {
    static let name = "start-without-disk"
    static let invariant = "A node without a disk does not take the place of a voter with a disk."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.awaitVoters(withinMs: 10_000)
        cluster.createTaskAndChat("wire", isStrict: true, slotMs: 1_000, at: cluster.nodes[0]) { _ in }
        let claim = (request: Request.post("/api/tasks/wire/claim"), body: Array(#"{"agent_id":"wire"}"#.utf8))
        for node in [1, 2] { cluster.inject(.diskless(node, ms: 61_000)) }
        try cluster.run(milliseconds: 60_000)
        try cluster.expect(503..<504, Self.invariant, claim.request, claim.body, at: 0)
        try cluster.run(milliseconds: 20_000)
        try cluster.awaitVoters(withinMs: 10_000)
        try cluster.expect(200..<201, "the voters return with their disks", claim.request, claim.body, at: 0)
    }
}

extension Cluster {
    /// Publishes many more jobs than the logs keep, and then slows the archives down. Returns the ids.
    fileprivate func fillArchives() throws(Violation) -> [String] {
        var ids: [String] = []
        for _ in 0..<300 {
            ids.append(publishJob(at: 0))
            try run(milliseconds: 20)
        }
        try settle()
        for node in nodes { inject(.flakyArchive(percent: 0, ms: 600_000), node) }
        return ids
    }

    fileprivate func expectHistory(_ ids: [String], at node: Int, _ guarantee: String) throws(Violation) {
        let list = try readHistory(.get("/api/events/topic/tasks.build?limit=1000"), at: node).json.array ?? []
        guard ReadConsistency.ids(list).sorted() != ids.sorted() else { return }
        throw Violation(guarantee, "node \(node) lists \(list.count) of \(ids.count) events")
    }

    /// The column `ROSTER` of a node's own row in `hypha members`.
    fileprivate func role(of node: Node) -> String? {
        let members = look(node, .get("/api/cluster")).flatMap { try? JSONReader.parse($0) }?["members"]?.array
        return members?.first { $0["replica"]?.text == node.replica.description }?["roster"]?.text
    }
}

extension Options {
    /// Nodes with short logs and archives, on links so slow that a copy takes seconds.
    fileprivate static func slowHistory(size: Int, _ rng: inout SeededRandom) -> Options {
        var options = Options.history(&rng)
        (options.size, options.disks, options.bytesPerMs) = (size, allDisks(size), 40)
        return options
    }
}
