import Engine
import Gossip
import JSON
import NodeCore
import Work

/// Three nodes have a disk and two have none. Nodes are cut off, replaced, shut down and removed.
struct RosterChanges: Scenario {
    static let name = "roster-changes"
    static let invariant = "A majority counts the nodes with a disk until they are replaced or removed."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 5, &rng)
        options.disks = Options.allDisks(3)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        var count = 0
        func expectMajority(_ hasMajority: Bool, at node: Int, _ guarantee: String) throws(Violation) {
            count += 1
            let task = #"{"id":"t\#(count)","created_by":"agent-0","description":"d","strict":true}"#
            try cluster.expect(201..<202, "a task is posted", .post("/api/tasks"), Array(task.utf8), at: node)
            try cluster.run(milliseconds: 1_000)
            let claim = Array(#"{"agent_id":"agent-1"}"#.utf8)
            try cluster.expect(
                hasMajority ? 200..<201 : 503..<504, guarantee, .post("/api/tasks/\("t\(count)")/claim"), claim,
                at: node)
        }
        try cluster.setUpAgents()
        try cluster.run(milliseconds: 20_000)
        try cluster.isolate([0, 1])
        try expectMajority(false, at: 2, "nodes without a disk do not vote")
        try expectMajority(true, at: 0, "two of three voters are a majority")
        try cluster.healAndConverge()

        for node in [1, 2] {
            cluster.inject(.wipe(downMs: 1_000), cluster.nodes[node])
            try cluster.run(milliseconds: 60_000)
        }
        cluster.leave(2)
        try cluster.run(milliseconds: 30_000)
        try expectMajority(true, at: 0, "a replaced node does not count")
        cluster.leave(1)
        try cluster.run(milliseconds: 30_000)
        try expectMajority(false, at: 0, "a node that was shut down still counts")
        try cluster.passAYear()
        try expectMajority(false, at: 0, "a long absence does not create a majority")
        for node in [1, 2] { try cluster.removeMember(node, at: 0, force: true) }
        try expectMajority(true, at: 0, "a removed node does not count")
        try cluster.restartNow(0)
        try cluster.run(milliseconds: 20_000)
        try expectMajority(true, at: 0, "a removed node does not count after a restart")
    }
}

/// The disk fills up at the node that coordinates a mailbox and a waiting job.
struct FullCoordinator: Scenario {
    static let name = "full-coordinator"
    static let invariant = "Healthy nodes deliver the messages and jobs of a node whose disk is full."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.start(0)
        let message = try cluster.sendMail(at: 0)
        try cluster.startTogether()
        try cluster.createGroup()
        let job = cluster.publishJob(at: 0)
        try cluster.run(milliseconds: 1_000)
        cluster.inject(.full(leftBytes: 0, ms: 600_000), cluster.nodes[0])
        // The writes of a peer use up the space that the node has reserved.
        for number in 0..<300 { try cluster.writeKey("filler", number, at: 1) }
        try cluster.run(milliseconds: 10_000)
        try check(cluster, "a node with a full disk is not healthy") { (cluster) throws(Violation) in
            try cluster.response(.get("/health"), at: 0).0 == 503
        }
        try cluster.expectMail([message], by: cluster.openReceiver(at: 1), "a full disk blocks no mailbox")
        try cluster.drainJobs([job], by: cluster.openConsumer(at: 1), "a full disk blocks no queue group")
        cluster.crash(0)
        try cluster.restartNow(1)
        try cluster.expectJobs(
            [], at: [cluster.openConsumer(at: 2)], afterMs: 40_000, "finished work is not delivered again")
    }
}

/// The only seed and two other nodes restart without their data. Then they meet a node that remembers a member which is
/// down.
struct RosterOfNewcomers: Scenario {
    static let name = "roster-of-newcomers"
    static let invariant = "Nodes that join a cluster learn of the members that are away."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 5, &rng)
        (options.disks, options.knowsAll) = (0b11000, false)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.run(milliseconds: 10_000)
        let away = cluster.nodes[4].replica
        for node in 0..<5 { cluster.crash(node) }
        for node in 0..<4 {
            cluster.start(node)
            try cluster.run(milliseconds: 10_000)
        }
        for node in cluster.running where node.core?.engine.kernel.cluster.roster.contains(away) != true {
            throw Violation("a member that is away is on every roster", "not at node \(node.index)")
        }
    }
}
