import Engine
import Gossip
import JSON
import NodeCore

/// Jobs, mail and chat messages wait while a flood turns the log over several times and nodes restart. A node that has
/// joined afterwards outlives the others, and must deliver all of them.
struct PinnedBacklog: Scenario {
    static let name = "pinned-backlog"
    static let invariant =
        "Pending jobs, waiting mail and chat messages outlive the log and the nodes that accepted them."

    func options(_ rng: inout SeededRandom) -> Options { .history(hasDisks: false, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<2 { cluster.start(node) }
        try cluster.settle()
        for operation in Collaboration.setup { try cluster.act(operation, at: 0) }
        try cluster.createGroup()
        var (jobs, mail, chat) = ([String](), [String](), [String]())
        for round in 0..<4 {
            for node in 0..<2 {
                jobs += [cluster.publishJob(at: node), cluster.publishJob(at: node)]
                mail.append(try cluster.sendMail(at: node))
                chat.append(try cluster.say(at: node))
                try cluster.run(milliseconds: 100)
            }
            for node in 0..<2 { try cluster.overflowLog(at: node) }
            try cluster.settle()
            try cluster.restartNow(round % 2)
            try cluster.settle()
        }
        cluster.start(2)
        try cluster.settle()
        try cluster.overflowLog(at: 2)
        try cluster.settle()
        if cluster.options.hasDisk(2) {
            cluster.losePower([0, 1, 2], downMs: 500)
            try cluster.settle()
        }
        try cluster.expectWaitingMail(mail, "every node has the waiting messages")
        for node in 0..<2 {
            cluster.leave(node)
            try cluster.run(milliseconds: 15_000)
        }
        // Nodes with a disk remain voters, and the deliveries need a majority.
        for node in 0..<2 where cluster.options.hasDisk(node) { try cluster.removeMember(node, at: 2, force: true) }
        try cluster.run(milliseconds: 5_000)
        try cluster.overflowLog(at: 2)
        try cluster.expectChat(chat, "a flood does not push out chat messages")
        let receiver = cluster.openReceiver(at: 2)
        try cluster.expectMail(mail, by: receiver, "a message waits until it is taken")
        try cluster.expectMail([], by: receiver, "a message that was taken does not come back")
        try cluster.drainJobs(jobs, by: cluster.openConsumer(at: 2), "a job waits until it is finished")
    }
}

/// `PinnedBacklog` with disks and archives, and a power loss at all nodes.
struct DurablePinnedBacklog: Scenario {
    static let name = "pinned-backlog-durable"
    static let invariant = "Pending jobs, waiting mail and chat messages outlive the log and a power loss."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) { try PinnedBacklog().run(cluster) }
}

/// A backlog outgrows the memory while a flood fills the archives. Consumers come and go, archives fail, and nodes lose power or a
/// segment. In the end, a node that has joined later delivers the rest alone.
struct SpilledBacklog: Scenario {
    static let name = "spilled-backlog"
    static let invariant =
        "Every job of a backlog in the archive is delivered, and a finished one is not delivered again."

    private static let policies = ["{}", #"{"until_acknowledged":true}"#, #"{"max_age_ms":1000}"#]

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.history(&rng)
        (options.size, options.disks, options.archiveBytes) = (4, Options.allDisks(4), 384 << 10)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<3 { cluster.start(node) }
        try cluster.settle()
        let policy = Array(Self.policies[Int(cluster.seed % 3)].utf8)
        try cluster.expect(200..<201, "an operator can set a policy", .put("/api/retention/tasks.%3E"), policy, at: 0)
        try cluster.createGroup()
        var waiting: Set<String> = []
        for round in 0..<6 {
            for node in 0..<3 where cluster.faults.below(3) == 0 {
                cluster.inject(
                    DiskFault.flakyArchive(percent: cluster.faults.below(50), ms: 3_000), cluster.nodes[node])
            }
            for number in 0..<240 {
                let (key, isJob) = (PostedID(&cluster.faults), number % 4 == 0)
                cluster.publish(key, isJob ? "tasks.build" : "news", "started", at: Int(cluster.faults.below(3)))
                if isJob { waiting.insert(key.text) }
                try cluster.run(milliseconds: cluster.faults.below(20))
            }
            try cluster.settle()
            if round % 2 == 1 { try finish(40, of: &waiting, at: Int(cluster.faults.below(3)), in: cluster) }
            cluster.losePower(round == 2 ? [0, 1, 2] : [Int(cluster.faults.below(3))], downMs: 500)
            try cluster.settle()
        }
        cluster.crash(0)
        cluster.nodes[0].disk!.archive.loseFile()
        cluster.start(0)
        cluster.start(3)
        try cluster.settle()
        try finish(40, of: &waiting, at: 3, in: cluster)
        try cluster.run(milliseconds: 15_000)
        for node in 0..<3 { cluster.leave(node) }
        try cluster.run(milliseconds: 15_000)
        for node in 0..<3 { try cluster.removeMember(node, at: 3, force: true) }
        try cluster.run(milliseconds: 5_000)
        try cluster.drainJobs(waiting.sorted(), by: cluster.openConsumer(at: 3), "a job waits until it is finished")
    }

    /// Acknowledges some of the waiting jobs, and disconnects with others in flight.
    private func finish(_ count: Int, of waiting: inout Set<String>, at node: Int, in cluster: Cluster)
        throws(Violation)
    {
        let (consumer, end, deadline) = (
            cluster.openConsumer(at: node), waiting.count - count, cluster.now + 15_000_000
        )
        while waiting.count > end {
            guard cluster.now < deadline else {
                throw Violation("a backlog is delivered", "node \(node) has stopped with \(waiting.count) jobs left")
            }
            try cluster.run(milliseconds: 20)
            for job in consumer.takeJobs().prefix(waiting.count - end) {
                guard waiting.remove(job.id) != nil else {
                    throw Violation("a finished job is not delivered again", "\(job.id) at node \(node)")
                }
                cluster.settleJob(job.id, by: consumer)
            }
        }
        try cluster.run(milliseconds: 500)
        cluster.closeSocket(consumer)
        try cluster.settle()
    }
}

/// Nodes lose power while their slow and failing archives store, merge and purge events.
struct RetentionPowerCuts: Scenario {
    static let name = "retention-power-cuts"
    static let invariant =
        "After power losses, every node replays each acknowledged event once and in order, and no purged event."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func cutPower() {
            let machines = cluster.faults.below(2) == 0 ? [0, 1, 2] : [Int(cluster.faults.below(3))]
            cluster.losePower(machines, downMs: 100 + cluster.faults.below(1_000))
        }
        func disturbArchives() {
            for node in cluster.nodes where cluster.faults.below(2) == 0 {
                cluster.inject(DiskFault.flakyArchive(percent: cluster.faults.below(30), ms: 5_000), node)
            }
        }
        try cluster.startTogether()
        var history = PublishedHistory()
        for round in 0..<8 {
            disturbArchives()
            try history.publish(40 + Int(cluster.faults.below(100)), in: cluster)
            cutPower()
            try history.settle(cluster)
            guard round % 3 == 2 else { continue }
            disturbArchives()
            try history.purge("news", at: Int(cluster.faults.below(3)), in: cluster)
            // Maintenance runs once a second, so this cut falls before, between or after the rewrites.
            try cluster.run(milliseconds: cluster.faults.below(1_500))
            cutPower()
            try history.settle(cluster)
        }
        disturbArchives()
        for node in 0..<3 { try history.expectReplay(at: node, in: cluster) }
        for node in 0..<3 { try history.expectReads(at: node, in: cluster) }
    }
}

/// Each node in turn gets flipped bits in its archive or loses a segment. In the end, one node serves the history alone.
struct ArchiveRepair: Scenario {
    static let name = "archive-repair"
    static let invariant = "A node with a damaged archive copies the missing events from its peers."

    func options(_ rng: inout SeededRandom) -> Options { .history(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        var history = PublishedHistory()
        for victim in 0..<3 {
            try history.publish(300, in: cluster)
            try history.settle(cluster)
            cluster.crash(victim)
            let (kind, bits) = ((UInt64(victim) &+ cluster.seed) % 3, 1 + Int(cluster.faults.below(8)))
            if kind != 0 { cluster.nodes[victim].disk!.archive.loseFile() }
            if kind != 1 { cluster.nodes[victim].disk!.archive.flipBits(bits) }
            cluster.start(victim)
            try history.settle(cluster)
            try history.expectReplay(at: victim, in: cluster)
            try history.expectReads(at: victim, in: cluster)
        }
        let survivor = Int(cluster.faults.below(3))
        for node in 0..<3 where node != survivor { cluster.leave(node) }
        try cluster.run(milliseconds: 15_000)
        try history.expectReplay(at: survivor, in: cluster)
    }
}

/// An operator erases archived and recent events, a chat message and a waiting message, and purges a topic, while one
/// node is down and another has not joined yet.
struct ErasedEverywhere: Scenario {
    static let name = "erased-everywhere"
    static let invariant = "Erased and purged events disappear at every node, also at one that was away."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.history(&rng)
        (options.size, options.disks) = (4, Options.allDisks(4))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<3 { cluster.start(node) }
        try cluster.settle()
        for operation in Collaboration.setup { try cluster.act(operation, at: 0) }
        let chat = [try cluster.say(at: 0), try cluster.say(at: 0)]
        let mail = [try cluster.sendMail(at: 0), try cluster.sendMail(at: 0)]
        var history = PublishedHistory()
        try history.publish(300, in: cluster)
        try history.settle(cluster)
        let builds = history.ids(on: "tasks.build")
        let erased = [builds[0], builds[builds.count / 2], builds[builds.count - 1]]
        // The announcement of an erasure repeats the id, so the files are searched for the stamp.
        var stamps: [[UInt8]] = []
        for id in erased + history.ids(on: "news").prefix(3) {
            let (status, event) = try cluster.response(.get("/api/events/\(id)"), at: 0)
            guard let stamp = event["stamp"]?.text else { throw Violation("history can be read", "\(status) \(event)") }
            stamps.append(Array(stamp.utf8))
        }

        cluster.crash(2)
        try history.purge("news", at: 0, in: cluster)
        try cluster.run(milliseconds: 5_000)
        for id in erased + [chat[0], mail[0]] { try history.erase(id, at: 1, in: cluster) }
        for floods in [false, true] {
            if floods { try history.publish(150, in: cluster) }
            try history.settle(cluster)
            if floods { cluster.startAll() }
            try history.settle(cluster)
            for node in cluster.running {
                try history.expectReplay(at: node.index, in: cluster)
                try history.expectReads(at: node.index, in: cluster)
            }
            try cluster.expectChat([chat[1]], "an erased chat message is not listed")
            try cluster.expectWaitingMail([mail[1]], "an erased message leaves its mailbox")
            try expectNoFile(with: stamps, in: cluster)
        }
    }

    private func expectNoFile(with stamps: [[UInt8]], in cluster: Cluster) throws(Violation) {
        try cluster.run(milliseconds: 5_000)
        for node in cluster.running {
            for (number, bytes) in node.disk!.archive.segments.sorted(by: { $0.key < $1.key }) {
                for stamp in stamps
                where bytes.indices.contains(where: { bytes[$0] == stamp[0] && bytes[$0...].starts(with: stamp) }) {
                    throw Violation(
                        "deleted events leave the archive's files", "segment \(number) of node \(node.index)")
                }
            }
        }
    }
}

/// The events that a scenario has published and deleted, against which it checks replays and reads.
private struct PublishedHistory {
    private struct Event {
        let id: String
        let topic: String
        /// Its place in the `WriteHistory`.
        let place: Int
        /// The cluster has converged between two rounds, so all events of the earlier one are causes of the later ones.
        let round: Int
    }

    private static let topics = ["tasks.build", "news"]

    private var events: [Event] = []
    private var deleted: Set<String> = []
    private var round = 0

    func ids(on topic: String) -> [String] { events.filter { $0.topic == topic }.map(\.id) }

    /// The events that were acknowledged and not deleted.
    private func required(in cluster: Cluster) -> [Event] {
        events.filter { !deleted.contains($0.id) && !cluster.writeHistory[$0.place].acknowledgements.isEmpty }
    }

    /// Publishes at random running nodes. The last requests may still be pending on return.
    mutating func publish(_ count: Int, in cluster: Cluster) throws(Violation) {
        for number in 0..<count {
            let (key, topic, running) = (PostedID(&cluster.faults), Self.topics[number % 2], cluster.running)
            let node = running[Int(cluster.faults.below(UInt64(running.count)))]
            let place = cluster.publish(key, topic, "started", at: node.index)
            events.append(Event(id: key.text, topic: topic, place: place, round: round))
            try cluster.run(milliseconds: cluster.faults.below(20))
        }
    }

    mutating func settle(_ cluster: Cluster) throws(Violation) {
        try cluster.settle()
        round += 1
    }

    /// Purges a topic. The cluster must have converged, so that the purge covers all published events.
    mutating func purge(_ topic: String, at node: Int, in cluster: Cluster) throws(Violation) {
        let body = Array(#"{"topic":"\#(topic)"}"#.utf8)
        try cluster.expect(200..<201, "an operator can purge a topic", .post("/api/purges"), body, at: node)
        deleted.formUnion(ids(on: topic))
    }

    mutating func erase(_ id: String, at node: Int, in cluster: Cluster) throws(Violation) {
        try cluster.expect(204..<205, "an operator can erase an event", .delete("/api/events/\(id)"), [], at: node)
        deleted.insert(id)
    }

    /// Replays everything at a node, and then resumes from the middle of that replay at a random node.
    func expectReplay(at node: Int, in cluster: Cluster) throws(Violation) {
        let all = try replay(from: "earliest", after: [], at: node, in: cluster)
        let seen = all.prefix(all.count / 2)
        guard let cursor = seen.last?["cursor"]?.text else {
            throw Violation("a replayed event has a cursor", "node \(node) has replayed \(all.count) events")
        }
        let running = cluster.running
        let other = running[Int(cluster.faults.below(UInt64(running.count)))].index
        _ = try replay(from: cursor, after: Set(seen.compactMap { $0["data"]?["id"]?.text }), at: other, in: cluster)
    }

    /// Subscribes, again if the node refuses, until the required events have arrived. Checks and returns their frames.
    private func replay(from cursor: String, after seen: Set<String>, at node: Int, in cluster: Cluster)
        throws(Violation) -> [JSON]
    {
        let filters = Self.topics.map { #"{"topic":"\#($0)"}"# }.joined(separator: ",")
        let command = #"{"type":"subscribe","filters":[\#(filters)],"cursor":"\#(cursor)"}"#
        let wanted = Set(required(in: cluster).map(\.id)).subtracting(seen)
        var (client, missing) = (cluster.openSocket(at: node, command), wanted)
        let deadline = cluster.now + 60_000_000
        while !missing.isEmpty, cluster.now < deadline {
            try cluster.run(milliseconds: 500)
            missing = wanted.subtracting(client.frames.compactMap { $0["data"]?["id"]?.text })
            guard client.frames.contains(where: { $0["type"] == .string("error") }) else { continue }
            cluster.closeSocket(client)
            client = cluster.openSocket(at: node, command)
        }
        // Leave time for events that must not come.
        try cluster.run(milliseconds: 1_000)
        cluster.closeSocket(client)
        if let gap = client.frames.first(where: { $0["recovered"] == .bool(false) }) {
            throw Violation("a replay of retained history has no gaps", "node \(node): \(gap)")
        }
        if let id = missing.min() {
            throw Violation(
                "a replay has every acknowledged event",
                "node \(node) lacks \(missing.count) of \(wanted.count) after \(cursor), such as \(id)")
        }
        let frames = client.frames.filter { $0["type"] == .string("event") }
        try checkOrder(frames, after: seen, at: node)
        return frames
    }

    private func checkOrder(_ frames: [JSON], after seen: Set<String>, at node: Int) throws(Violation) {
        let rounds = Dictionary(uniqueKeysWithValues: events.map { ($0.id, $0.round) })
        var (seen, sequences, lastRound) = (seen, [UInt64: UInt64](), 0)
        for frame in frames {
            guard let event = frame["data"].flatMap({ ObservedEvent($0) }), let round = rounds[event.key.text] else {
                throw Violation("only posted events are delivered", "\(frame) at node \(node)")
            }
            let (id, detail) = (event.key.text, "\(event.key.text) at node \(node)")
            if deleted.contains(id) { throw Violation("a replay has no purged or erased event", detail) }
            if !seen.insert(id).inserted { throw Violation("a replay has no event twice", detail) }
            if round < lastRound || event.sequence <= sequences[event.replica] ?? 0 {
                throw Violation("a replay has causes before their effects", detail)
            }
            (sequences[event.replica], lastRound) = (event.sequence, round)
        }
    }

    /// Checks the list of each topic, and a sample of the events by id.
    func expectReads(at node: Int, in cluster: Cluster) throws(Violation) {
        let kept = required(in: cluster)
        for topic in Self.topics {
            let list = try cluster.readHistory(.get("/api/events/topic/\(topic)"), at: node).json.array ?? []
            let ids = ReadConsistency.ids(list)
            let listed = Set(ids)
            guard listed.count == ids.count, listed.isDisjoint(with: deleted),
                kept.allSatisfy({ $0.topic != topic || listed.contains($0.id) })
            else {
                throw Violation(
                    "a list has each acknowledged event once, and no deleted one",
                    "\(ids.count) events on \(topic) at node \(node)")
            }
        }
        for (ids, expected) in [(kept.map(\.id), 200), (deleted.sorted(), 404)] {
            for at in stride(from: 0, to: ids.count, by: ids.count / 20 + 1) {
                let status = try cluster.readHistory(.get("/api/events/\(ids[at])"), at: node).status
                guard status != expected else { continue }
                throw Violation(
                    "an event can be read by its id until it is deleted", "\(status) for \(ids[at]) at node \(node)")
            }
        }
    }
}

extension Cluster {
    /// Waits until the nodes that lost power are back, and all running nodes have converged.
    func settle() throws(Violation) {
        try run(milliseconds: 2_000)
        try awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
    }

    /// Repeats a read while the node responds with 503.
    func readHistory(_ request: Request, at node: Int) throws(Violation) -> (status: Int, json: JSON) {
        for _ in 0..<120 {
            let (status, json) = try response(request, at: node)
            if status != 503 { return (status, json) }
            try run(milliseconds: 500)
        }
        throw Violation("history becomes readable within a minute", "\(request) at node \(node)")
    }

    /// Posts a message to the chat `lab`, and returns its id.
    fileprivate func say(at node: Int) throws(Violation) -> String {
        let id = PostedID(&faults).text
        try act(.say(chat: "lab", 0, id: id), at: node)
        return id
    }

    /// Expects exactly these messages in the chat `lab` at every running node.
    fileprivate func expectChat(_ ids: [String], _ guarantee: String) throws(Violation) {
        for node in running {
            let list = try readHistory(.get("/api/chats/lab/messages?limit=10000"), at: node.index).json
            let listed = ReadConsistency.ids(list.array ?? [])
            guard listed.sorted() != ids.sorted() else { continue }
            throw Violation(guarantee, "node \(node.index) lists \(listed), not \(ids)")
        }
    }
}

extension Options {
    /// Three scripted nodes with short logs. With disks, they have archives that are large enough for all events.
    static func history(hasDisks: Bool = true, _ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: hasDisks, &rng)
        options.keptEntries = 60
        options.segmentBytes = rng.below(2) == 0 ? 8 << 10 : 1 << 20
        options.archiveBytes = hasDisks ? 2 << 20 : 0
        return options
    }
}
