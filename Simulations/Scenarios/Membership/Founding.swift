import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Five empty nodes with `--cluster-size 3` start within a few milliseconds or seconds. In every other round, node 0 is
/// the only seed.
struct FoundingBySize: Scenario {
    static let name = "founding-by-size"
    static let invariant =
        "Empty nodes found exactly one cluster once --cluster-size of them have met, and none before."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 5, &rng)
        (options.disks, options.knowsAll) = (rng.below(32), false)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        (cluster.operatorState.isAutomatic, cluster.operatorState.clusterSize) = (false, 3)
        for round in 0..<4 {
            for node in cluster.nodes { node.seeding = round % 2 == 0 ? .usual : .all }
            for node in 0..<2 { cluster.start(node) }
            try cluster.run(milliseconds: 10_000)
            try cluster.expectJoining([0, 1], Self.invariant)
            for node in 2..<5 {
                cluster.start(node)
                try cluster.run(milliseconds: cluster.faults.below(round < 2 ? 3 : 1_000))
            }
            try cluster.expectOneCluster(foundings: round + 1, Self.invariant)
            cluster.destroy(Array(0..<5))
        }
    }
}

/// Three empty nodes with `--cluster-size 3` start, and the network splits at some moment of their founding.
struct FoundingAtTheCut: Scenario {
    static let name = "founding-at-the-cut"
    static let invariant = "Exactly one cluster results, wherever a partition falls between the messages of a founding."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: rng.oneIn(2), &rng)
        (options.statesSize, options.knowsAll) = (true, rng.oneIn(2))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.operatorState.isAutomatic = false
        for round in 0..<6 {
            cluster.startAll()
            var side = round % 3
            if round < 4 {
                try cluster.run(milliseconds: cluster.faults.below(4 << UInt64(2 * round)))
            } else {
                // Cut the founder off before any peer has learned its id.
                try cluster.awaitMoment("a node founds the cluster") { cluster.nodes.contains(where: \.isMember) }
                side = cluster.nodes.firstIndex(where: \.isMember)!
            }
            cluster.inject(.partition([side]))
            try cluster.run(milliseconds: 30_000)
            cluster.heal()
            try cluster.expectOneCluster(foundings: round + 1, Self.invariant)
            cluster.destroy([0, 1, 2])
        }
    }
}

/// In a cluster without disks, the last member dies while the other two nodes are copying its state.
struct LastMemberLost: Scenario {
    static let name = "last-member-lost"
    static let invariant = "Joining nodes without disks found the cluster again, but only once all of them run."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        (options.statesSize, options.knowsAll, options.bytesPerMs) = (true, rng.oneIn(2), 200)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.operatorState.isAutomatic = false
        try cluster.startTogether()
        cluster.destroy([1, 2])
        try cluster.writeBacklog(at: 0)
        cluster.startAll()
        try cluster.awaitMoment("the nodes learn the cluster's id") { cluster.nodes.allSatisfy { $0.clusterID != nil } }
        try cluster.run(milliseconds: cluster.faults.below(2_000))
        cluster.inject(.partition([0]))
        cluster.crash(0)
        try cluster.run(milliseconds: 30_000)
        try cluster.expectJoining([1, 2], Self.invariant)
        cluster.heal()
        cluster.start(0)
        try cluster.expectOneCluster(foundings: 2, Self.invariant)
    }
}

/// Two clusters have the same name and no key. A node of the second moves to the address of a member of the first.
struct ClustersStayApart: Scenario {
    static let name = "clusters-stay-apart"
    static let invariant = "Two clusters do not merge when one gets an address that the other has used."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 4, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.operatorState.isAutomatic = false
        for first in [0, 2] {
            for node in [first, first + 1] {
                cluster.nodes[node].seeding = .only(first)
                cluster.start(node)
            }
            cluster.found(at: cluster.nodes[first])
            try cluster.awaitJoin(of: first + 1)
            try cluster.writeKey("payments", first, at: first)
            try cluster.run(milliseconds: 5_000)
        }
        for node in [1, 3] { cluster.crash(node) }
        cluster.install(cluster.takeImage(of: cluster.nodes[3]), on: cluster.nodes[1])
        cluster.nodes[1].seeding = .only(2)
        cluster.start(1)
        try cluster.run(milliseconds: 45_000)
        try cluster.expectKey("payments", 0, at: [0], Self.invariant)
        try cluster.expectKey("payments", 2, at: [1, 2], Self.invariant)
        try cluster.expectAlive([0], at: 0, Self.invariant)
        try cluster.expectAlive([1, 2], at: 2, Self.invariant)
    }
}

/// Three of four machines are lost. One is restored with `--new-cluster`, one from a later backup without the flag, and
/// one starts empty. Then the fourth returns.
struct LossOfAll: Scenario {
    static let name = "loss-of-all"
    static let invariant =
        "Only the node restored with --new-cluster founds, and a survivor joins it only as a restore."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 4, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.operatorState.isAutomatic = false
        var backups: [DiskImage] = []
        for (node, key) in ["early", "late", "surviving"].enumerated() {
            try cluster.writeKey(key, 1, at: node)
            try cluster.run(milliseconds: 2_000)
            backups.append(cluster.takeImage(of: cluster.nodes[node]))
        }
        cluster.crash(3)
        cluster.destroy([0, 1, 2])
        for node in 0..<2 { cluster.install(backups[node], on: cluster.nodes[node]) }
        cluster.restore(cluster.nodes[1])
        for node in [1, 2] { cluster.start(node) }
        try cluster.run(milliseconds: 30_000)
        try cluster.expectJoining([1, 2], Self.invariant)

        cluster.restore(cluster.nodes[0], as: .newCluster)
        cluster.start(0)
        try cluster.expectOneCluster(foundings: 2, Self.invariant)
        try cluster.healAndConverge()
        for key in ["early", "late"] { try cluster.expectKey(key, 1, at: [0, 1, 2], "the backups are merged") }

        cluster.start(3)
        try cluster.run(milliseconds: 30_000)
        try cluster.expectKey("surviving", nil, at: [0, 1, 2], "a survivor is refused")
        try cluster.expectAlive([0, 1, 2], at: 0, "a survivor is refused")
        cluster.crash(3)
        cluster.restore(cluster.nodes[3])
        cluster.start(3)
        try cluster.expectOneCluster(foundings: 2, Self.invariant)
        try cluster.healAndConverge()
        try cluster.expectKey("surviving", 1, at: [0, 1, 2, 3], "a restored survivor brings its data")
    }
}

extension Cluster {
    /// Kills these nodes, and empties their disks.
    func destroy(_ machines: [Int]) {
        for node in machines {
            crash(node)
            if nodes[node].disk != nil { wipe(nodes[node]) }
        }
    }

    /// Checks that these nodes report that they are joining, and refuse reads and writes.
    func expectJoining(_ machines: [Int], _ guarantee: String) throws(Violation) {
        let path: URLText = "/api/context/\(AgentAction.namespace)/absent"
        for node in machines {
            try expectHealth("joining", at: node, guarantee)
            try expect(503..<504, guarantee, .get(path), [], at: node)
            try expect(503..<504, guarantee, .put(path), Array(#"{"value":1}"#.utf8), at: node)
        }
    }

    func expectHealth(_ expected: String, at node: Int, _ guarantee: String) throws(Violation) {
        let (status, health) = try response(.get("/health"), at: node)
        guard health["status"]?.text != expected || (status == 200) != (expected == "ok") else { return }
        throw Violation(guarantee, "node \(node) is not \(expected): \(status) \(health)")
    }

    /// Waits until all running nodes vote in one cluster, and checks how often a node has founded one in this run.
    fileprivate func expectOneCluster(foundings: Int, _ guarantee: String) throws(Violation) {
        try awaitVoters(withinMs: 60_000)
        try everywhere(guarantee, .get("/health")) { $1["cluster_id"]?.text == operatorState.clusterID?.description }
        guard operatorState.foundings != foundings else { return }
        throw Violation(guarantee, "\(operatorState.foundings) foundings, not \(foundings)")
    }

    fileprivate func expectAlive(_ machines: [Int], at node: Int, _ guarantee: String) throws(Violation) {
        let living = machines.map { nodes[$0].replica.description }
        let views = try memberViews(of: nodes[node])
        if let problem = MembershipInvariants.membershipMismatch(views, living: living, at: node) {
            throw Violation(guarantee, problem)
        }
    }
}
