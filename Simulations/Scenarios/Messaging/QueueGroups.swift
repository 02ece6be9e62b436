import Engine
import Gossip
import JSON
import NodeCore
import Queues

/// Events pile up while a queue group has no consumer. First they are spread over several logs of a node that restarts
/// and then dies. Then there are more of them than a coordinator holds at once.
struct GroupBacklog: Scenario {
    static let name = "group-backlog"
    static let invariant = "Every event that was published without a consumer is delivered once when one connects."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 2, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        var ids: [String] = []
        for _ in 0..<8 {
            try cluster.restartNow(1)
            ids.append(cluster.publishJob(at: 1))
            try cluster.run(milliseconds: 500)
        }
        try cluster.startTogether()
        cluster.crash(1)
        try cluster.run(milliseconds: 40_000)
        let consumer = cluster.openConsumer(at: 0)
        try cluster.drainJobs(ids, by: consumer, "a backlog in several logs is delivered once")
        cluster.closeSocket(consumer)

        try cluster.startTogether()
        ids = []
        for _ in 0..<1_200 {
            ids.append(cluster.publishJob(at: 0))
            try cluster.run(milliseconds: 1)
        }
        try cluster.run(milliseconds: 1_000)
        try cluster.drainJobs(ids, by: cluster.openConsumer(at: 1), "a long backlog is delivered once")
    }
}

/// Consumers miss a deadline, return an event, leave and are full. Then the group is re-created with another filter.
struct GroupRetries: Scenario {
    static let name = "group-retries"
    static let invariant =
        "An event returns with a higher attempt when it is due, and only to a consumer with capacity."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        let first = cluster.openConsumer(at: 1)
        let id = cluster.publishJob(at: 0)
        var attempts = try cluster.expectJobs([id], at: [first], "an event is delivered")
        attempts += try cluster.expectJobs([id], at: [first], afterMs: 20_000, "a missed deadline returns the event")
        cluster.settleJob(id, by: first, nackForMs: 3_000)
        try cluster.expectJobs([], at: [first], afterMs: 2_500, "a nack delays the event")
        attempts += try cluster.expectJobs([id], at: [first], "an event returns after its delay")
        let second = cluster.openConsumer(at: 2, maxInFlight: 1)
        cluster.closeSocket(first)
        attempts += try cluster.expectJobs([id], at: [second], "the event of a consumer that left returns at once")
        try check(cluster, "a redelivery has a higher attempt") { _ in attempts == [1, 2, 3, 4] }
        cluster.settleJob(id, by: second)

        // Publish a job at each of three nodes at once. Each node coordinates its own job, and believes that the
        // consumer has capacity for it.
        let ids = (0..<3).map { cluster.publishJob(at: $0) }
        try cluster.run(milliseconds: 1_000)
        try check(cluster, "a consumer gets no more than max_in_flight") { _ in second.frames.count == 1 }
        try cluster.drainJobs(ids, by: second, "events wait for a full consumer")

        // Two nodes accept the same event id before either has received the other's copy.
        let both = cluster.openConsumer(at: 2)
        cluster.closeSocket(second)
        try cluster.run(milliseconds: 100)
        cluster.network.slow(0, 1, times: 200)
        let twin = cluster.publishJob(at: 0)
        cluster.begin(.event(cluster.writeHistory.postings.count - 1, other: false), agent: 0, at: 1, level: .local)
        try cluster.run(milliseconds: 1_000)
        cluster.network.restoreAllSpeeds()
        both.frames = []
        cluster.settleJob(twin, by: both)
        try cluster.expectJobs([], at: [both], afterMs: 25_000, "an ack counts for all copies of an id")

        try cluster.expect(204..<205, "a group is deleted", .delete("/api/groups/\(WorkerPool.name)"), [], at: 0)
        try cluster.run(milliseconds: 1_000)
        let third = cluster.openConsumer(at: 1, topic: "news")
        try cluster.run(milliseconds: 1_000)
        cluster.publishJob(at: 0)
        let news = cluster.publishJob(at: 0, topic: "news")
        try cluster.expectJobs([news], at: [third], "a re-created group has only its new filter")
    }
}

/// A consumer's node is unreachable for a while. Later a coordinator dies with two jobs: one delivered but not
/// acknowledged, and one not yet delivered.
struct GroupTakeover: Scenario {
    static let name = "group-takeover"
    static let invariant =
        "One survivor delivers the events of a dead node, and consumers get events after a partition."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 4, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        let remote = cluster.openConsumer(at: 3)
        try cluster.isolate([3])
        let waiting = cluster.publishJob(at: 0)
        try cluster.run(milliseconds: 1_000)
        try cluster.healAndConverge()
        try cluster.drainJobs([waiting], by: remote, "a consumer gets events again after a partition")
        cluster.closeSocket(remote)

        let local = cluster.openConsumer(at: 0, maxInFlight: 1)
        let open = cluster.publishJob(at: 0)
        try cluster.expectJobs([open], at: [local], "an event is delivered")
        let untried = cluster.publishJob(at: 0)
        try cluster.run(milliseconds: 1_000)
        cluster.crash(0)
        try cluster.run(milliseconds: 40_000)
        let consumers = (1..<4).map { cluster.openConsumer(at: $0) }
        let before = try cluster.expectJobs([open, untried], at: consumers, "one survivor takes over each event")
        cluster.settleJob(untried, by: consumers[0])
        cluster.settleJob(open, by: consumers[0], nackForMs: 0)
        let after = try cluster.expectJobs([open], at: consumers, "a takeover does not use up the attempts")
        try check(cluster, "a redelivery has a higher attempt") { _ in
            before.allSatisfy { $0 > 1 } && after[0] > before.min() ?? 0
        }
    }
}

/// A node starts from an old disk image. It later receives two logs that it had written itself, in one iteration of its
/// event loop: the rest of a log that it knows, and a log that it does not.
struct GroupCatchUp: Scenario {
    static let name = "group-catch-up"
    static let invariant = "A coordinator that reads several logs at once delivers the events of all of them."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        let image = cluster.nodes[0].disk!.image()
        try cluster.isolate([2])
        var ids = [cluster.publishJob(at: 0)]
        try cluster.run(milliseconds: 1_000)
        try cluster.restartNow(0)
        ids.append(cluster.publishJob(at: 0))
        try cluster.run(milliseconds: 1_000)
        // Node 0 meets node 2 first, so it is no longer stale when it reads the events from node 1.
        cluster.heal()
        cluster.cut(Cut.between([1], [0, 2]))
        try cluster.restart(0, from: image)
        try cluster.run(milliseconds: 30_000)
        try cluster.healAndConverge()
        try cluster.drainJobs(ids, by: cluster.openConsumer(at: 0), "no event of a repair is skipped")
    }
}

/// A node starts from an old disk image and gets a queue consumer. It then learns from its peers that it has been
/// started more often than the image records, and moves to a later epoch (its count of starts).
struct ConsumerInOldEpoch: Scenario {
    static let name = "consumer-in-old-epoch"
    static let invariant = "Peers know the consumers of a node that has moved to a later epoch."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        let image = cluster.nodes[1].disk!.image()
        for _ in 0..<2 { try cluster.restartNow(1) }
        try cluster.startTogether()
        _ = cluster.openConsumer(at: 1)
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([1])
        try cluster.restart(1, from: image)
        let consumer = cluster.openConsumer(at: 1)
        try cluster.healAndConverge()
        let ids = [0, 2].map { cluster.publishJob(at: $0) }
        try cluster.drainJobs(ids, by: consumer, "a consumer gets the events of other nodes")
    }
}

/// Two nodes accept one request, and assign their copies to the same client of a Soorma agent. That client disconnects.
struct SoormaCopies: Scenario {
    static let name = "soorma-copies"
    static let invariant = "A request that two nodes accepted goes to another client if the first one disconnects."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        // Without clock skew, the copy of the request that is delivered first also has the lower timestamp.
        options.skewMs = 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let key = PostedID(&cluster.faults)
        func expectRequest(at client: Worker, _ guarantee: String) throws(Violation) {
            try cluster.run(milliseconds: 1_000)
            try check(cluster, guarantee) { _ in client.frames.count { $0["id"]?.text == key.text } == 1 }
        }
        try cluster.startTogether()
        let first = cluster.openSoormaClient(at: 2)
        try cluster.run(milliseconds: 1_000)
        cluster.network.slow(0, 1, times: 200)
        let place = cluster.publish(key, "action-requests", "started", about: key, wantsResponse: true, at: 0)
        try cluster.run(milliseconds: 10)
        cluster.begin(.event(place, other: false), agent: 0, at: 1, level: .local)
        try expectRequest(at: first, "a request is delivered once")
        cluster.closeSocket(first)
        try expectRequest(at: cluster.openSoormaClient(at: 2), "an unanswered request goes to the next client")
    }
}

/// A node restarts from a disk image taken before its last start. It therefore reuses the epoch (its count of starts)
/// that its peers have already seen.
struct ConsumerInSameEpoch: Scenario {
    static let name = "consumer-in-same-epoch"
    static let invariant = "Peers know the consumers of a node that repeats an epoch."

    func options(_ rng: inout SeededRandom) -> Options { ConsumerInOldEpoch().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        let image = cluster.nodes[1].disk!.image()
        try cluster.restartNow(1)
        try cluster.startTogether()
        for _ in 0..<3 {
            let earlier = cluster.openConsumer(at: 1)
            try cluster.run(milliseconds: 1_000)
            cluster.closeSocket(earlier)
            try cluster.run(milliseconds: 1_000)
        }
        try cluster.restart(1, from: image)
        let consumer = cluster.openConsumer(at: 1)
        try cluster.healAndConverge()
        let ids = [0, 2].map { cluster.publishJob(at: $0) }
        try cluster.drainJobs(ids, by: consumer, "a consumer gets the events of other nodes")
    }
}

/// A consumer returns a job with a long delay. Then every node restarts, and the job's node is killed.
struct DelayThroughRestarts: Scenario {
    static let name = "delay-through-restarts"
    static let invariant = "The delay of a nack outlasts restarts and takeovers, and does not begin again."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        let first = cluster.openConsumer(at: 1)
        let id = cluster.publishJob(at: 0)
        try cluster.expectJobs([id], at: [first], "an event is delivered")
        cluster.settleJob(id, by: first, nackForMs: 70_000)
        try cluster.run(milliseconds: 10)
        cluster.closeSocket(first)
        for node in 0..<3 {
            cluster.leave(node)
            try cluster.run(milliseconds: 7_000)
            cluster.start(node)
            try cluster.run(milliseconds: 3_000)
        }
        cluster.crash(0)
        let second = cluster.openConsumer(at: 1)
        try cluster.expectJobs([], at: [second], afterMs: 38_000, "a delay outlasts a takeover")
        try cluster.expectJobs([id], at: [second], afterMs: 4_000, "an event returns after its delay")
    }
}
