import Engine
import Gossip
import JSON
import NodeCore

/// Only node 0 has an archive. It moves a backlog there, and is then lost.
struct BacklogWithoutArchive: Scenario {
    static let name = "backlog-without-archive"
    static let invariant =
        "A node without an archive keeps its pending jobs, and delivers them when the archive is lost."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.history(&rng)
        options.disks = 1
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.createGroup()
        var jobs: [String] = []
        for _ in 0..<4 { jobs += try cluster.publishEvictedJobs(40, at: 1) }
        try cluster.settle()
        if cluster.options.hasDisk(1) {
            try cluster.restartNow(1)
            try cluster.settle()
        }
        cluster.crash(0)
        try cluster.run(milliseconds: 30_000)
        try cluster.drainJobs(jobs, by: cluster.openConsumer(at: 2), "a job outlives the only archive")
    }
}

/// `BacklogWithoutArchive` with `--history-bytes 0` on the other two disks, and a restart of the jobs' node.
struct BacklogWithoutHistory: Scenario {
    static let name = "backlog-without-history"
    static let invariant = "A durable node without an archive keeps its pending jobs through a restart."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 1...2 { cluster.nodes[node].isArchiveDisabled = true }
        try BacklogWithoutArchive().run(cluster)
    }
}

/// A cut-off node accepts and archives jobs before it receives their group.
struct LateGroup: Scenario {
    static let name = "late-group"
    static let invariant = "A queue group gets the jobs that a node had archived before it knew the group."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let jobs = try cluster.publishJobsOfUnknownGroup()
        try cluster.healAndConverge()
        try cluster.drainJobs(jobs, by: cluster.openConsumer(at: 0), Self.invariant)
    }
}

/// `LateGroup`, but the node dies before its peers have copied its archive. They deliver its newer jobs meanwhile.
struct LateGroupTakeover: Scenario {
    static let name = "late-group-takeover"
    static let invariant = "A takeover does not skip the jobs that only the archive of an absent node has."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let jobs = try cluster.publishJobsOfUnknownGroup()
        cluster.inject(DiskFault.flakyArchive(percent: 100, ms: 600_000), cluster.nodes[2])
        // The peers are not healthy until they have copied the archive, so the nodes cannot converge.
        cluster.heal()
        try cluster.eventually("all running nodes see each other as alive", withinMs: 60_000) {
            (cluster) throws(Violation) in try cluster.membershipMismatch()
        }
        try cluster.run(milliseconds: 10_000)
        cluster.crash(2)
        cluster.nodes[2].archiveRunner.fault = (0, 0)
        try cluster.run(milliseconds: 30_000)
        let consumer = cluster.openConsumer(at: 0)
        var rest = Set(jobs)
        for _ in 0..<50 {
            try cluster.run(milliseconds: 200)
            for job in consumer.takeJobs() where rest.remove(job.id) != nil { cluster.settleJob(job.id, by: consumer) }
        }
        try check(cluster, "newer jobs are delivered without the older ones") { _ in
            rest.contains(jobs[0]) && !rest.contains(jobs[jobs.count - 1])
        }
        cluster.closeSocket(consumer)
        cluster.start(2)
        try cluster.healAndConverge()
        try cluster.drainJobs(rest.sorted(), by: cluster.openConsumer(at: 0), Self.invariant)
    }
}

/// `LateGroup`, but the log of the jobs has ended, and leaves every memory while its node is in safe mode and reads no pages.
struct LateGroupOfEndedLog: Scenario {
    static let name = "late-group-of-ended-log"
    static let invariant = "A queue group gets the archived jobs of a log that no node has in memory any more."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.isolate([2])
        try cluster.createGroup()
        let jobs = try cluster.publishEvictedJobs(10, at: 2)
        cluster.setSafeMode(true, at: cluster.nodes[2])
        try cluster.run(milliseconds: 5_000)
        try cluster.publishEvictedJobs(0, at: 2)
        try cluster.healAndConverge()
        cluster.jump(milliseconds: 3_600_000)
        try cluster.run(milliseconds: 20_000)
        try cluster.publishEvictedJobs(0, at: 2)
        try check(cluster, "the log has left the memory") { cluster in
            cluster.nodes[0].core!.engine.kernel.cluster.log.isFreed(cluster.nodes[2].replica)
        }
        for node in cluster.nodes {
            cluster.replace(node, downMs: 100, by: .same)
            cluster.setSafeMode(false, at: node)
            try cluster.run(milliseconds: 20_000)
        }
        try cluster.drainJobs(jobs, by: cluster.openConsumer(at: 0), Self.invariant)
    }
}

/// A node stops in order, starts again behind a partition, and creates a group there. Its peers still list it as having left,
/// while an older group finishes their jobs and the log of those jobs leaves the memory.
struct LateGroupOfLeaver: Scenario {
    static let name = "late-group-of-leaver"
    static let invariant = "A queue group gets the jobs that were archived while its node was believed to have left."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func finishInOlderGroup(at node: Int) throws(Violation) {
            let consumer = cluster.openSocket(
                at: node, #"{"type":"subscribe","group":"older","filter":{"topic":"tasks.>"}}"#)
            for _ in 0..<30 {
                try cluster.run(milliseconds: 100)
                for job in consumer.takeJobs() {
                    cluster.send(#"{"type":"ack","group":"older","id":"\#(job.id)"}"#, from: consumer)
                }
            }
            cluster.closeSocket(consumer)
        }
        // While a member is away, only this limit frees a log.
        cluster.nodes[1].rememberedEntries = 100
        try cluster.startTogether()
        try finishInOlderGroup(at: 0)
        try cluster.restartNow(1)
        try cluster.settle()
        cluster.leave(2)
        try cluster.run(milliseconds: 10_000)
        cluster.cut(Cut.between([2], [0, 1]))
        cluster.start(2)
        try cluster.run(milliseconds: 10_000)
        try cluster.createGroup(at: 2)
        let log = cluster.nodes[1].core!.engine.kernel.cluster.log.me
        var jobs = (0..<10).map { _ in cluster.publishJob(at: 1) }
        try finishInOlderGroup(at: 1)
        try cluster.restartNow(1)
        for _ in 0..<3 {
            try cluster.run(milliseconds: 20_000)
            try cluster.publishEvictedJobs(0, at: 1)
        }
        try check(cluster, "the log has left the memory") { $0.nodes[1].core!.engine.kernel.cluster.log.isFreed(log) }
        jobs.append(cluster.publishJob(at: 1))
        try finishInOlderGroup(at: 1)
        try cluster.healAndConverge()
        try cluster.drainJobs(jobs, by: cluster.openConsumer(at: 2), Self.invariant)
    }
}

/// Two cut-off nodes without archives get jobs before their group. One evicts them, and the other still has them when the group
/// arrives. The consumer is at the first.
struct LateGroupConsumer: Scenario {
    static let name = "late-group-consumer"
    static let invariant = "A consumer gets the jobs that its node had evicted before it knew the group."

    func options(_ rng: inout SeededRandom) -> Options { .history(hasDisks: false, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.nodes[2].keptEntries = 10_000
        try cluster.startTogether()
        try cluster.isolate([1, 2])
        try cluster.createGroup()
        let jobs = try cluster.publishEvictedJobs(4, at: 2)
        try cluster.healAndConverge()
        let consumer = cluster.openConsumer(at: 1, maxInFlight: 2)
        try cluster.drainJobs(jobs + [cluster.publishJob(at: 2)], by: consumer, Self.invariant)
    }
}

/// A cut-off node without a disk accepts a job, and evicts it before it knows the group. The client repeats the job at a node
/// that has the group and an archive.
struct EvictedOriginal: Scenario {
    static let name = "evicted-original"
    static let invariant = "An acknowledged job is listed and delivered, even if an older copy of it is gone."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.history(&rng)
        (options.disks, options.skewMs) = (3, 0)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.isolate([2])
        try cluster.createGroup()
        let key = PostedID(&cluster.faults)
        let place = cluster.publish(key, "tasks.build", "started", at: 2)
        try cluster.publishEvictedJobs(0, at: 2)
        cluster.begin(.event(place, other: false), agent: 0, at: 0, level: .local)
        try cluster.run(milliseconds: 1_000)
        try cluster.healAndConverge()
        for node in 0...1 {
            let status = try cluster.readHistory(.get("/api/events/\(key.text)"), at: node).status
            try check(cluster, "an archive keeps the last copy of an event") { _ in status == 200 }
        }
        try cluster.drainJobs([key.text], by: cluster.openConsumer(at: 2), "the last copy of a job is delivered")
    }
}

/// One payment is archived before its execution starts. Others are archived at a cut-off node that does not know their
/// executions, of which one runs out of time meanwhile.
struct ArchivedWait: Scenario {
    static let name = "archived-wait"
    static let invariant = "An event ends a wait even if only the archive has it."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func execute(_ id: String, for payment: PostedID?, _ more: String = "") throws(Violation) {
            let wait = payment.map { #""topic":"news","correlation_id":"\#($0.text)""# } ?? #""topic":"tasks.*""#
            let steps = #"[{"id":"s","wait":{\#(wait)\#(more)}}]"#
            let body = Array(#"{"id":"\#(id)","name":"\#(ClientPool.idleWorkflow)","steps":\#(steps)}"#.utf8)
            try cluster.expect(200..<300, "an execution starts", .post("/api/executions?wait_ms=0"), body, at: 0)
        }
        func pay(_ payment: PostedID, at node: Int) {
            cluster.publish(payment, "news", "done", about: payment, at: node)
        }
        func expect(_ status: String, of ids: String...) throws(Violation) {
            for id in ids {
                try cluster.everywhere("the execution \(id) is \(status)", .get("/api/executions/\(id)")) {
                    $1["status"]?.text == status
                }
            }
        }
        let payments = (0..<4).map { _ in PostedID(&cluster.faults) }
        try cluster.startTogether()
        pay(payments[0], at: 0)
        try cluster.publishEvictedJobs(1, at: 0)
        try cluster.run(milliseconds: 3_000)
        try execute("early", for: payments[0], #","within_ms":1"#)
        try execute("unpaid", for: payments[1], #","within_ms":1"#)
        try cluster.settle()
        try expect("completed", of: "early")
        try expect("failed", of: "unpaid")

        try cluster.isolate([2])
        try execute("apart", for: payments[2])
        try execute("timed", for: payments[3], #","within_ms":5000"#)
        try execute("uncorrelated", for: nil)
        for payment in payments[2...] { pay(payment, at: 2) }
        try cluster.publishEvictedJobs(1, at: 2)
        try cluster.run(milliseconds: 10_000)
        try cluster.healAndConverge()
        try expect("completed", of: "apart", "timed", "uncorrelated")
    }
}

/// `ArchivedWait` where only node 2 has an archive, so that the other coordinators have to search there.
struct WaitWithoutArchive: Scenario {
    static let name = "wait-without-archive"
    static let invariant = "An event ends a wait even if only the archive of another node has it."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.history(&rng)
        options.disks = 0b110
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.nodes[1].isArchiveDisabled = true
        try ArchivedWait().run(cluster)
    }
}

/// A client uses an id again after the deduplication window, when only the archives have the first event. A member
/// is away, so the nodes still remember the id.
struct ReusedEventID: Scenario {
    static let name = "reused-event-id"
    static let invariant = "An event whose id was last used before the deduplication window is stored."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.crash(2)
        let key = PostedID(&cluster.faults)
        let place = cluster.publish(key, "news", "started", at: 0)
        try cluster.publishEvictedJobs(1, at: 0)
        try cluster.run(milliseconds: 2_000)
        let body = cluster.writeHistory[place].body
        try cluster.expect(200..<201, "a retry is a duplicate", .post("/api/events"), body, at: 1)
        cluster.jump(milliseconds: 3_600_000)
        try cluster.run(milliseconds: 20_000)
        try cluster.expect(201..<202, Self.invariant, .post("/api/events"), body, at: 1)
        let listed = try cluster.readHistory(.get("/api/events/topic/news"), at: 1).json.array ?? []
        try check(cluster, "both events with the id are listed") { _ in
            ReadConsistency.ids(listed) == [key.text, key.text]
        }
    }
}

extension Cluster {
    /// Publishes jobs between other entries, and then turns the log over.
    @discardableResult
    fileprivate func publishEvictedJobs(_ count: Int, at node: Int) throws(Violation) -> [String] {
        var jobs: [String] = []
        for number in 0..<count {
            jobs.append(publishJob(at: node))
            try run(milliseconds: 10)
            if number % 2 == 0 { try writeKey("filler", number, at: node) }
        }
        try run(milliseconds: 200)
        for _ in 0..<3 {
            try overflowLog(at: node)
            try run(milliseconds: 200)
        }
        return jobs
    }

    /// Cuts node 2 off, creates the group at node 0, and publishes jobs at node 2. Only the last one stays in its log.
    fileprivate func publishJobsOfUnknownGroup() throws(Violation) -> [String] {
        try startTogether()
        try isolate([2])
        try createGroup()
        let jobs = try publishEvictedJobs(10, at: 2) + [publishJob(at: 2)]
        try run(milliseconds: 2_000)
        return jobs
    }
}
