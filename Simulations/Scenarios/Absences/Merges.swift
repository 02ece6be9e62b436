import Batch
import CRDT
import Engine
import Events
import Gossip
import Graph
import JSON
import Mailboxes
import NodeCore
import Queues

/// A node catches up on many large batches over a slow link, while a client keeps reading from it.
struct BatchCatchUp: Scenario {
    static let name = "batch-catch-up"
    static let invariant = "A node that is catching up shows each batch completely or not at all."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 2, &rng)
        options.bytesPerMs = 2_000
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        func write(_ namespace: String, _ key: String, _ value: String) -> String {
            #"{"context":{"namespace":"\#(namespace)","key":"\#(key)","value":\#(value)}}"#
        }
        try cluster.startTogether()
        try cluster.isolate([1])
        // Put most bytes in the middle of each batch, so that frames are likely to end there.
        let padding = write(AgentAction.namespace, "padding", "\"\(String(repeating: "x", count: 20_000))\"")
        for number in 0..<40 {
            let pair = AgentAction.pair.map { write(AgentAction.pairs, $0, "\(number)") }
            let body = Array(#"{"writes":[\#(pair[0]),\#(padding),\#(pair[1])]}"#.utf8)
            try cluster.expect(200..<300, "a batch is written", .post("/api/batch"), body, at: 0)
        }
        cluster.heal()
        for _ in 0..<1_000 {
            try cluster.run(milliseconds: 10)
            if let broken = cluster.partialBatchViolation(cluster.nodes[1]) { throw broken }
        }
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 0)
    }
}

/// One node returns with an old backup, which has documents whose tombstones its peer has dropped. Both write in a
/// partition and merge their states. Then one restarts without its peer.
struct MergedDocuments: Scenario {
    static let name = "merged-documents"
    static let invariant = "A merge keeps the creations and deletions of both sides, and its result survives a restart."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.longAbsence(size: 2, &rng)
        options.segmentBytes = 1 << 20
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        var exists: [String: Bool] = [:]
        func create(at node: Int) throws(Violation) -> String {
            let id = PostedID(&cluster.faults).text
            let body = Array(#"{"id":"\#(id)","type":"idea","data":{}}"#.utf8)
            try cluster.expect(
                201..<202, "writes succeed during a partition", .post("/api/graph/nodes"), body, at: node)
            exists[id] = true
            return id
        }
        func delete(_ id: String, at node: Int) throws(Violation) {
            try cluster.expect(
                204..<205, "writes succeed during a partition", .delete("/api/graph/nodes/\(id)"), [], at: node)
            exists[id] = false
        }
        func expectGraph(_ guarantee: String) throws(Violation) {
            for (id, isThere) in exists.sorted(by: { $0.key < $1.key }) {
                try cluster.everywhere(guarantee, .get("/api/graph/nodes/\(id)")) { status, _ in
                    status == (isThere ? 200 : 404)
                }
            }
        }
        try cluster.startTogether()
        let old = try create(at: 0)
        try cluster.sendMail(at: 0)
        try cluster.run(milliseconds: 1_000)
        let backup = cluster.nodes[1].disk!.image()
        try cluster.expect(204..<205, "a mailbox is closed", .delete("/api/bus/mailbox/agent-1"), [], at: 0)
        try delete(old, at: 0)
        try cluster.run(milliseconds: 60_000)
        try cluster.isolate([1])
        try cluster.restart(1, from: backup)
        for node in 0..<2 {
            _ = try create(at: node)
            try cluster.overflowLog(at: node)
        }
        try cluster.healAndConverge()
        try expectGraph("a merge keeps creations and deletions")
        let message = try cluster.sendMail(at: 1)
        try cluster.run(milliseconds: 1_000)
        try cluster.expectWaitingMail([message], "a mailbox that was closed can be opened again")
        cluster.crash(0)
        try cluster.restartNow(1)
        try cluster.run(milliseconds: 10_000)
        try expectGraph("a merged state survives a restart")
    }
}

/// One side of a long partition changes a document. Later, the other side removes it and creates it again.
struct MergedRemoval: Scenario {
    static let name = "merged-removal"
    static let invariant = "A removal hides the earlier writes of the other side as soon as a node has merged it."

    func options(_ rng: inout SeededRandom) -> Options { .longAbsence(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let id = PostedID(&cluster.faults).text
        func write(_ request: Request, _ body: String, at node: Int) throws(Violation) {
            try cluster.expect(200..<300, "writes succeed during a partition", request, Array(body.utf8), at: node)
        }
        let idea = #"{"id":"\#(id)","type":"idea","data":{}}"#
        try cluster.startTogether()
        try write(.post("/api/graph/nodes"), idea, at: 0)
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([1])
        try write(.patch("/api/graph/nodes/\(id)"), #"{"data":{"note":1}}"#, at: 1)
        try cluster.run(milliseconds: 5_000)
        try write(.delete("/api/graph/nodes/\(id)"), "", at: 0)
        try write(.post("/api/graph/nodes"), idea, at: 0)
        try cluster.overflowLog(at: 0)
        try cluster.healAndConverge()
        try cluster.everywhere(Self.invariant, .get("/api/graph/nodes/\(id)")) { $1["data"] == .object([:]) }
        for node in cluster.nodes {
            try FinalStateInvariants.checkErrorCounters(
                try cluster.finalState(of: node), excused: cluster.excusedCounters)
        }
    }
}

/// A node learns two keys only by a merge, deletes them, drops the tombstones and restarts. Then it meets an old backup
/// of their writer.
struct RelayedDeletion: Scenario {
    static let name = "relayed-deletion"
    static let invariant = "A deletion stays although the deleting node has never read the entry that wrote the key."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.longAbsence(size: 3, &rng)
        options.segmentBytes = 4 << 10
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.isolate([2])
        // Write one key to a log that the restart closes, and the others to the node's next log.
        try cluster.writeKey("ended", 1, at: 0)
        try cluster.restartNow(0)
        for key in ["open", "kept"] { try cluster.writeKey(key, 1, at: 0) }
        try cluster.run(milliseconds: 10_000)
        cluster.crash(0)
        let backup = cluster.nodes[0].disk!.image()
        try cluster.overflowLog(at: 1)
        try cluster.passAYear()
        try cluster.overflowLog(at: 1)
        cluster.heal()
        try cluster.run(milliseconds: 30_000)
        for key in ["ended", "open"] { try cluster.writeKey(key, nil, at: 2) }
        cluster.start(0)
        try cluster.run(milliseconds: 60_000)
        // Write enough that node 2 saves a new snapshot without the tombstones, so that its restart cannot recover them
        // from the disk.
        for _ in 0..<3 { try cluster.overflowLog(at: 2) }
        for node in 0..<2 { cluster.crash(node) }
        try cluster.restartNow(2)
        try cluster.run(milliseconds: 10_000)
        try cluster.expectKey("kept", 1, at: [2], "a merged state survives a restart")
        try cluster.restart(0, from: backup)
        try cluster.run(milliseconds: 30_000)
        try cluster.expectKey("kept", 1, at: [0, 2], "an acknowledged write stays")
        for key in ["ended", "open"] { try cluster.expectKey(key, nil, at: [0, 2], "a deletion stays") }
    }
}

/// Both sides of a partition reward one signal. Later one node returns with a backup that lacks compacted rewards.
struct MergedSignals: Scenario {
    static let name = "merged-signals"
    static let invariant = "A merge keeps the rewards of both sides, also those that were compacted into a checkpoint."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.longAbsence(size: 2, &rng)
        (options.operationsMs, options.segmentBytes) = (15_000, 4 << 10)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        // A merge takes less than two minutes, in which a signal decays by less than the tolerance of 20 %.
        func merge(keeping expected: Double, _ guarantee: String) throws(Violation) {
            try cluster.healAndConverge()
            for node in 0..<2 {
                let found = try cluster.strength(at: node)
                guard abs(found - expected) > 0.2 * expected else { continue }
                throw Violation(guarantee, "\(found) at node \(node), not about \(expected)")
            }
        }
        try cluster.startTogether()
        try cluster.isolate([1])
        for node in 0..<2 {
            try cluster.reward(at: node)
            try cluster.overflowLog(at: node)
        }
        try merge(keeping: 0.4, "a merge keeps the rewards of both sides")
        try cluster.run(milliseconds: 120_000)
        // Write enough that node 1 saves a snapshot, which includes the checkpoint of its compacted signal operations.
        for _ in 0..<3 { try cluster.overflowLog(at: 1) }
        let backup = cluster.nodes[1].disk!.image()
        // The snapshot that node 1 later merges contains the next two rewards twice: compacted into the signal's
        // checkpoint, and as retained events. They must count once.
        try cluster.overflowLog(at: 0)
        for _ in 0..<2 { try cluster.reward(at: 0) }
        try cluster.run(milliseconds: 120_000)
        try cluster.restart(1, from: backup)
        try merge(keeping: try cluster.strength(at: 0), "a merge keeps compacted rewards")
    }
}

/// A new node merges a state whose log has dropped one event and still holds another.
struct MergedHistory: Scenario {
    static let name = "merged-history"
    static let invariant =
        "A merge brings the events that the peer holds, and the ids of those that it has just dropped."

    func options(_ rng: inout SeededRandom) -> Options { .longAbsence(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.start(0)
        let dropped = cluster.publish(PostedID(&cluster.faults), "news", "done", at: 0)
        try cluster.run(milliseconds: 100)
        try cluster.overflowLog(at: 0)
        let held = cluster.publishJob(at: 0)
        try cluster.run(milliseconds: 100)
        try cluster.startTogether()
        try cluster.everywhere("a merge brings the held events", .get("/api/events/\(held)")) { status, _ in
            status == 200
        }
        try cluster.expect(
            200..<201, "a repeated id is recognised after a merge", .post("/api/events"),
            cluster.writeHistory[dropped].body,
            at: 1)
    }
}

/// A machine whose clock is three days ahead writes once and stops. Another node keeps writing, and a new node merges
/// its state.
struct MergedDates: Scenario {
    static let name = "merged-dates"
    static let invariant = "A write after a stamp from the future has the right date, also at a node that merges it."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.longAbsence(size: 3, &rng)
        options.brokenClockMs = 3 * 86_400_000
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        func created(at node: Int) throws(Violation) -> String {
            try cluster.response(.get("/api/groups/\(WorkerPool.name)"), at: node).1["created_at"]?.text ?? "none"
        }
        for node in [0, 2] { cluster.start(node) }
        try cluster.writeKey("before", 1, at: 0)
        try cluster.awaitJoin(of: 2)
        try cluster.writeKey("ahead", 1, at: 2)
        try cluster.run(milliseconds: 5_000)
        cluster.crash(2)
        try cluster.expectKey("ahead", 1, at: [0], "a write from the future is applied")
        try cluster.createGroup()
        try cluster.overflowLog(at: 0)
        cluster.start(1)
        try cluster.awaitConvergence(trustMs: 60_000, eventsMs: 10_000)
        let today = try cluster.readKey("before", at: 0).json["updated_at"]?.text ?? ""
        let dates = [today, try created(at: 0), try created(at: 1)]
        if dates[0].prefix(10) != dates[1].prefix(10) { throw Violation("a write has its true date", "\(dates)") }
        if dates[1] != dates[2] { throw Violation("the date of a write never changes", "\(dates)") }
    }
}

/// Both sides of a partition accept one reward under the same id. A third node reads both copies, and forgets the id
/// before the writer of the later copy returns.
struct MergedCopies: Scenario {
    static let name = "merged-copies"
    static let invariant = "A reward that two nodes accepted counts once, also after its id is forgotten."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.longAbsence(size: 3, &rng)
        options.memoryMs = 1_000
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.isolate([0])
        let reward = try cluster.reward(at: 0)
        cluster.begin(.event(reward, other: false), agent: 0, at: 1, level: .local)
        try cluster.run(milliseconds: 1_000)
        cluster.crash(1)
        cluster.heal()
        try cluster.run(milliseconds: 10_000)
        for _ in 0..<2 {
            try cluster.overflowLog(at: 0)
            try cluster.run(milliseconds: 5_000)
        }
        cluster.start(1)
        try cluster.run(milliseconds: 10_000)
        for node in 0..<3 {
            let found = try cluster.strength(at: node)
            guard abs(found - 0.2) > 0.05 else { continue }
            throw Violation("a reward counts once", "\(found) at node \(node), not about 0.2")
        }
    }
}

extension Cluster {
    /// Posts a reward of 0.2, and returns its place.
    @discardableResult func reward(at node: Int, after clock: CompactVector? = nil) throws(Violation) -> Int {
        let (key, scope) = (PostedID(&faults), ClientPool.scopes[0])
        let body =
            #"{"id":"\#(key.text)","type":"reward","scope":"\#(scope)","trace_id":"t","agent_id":"agent-0","#
            + #""parent_ids":[],"payload":{"value":0.2,"alpha":1,"pattern":"refactor"}}"#
        let place = writeHistory.add(
            PostedEvent(key: key, scope: scope, parents: [], body: Array(body.utf8), traits: Traits(scope, "reward", 0))
        )
        begin(.event(place, other: false), agent: 0, at: node, clock: clock, level: .local)
        try run(milliseconds: 100)
        return place
    }

    /// The strength of the only signal.
    fileprivate func strength(at node: Int) throws(Violation) -> Double {
        return try response(.get("/api/signals"), at: node).1.array?.first?["strength"]?.number ?? 0
    }
}
