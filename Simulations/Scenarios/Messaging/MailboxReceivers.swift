import Gossip
import JSON
import NodeCore

/// One agent takes its messages at several nodes, one request after the other. Then its mailbox overflows.
struct MailboxOrder: Scenario {
    static let name = "mailbox-order"
    static let invariant =
        "Messages are taken once, by priority and then by age. A full mailbox refuses messages, or drops the oldest "
        + "if its policy says so."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let receivers = (0..<3).map { cluster.openReceiver(at: $0) }
        try cluster.run(milliseconds: 1_000)
        var ids: [String] = []
        for priority in [1, 5, 9] { ids.append(try cluster.sendMail(at: 0, priority: priority)) }
        try cluster.run(milliseconds: 100)
        for receiver in receivers {
            try cluster.expectMail([ids.removeLast()], by: receiver, most: 1, "the highest priority comes first")
            try cluster.expectWaitingMail(ids.reversed(), "only the taken messages leave a mailbox")
        }
        try cluster.sendMail(at: 0, from: 1, to: nil)
        let broadcast = try cluster.sendMail(at: 0, to: nil)
        try cluster.expectMail([broadcast], by: receivers[0], "an agent gets the broadcasts of others only")

        for _ in 0..<Mail.mailboxSize { ids.append(try cluster.sendMail(at: 0)) }
        try cluster.run(milliseconds: 2_000)
        let extra = AgentAction(operation: .send(from: 0, to: 1, id: PostedID(&cluster.faults).text, priority: nil))
        for node in 0..<3 {
            try cluster.expect(507..<508, "a full mailbox refuses messages", extra.request, extra.body(0), at: node)
        }
        try cluster.expectWaitingMail(ids, "a full mailbox keeps its messages")

        try cluster.expect(
            200..<201, "an operator can set a policy", .put("/api/retention/hypha.direct_messages.agent-1"),
            Array(#"{"when_full":"drop"}"#.utf8), at: 0)
        for _ in 0..<3 { ids.append(try cluster.sendMail(at: 0)) }
        try cluster.run(milliseconds: 2_000)
        try cluster.expectWaitingMail(Array(ids.suffix(Mail.mailboxSize)), "the policy drops the oldest messages")
    }
}

/// Clients of one agent take messages at three nodes at once, disconnect while they wait, and take right after sending.
struct MailboxReceivers: Scenario {
    static let name = "mailbox-receivers"
    static let invariant = "Receivers at different nodes get each message exactly once."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        // The first node opens the mailbox while it is alone, so it is the coordinator.
        cluster.start(0)
        var receivers = [cluster.openReceiver(at: 0)]
        try cluster.startTogether()
        receivers += (1..<3).map { cluster.openReceiver(at: $0) }
        for _ in 0..<10 {
            var ids: [String] = []
            for node in 0..<3 { ids.append(try cluster.sendMail(at: node)) }
            try cluster.run(milliseconds: 100)
            for receiver in receivers { cluster.requestMail(by: receiver) }
            try cluster.run(milliseconds: 200)
            let taken = receivers.flatMap { $0.takeMail().joined() }
            try check(cluster, "simultaneous receivers get different messages") { _ in taken.sorted() == ids.sorted() }
        }

        let abandoned = try cluster.sendMail(at: 0)
        let leaver = cluster.openReceiver(at: 1)
        cluster.requestMail(by: leaver)
        cluster.closeSocket(leaver)
        try cluster.run(milliseconds: 100)
        try cluster.expectMail([abandoned], by: receivers[2], "a message waits again if its receiver disconnects")

        // The message depends on a write that reaches the coordinator late.
        cluster.network.slow(0, 2, times: 200)
        try cluster.writeKey("cause", 1, at: 2)
        try cluster.run(milliseconds: 10)
        let fresh = try cluster.sendMail(at: 1)
        cluster.requestMail(by: receivers[1])
        try cluster.run(milliseconds: 1_000)
        try check(cluster, "a message can be taken at once at the node that accepted it") { _ in
            receivers[1].takeMail() == [[fresh]]
        }
    }
}

/// Both sides of a partition accept the same message, and the majority takes it. Afterwards one node learns late which node
/// coordinates the mailbox.
struct MailboxHandover: Scenario {
    static let name = "mailbox-handover"
    static let invariant = "After a partition, taken messages stay taken, and the others are taken once."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.start(0)
        var receivers = [cluster.openReceiver(at: 0)]
        try cluster.startTogether()
        receivers += (1..<3).map { cluster.openReceiver(at: $0) }
        let (first, second) = (try cluster.sendMail(at: 0), try cluster.sendMail(at: 0))
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([2])
        try cluster.expect(
            503..<504, "a minority hands out no message", .post("/api/bus/mailbox/agent-1/take"), [], at: 2)
        try cluster.expectMail([first], by: receivers[1], most: 1, "the majority hands out messages")
        // Send one message on both sides, and take only the later copy. The earlier copy must not be offered after the
        // heal.
        let twin = try cluster.sendMail(at: 2, priority: 9)
        try cluster.run(milliseconds: 2_000)
        try cluster.sendMail(at: 0, id: twin, priority: 9)
        try cluster.expectMail([twin], by: receivers[0], most: 1, "the majority hands out messages")

        cluster.cut(Cut.between([1], [2]))
        try cluster.eventually("a taken message is gone on both sides", withinMs: 30_000) {
            (cluster) throws(Violation) in
            let waiting = try cluster.waitingMail(at: 0) + cluster.waitingMail(at: 2)
            return waiting == [second, second] ? nil : "nodes 0 and 2 offer \(waiting)"
        }
        cluster.heal()
        for receiver in receivers.dropFirst() {
            cluster.requestMail(by: receiver, most: 10)
            try cluster.run(milliseconds: 20)
        }
        try cluster.healAndConverge()
        // A request may have failed, because its node lacked the writes of the one that had returned.
        cluster.requestMail(by: receivers[0], most: 10)
        try cluster.run(milliseconds: 200)
        let taken = receivers.flatMap { $0.takeMail().joined() }
        guard taken == [second] else { throw Violation("a message is taken once after a partition", "\(taken)") }
        try cluster.expectWaitingMail([], "a message that was taken does not come back")
    }
}

/// Node 0 retains more entries than node 1. After a partition it merges node 1's state, which skips a part of node 1's
/// log, but it still stores a message from before that part. That message is then taken together with a later one from
/// the same log.
struct MailBelowFloor: Scenario {
    static let name = "mail-below-floor"
    static let invariant = "A message from before a merge is taken once."

    func options(_ rng: inout SeededRandom) -> Options { .longAbsence(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.nodes[0].keptEntries = 1_000
        cluster.start(0)
        let receiver = cluster.openReceiver(at: 0)
        // A merge disconnects subscribers, and a new connection subscribes to all SEMP events.
        cluster.send(#"{"type":"unsubscribe"}"#, from: receiver)
        try cluster.startTogether()
        let early = try cluster.sendMail(at: 1)
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([0])
        for _ in 0..<2 { try cluster.overflowLog(at: 1) }
        try cluster.healAndConverge()
        let late = try cluster.sendMail(at: 1)
        try cluster.run(milliseconds: 1_000)
        try cluster.expectMail([early, late], by: receiver, "a message waits until it is taken")
        try cluster.expectMail([], by: receiver, Self.invariant)
    }
}
