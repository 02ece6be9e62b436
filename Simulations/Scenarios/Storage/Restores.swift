import Engine
import Gossip
import NodeCore

/// A disk loses one write from the middle of its log. Its node is started with `--accept-loss` while the only other
/// copy is unreachable.
struct LostWrite: Scenario {
    static let name = "lost-write"
    static let invariant =
        "A write that one disk has lost is repaired from another, and is not mistaken for a deletion."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        options.segmentBytes = 1 << 20
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.isolate([2])
        let keys = ["first", "second", "damaged-key", "fourth", "fifth"]
        for key in keys { try cluster.writeKey(key, 1, at: 0) }
        try cluster.run(milliseconds: 1_000)
        cluster.damage("damaged-key", at: 0)
        cluster.nodes[0].diskDamage.isAccepted = true
        cluster.cut(Cut.between([1], [0, 2]))
        cluster.start(0)
        try cluster.run(milliseconds: 60_000)
        try cluster.expectKey("fifth", 1, at: [0], "a damaged node serves its remaining writes")
        try cluster.healAndConverge()
        for key in keys { try cluster.expectKey(key, 1, at: [0, 1, 2], "an acknowledged write stays") }
    }
}

/// A node receives an entry by merging a peer's state, and its disk then corrupts that entry. The node starts, saves a
/// snapshot, and starts again without its peer.
struct DamagedHistory: Scenario {
    static let name = "damaged-history"
    static let invariant = "A node that has recovered from damage does not find that damage again at its next start."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.longAbsence(size: 2, &rng)
        options.segmentBytes = 128 << 10
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.isolate([0])
        try cluster.overflowLog(at: 1)
        cluster.publishJob(at: 1, topic: "tasks.test.done")
        try cluster.run(milliseconds: 1_000)
        try cluster.healAndConverge()
        cluster.damage("tasks.test.done", at: 0)
        try cluster.startTogether()
        let padding = Array(#"{"value":"\#(String(repeating: "x", count: 20_000))"}"#.utf8)
        for _ in 0..<4 {
            try cluster.expect(
                200..<300, "a key is written", AgentAction(operation: .context(key: 0)).request, padding, at: 0)
        }
        try cluster.writeKey("last", 1, at: 0)
        try cluster.run(milliseconds: 1_000)
        cluster.crash(1)
        try cluster.restartNow(0)
        try cluster.expectKey("last", 1, at: [0], Self.invariant)
    }
}

/// A backup holds a waiting job and a waiting message. Both are then finished, and the records of that expire with
/// their log. The backup is started with a longer retention, so it still stores the job and the message after merging
/// its peer's state.
struct OldBackup: Scenario {
    static let name = "old-backup"
    static let invariant = "An old backup does not redeliver jobs or messages that were finished after it was made."

    func options(_ rng: inout SeededRandom) -> Options { .longAbsence(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func finish(_ job: String, _ message: String) throws(Violation) {
            let (consumer, receiver) = (cluster.openConsumer(at: 1), cluster.openReceiver(at: 1))
            try cluster.drainJobs([job], by: consumer, "an event is delivered once")
            try cluster.expectMail([message], by: receiver, "a message is taken once")
            for worker in [consumer, receiver] { cluster.closeSocket(worker) }
        }
        try cluster.startTogether()
        try cluster.createGroup()
        let (job, message) = (cluster.publishJob(at: 0), try cluster.sendMail(at: 0))
        try cluster.run(milliseconds: 1_000)
        try cluster.restartNow(0)
        try cluster.writeKey("restarted", 1, at: 0)
        try cluster.startTogether()
        let backup = cluster.nodes[0].disk!.image()
        try finish(job, message)
        for _ in 0..<2 {
            try cluster.overflowLog(at: 0)
            try cluster.passAYear()
        }
        try finish(cluster.publishJob(at: 0), try cluster.sendMail(at: 0))
        try cluster.run(milliseconds: 1_000)

        // Restart the consumer's node, which would otherwise resend its last acknowledgements and so hide a redelivery.
        try cluster.restartNow(1)
        try cluster.isolate([0])
        cluster.nodes[0].keptEntries = 10_000
        try cluster.restart(0, from: backup)
        try cluster.healAndConverge()
        try cluster.expectWaitingMail([], "a message that was taken does not come back")
        try cluster.expectJobs([], at: [cluster.openConsumer(at: 0)], "finished work is not delivered again")
    }
}

/// A disk loses entries of a retired log (one whose writer is gone), and its node starts with `--accept-loss`. One of
/// the lost entries records the retirement of an older log.
struct HoleInRetiredLog: Scenario {
    static let name = "hole-in-retired-log"
    static let invariant = "A node gets the state of a peer that has the lost entries of a retired log."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 2, hasDisks: true, &rng)
        options.segmentBytes = 1 << 20
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        for key in ["first", "damaged-key", "third"] {
            try cluster.writeKey(key, 1, at: 1)
            try cluster.run(milliseconds: 1_000)
            try cluster.writeKey(key == "damaged-key" ? "later" : key, 1, at: 1)
            try cluster.run(milliseconds: 10_000)
            try cluster.restartNow(1)
            try cluster.healAndConverge()
        }
        cluster.damage("damaged-key", at: 0)
        cluster.nodes[0].diskDamage.isAccepted = true
        cluster.cut(Cut.between([0], [1]))
        cluster.start(0)
        try cluster.run(milliseconds: 10_000)
        try cluster.healAndConverge()
        try cluster.expectKey("damaged-key", 1, at: [0, 1], Self.invariant)
    }
}

extension Cluster {
    /// Kills a node, and flips a bit wherever its disk holds this text.
    func damage(_ text: String, at index: Int) {
        crash(index)
        let (node, name) = (nodes[index], Array(text.utf8))
        for (file, content) in node.disk!.held.sorted(by: { $0.key < $1.key }) {
            for at in content.bytes.indices where content.bytes[at...].starts(with: name) {
                node.disk!.flip(file, at: at, bit: 0)
            }
        }
        statistics.add(.rottenDisks)
        noteDamage(node)
        markDamaged(node)
    }
}
