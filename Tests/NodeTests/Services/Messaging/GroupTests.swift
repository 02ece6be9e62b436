import CRDT
import Gossip
import Soak
import Testing

@testable import Chats
@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit

@Suite("A queue group")
struct GroupTests {
    @Test("gives each event to one consumer in the whole cluster, once")
    func oneOfAGroup() {
        var it = GroupWorld(nodes: 3)
        it.consume(1, at: 0)
        it.consume(2, at: 0)
        it.consume(3, at: 1)
        it.consume(4, at: 2)
        it.run(50)
        for number in 1...300 {
            it.post(number, at: number % 3)
            if number % 10 == 0 { it.run(10) }
        }
        it.post(1_000, at: 0, topic: "other")
        it.run(500)
        #expect(it.deliveries.count == 300)
        #expect(Set(it.deliveries.map(\.id)) == Set(it.posted.dropLast()))
        #expect(it.deliveries.allSatisfy { $0.attempt == 1 })
        #expect(Set(it.deliveries.map(\.session)) == [1, 2, 3, 4])
        for node in 0..<3 { #expect(it.open(node) == 0) }
        #expect(it.notices.filter { $0.contains("\"subscribed\"") }.count == 4)
    }

    @Test("removes the receipts for an ended log after retention has dropped it, and keeps those for an unknown log")
    func expiredReceipts() throws {
        var replication = Replication.Settings(retention: .init(entries: 40))
        replication.retention.memoryMs = Soak.share(25_000, of: replication.retention.memoryMs)
        var it = GroupWorld(nodes: 2, replication: replication)
        let (ended, unknown) = (it.world.nodes[1].engine.kernel.replica, ReplicaID(0xff))
        func hasReceipts(_ log: ReplicaID, at node: Int) -> Bool {
            !it.world.nodes[node].engine.kernel.documents.fields(of: "group/g", prefix: "p/\(log)/").isEmpty
        }
        it.consume(1, at: 0)
        it.post(1, at: 1)
        it.run(300)
        var value: [UInt8] = []
        Settled().encode(into: &value)
        it.world.put("group/g", [.set(field: "p/\(unknown)/\(unknown)", value: value)], at: 0)
        it.world.takeNewID(1)
        it.run(20_000)
        it.post(2, at: 0)
        it.run(300)
        #expect(hasReceipts(ended, at: 0), "its entries are still held")
        for number in 3...100 {
            it.post(number, at: 0)
            it.run(20)
        }
        // The ids of dropped events are remembered for a while.
        it.world.run(milliseconds: replication.retention.memoryMs * 7 / 6)
        it.post(101, at: 0)
        it.run(1_000)
        for node in 0..<2 {
            var isExpired = false
            try it.world.act(node) { isExpired = try $0.withTransaction(&$1) { Receipts.isExpired(ended, 1, $0) } }
            #expect(!hasReceipts(ended, at: node) && isExpired)
            #expect(hasReceipts(unknown, at: node))
        }
        #expect(it.deliveries.map(\.id) == it.posted)
    }

    @Test("shares events among all consumers if only one node accepts them and its own consumers are full")
    func spread() {
        var it = GroupWorld(nodes: 3)
        for session in 1...3 as ClosedRange<UInt64> {
            it.consume(session, at: Int(session) - 1, options: options(2))
            it.silent.insert(session)
        }
        it.run(50)
        for number in 1...9 { it.post(number, at: 0) }
        it.run(50)
        // Each consumer holds two events, and three events wait.
        for session in 1...3 as ClosedRange<UInt64> { #expect(it.deliveries.count { $0.session == session } == 2) }
        let group = it.group(0)
        #expect(group["in_flight"] as? Int == 6)
        #expect(group["pending"] as? Int == 3)
        it.silent = []
        for deliveries in it.deliveries {
            it.acknowledge(deliveries.id, session: deliveries.session, at: deliveries.node)
        }
        it.run(50)
        #expect(it.counts.count == 9)
        #expect(it.deliveries.count == 9)
    }

    private func options(_ maximum: Int) -> String { ",\"max_in_flight\":\(maximum)" }

    @Test("never exceeds a consumer's limit, however many nodes coordinate")
    func maximumInFlight() {
        var it = GroupWorld(nodes: 3)
        it.consume(1, at: 0, options: options(3))
        it.silent = [1]
        it.run(50)
        for number in 1...30 { it.post(number, at: number % 3) }
        it.run(100)
        #expect(it.deliveries.count == 3)
        var done = 0
        while done < it.deliveries.count {
            it.acknowledge(it.deliveries[done].id, session: 1, at: 0)
            done += 1
            it.run(20)
            #expect(it.deliveries.count - done <= 3)
        }
        #expect(it.deliveries.count == 30)
        #expect(it.counts.count == 30)
        #expect(it.deliveries.allSatisfy { $0.attempt == 1 })
    }

    @Test("keeps the events since its creation for consumers that join later")
    func backlog() {
        var it = GroupWorld(nodes: 2)
        it.post(9_999, at: 0)
        it.consume(1, at: 0)
        it.world.close(1, at: 0)
        it.run(50)
        for number in 1...1_500 { it.post(number, at: number % 2) }
        it.run(50)
        #expect(it.deliveries.isEmpty)
        #expect(it.group(0)["has_more"] as? Bool == true)
        it.consume(2, at: 1)
        it.run(2_000)
        #expect(it.deliveries.count == 1_500)
        #expect(it.counts.count == 1_500)
        // The events of each log are delivered in order.
        for parity in 0...1 {
            let ids = it.deliveries.map(\.id).filter { Int($0.suffix(12), radix: 16)! % 2 == parity }
            #expect(ids == ids.sorted())
        }
    }

    @Test("redelivers the events of a node that dies, and marks them")
    func killed() {
        var it = GroupWorld(nodes: 3)
        it.consume(1, at: 0)
        it.consume(2, at: 1)
        it.consume(3, at: 2)
        it.run(50)
        it.silent = [1, 2, 3]
        // Node 0 coordinates the first events and then dies. Node 2's consumer dies with unacknowledged events.
        for number in 1...60 { it.post(number, at: 0) }
        it.run(200)
        #expect(it.counts.count == 48)
        it.dead = [0]
        it.world.cutOff = [0]
        for deliveries in it.deliveries where deliveries.node == 1 { it.acknowledge(deliveries.id, session: 2, at: 1) }
        it.silent = [1]
        for deliveries in it.deliveries where deliveries.node == 2 { it.acknowledge(deliveries.id, session: 3, at: 2) }
        it.run(10_000)
        #expect(it.counts.count == 60)
        for id in it.posted {
            let all = it.deliveries.filter { $0.id == id }
            // Events that the surviving consumers acknowledged are not redelivered.
            #expect(all.count == (all[0].node == 0 ? 2 : 1))
            if all[0].node == 0 { #expect(all.last!.attempt / 1_000 == 1) }
        }
        #expect(it.open(1) == 0)
        #expect(it.open(2) == 0)
    }

    @Test("continues on both sides of a partition, and with one coordinator after it heals")
    func partition() {
        var it = GroupWorld(nodes: 3)
        for session in 1...3 as ClosedRange<UInt64> { it.consume(session, at: Int(session) - 1) }
        it.run(50)
        it.silent = [1, 2, 3]
        for number in 1...12 { it.post(number, at: number % 3) }
        it.run(200)
        it.world.cutOff = [0]
        it.silent = []
        it.run(10_000)
        for number in 13...24 { it.post(number, at: number % 3) }
        it.run(100)
        it.world.cutOff = []
        it.run(10_000)
        for number in 25...36 { it.post(number, at: number % 3) }
        it.run(1_000)
        #expect(it.counts.count == 36)
        #expect(it.unexplained.isEmpty, "\(it.unexplained)")
        for number in 25...36 { #expect(it.counts[id(number)] == 1) }
        // Allow time to redeliver the events from before the partition that were not acknowledged.
        it.run(40_000)
        for node in 0..<3 { #expect(it.open(node) == 0) }
        for id in it.posted { #expect(it.counts[id]! <= 4) }
    }

    @Test("retries after a nack, at once or with a delay, and at another consumer after a deadline")
    func again() {
        var it = GroupWorld(nodes: 2)
        it.consume(1, at: 0, options: ",\"ack_deadline_ms\":500,\"max_attempts\":10")
        it.silent = [1]
        it.post(1, at: 0)
        it.run(1)
        #expect(it.deliveries.map(\.attempt) == [1])
        it.acknowledge(id(1), session: 1, at: 0, nack: 0)
        it.work()
        #expect(it.deliveries.map(\.attempt) == [1, 2])
        it.acknowledge(id(1), session: 1, at: 0, nack: 300)
        it.run(250)
        #expect(it.deliveries.count == 2)
        it.run(60)
        #expect(it.deliveries.map(\.attempt) == [1, 2, 3])
        it.consume(2, at: 1)
        it.run(400)
        #expect(it.deliveries.count == 3)
        it.run(150)
        #expect(it.deliveries.last?.attempt == 4)
        if it.deliveries.last?.session != 2 { it.acknowledge(id(1), session: 1, at: 0) }
        it.run(200)
        #expect(it.open(0) == 0)
        it.run(2_000)
        #expect(it.deliveries.count == 4)
        #expect(it.world.metric(0, "group_missed_total") == 1)
    }

    @Test("reclaims the events of a departed consumer at once")
    func consumerGone() {
        var it = GroupWorld(nodes: 2)
        it.consume(1, at: 1)
        it.run(50)
        it.silent = [1]
        it.post(1, at: 0)
        it.run(20)
        #expect(it.deliveries.map(\.session) == [1])
        it.world.close(1, at: 1)
        it.consume(2, at: 1)
        it.run(20)
        #expect(it.deliveries.map(\.session) == [1, 2])
        #expect(it.deliveries.last?.attempt == 2)
    }

    @Test("moves an event that is never acknowledged to the dead letters, once")
    func deadLetters() {
        var it = GroupWorld(nodes: 2)
        it.consume(1, at: 0, options: ",\"max_attempts\":3")
        it.silent = [1]
        it.post(1, at: 0)
        it.run(1)
        for _ in 0..<5 {
            it.acknowledge(id(1), session: 1, at: 0, nack: 0)
            it.work()
        }
        #expect(it.deliveries.map(\.attempt) == [1, 2, 3])
        it.run(200)
        let letters = it.world.send(1, .get("/api/events/topic/hypha.dead_letters.g?limit=10")).list
        #expect(letters.count == 1)
        #expect(letters.first?["correlation_id"] as? String == id(1))
        let data = letters.first?["data"] as? [String: Any]
        #expect(data?["attempts"] as? Int == 3)
        #expect((data?["event"] as? [String: Any])?["id"] as? String == id(1))
        #expect(it.open(0) == 0)
        #expect(it.group(0)["dead_lettered"] as? Int == 1)
    }

    @Test("recognizes an evicted dead letter, but not another event with its id", arguments: [true, false])
    func evictedDeadLetter(isLetter: Bool) throws {
        var it = GroupWorld(nodes: 1, replication: .init(retention: .init(entries: 40)))
        it.consume(1, at: 0, options: ",\"max_attempts\":1,\"ack_deadline_ms\":600000")
        it.silent = [1]
        it.post(1, at: 0)
        // The test writes the letter that a node on the other side of a partition would have written.
        let event = it.world.send(0, .get("/api/events/\(id(1))")).object
        let stamp = try #require(event["stamp"] as? String)
        let seed = Array("g\0\(id(1))\0\(stamp)".utf8)
        let letterID = UUID(computed: XXH64.hash(seed.span.bytes), XXH64.hash(seed.span.bytes, seed: 1))
        let topic = isLetter ? "hypha.dead_letters.g" : "other"
        let letter =
            #"{"id":"\#(letterID.text)","topic":"\#(topic)","type":"dead_letter","source":"s","#
            + #""correlation_id":"\#(id(1))","data":{}}"#
        #expect(it.world.post(0, letter).status == 201)
        let known = try #require(it.world.nodes[0].engine.kernel.index.positions(withID: letterID).first)
        for number in 2...2_000 where it.world.nodes[0].engine.kernel.holds(known) {
            it.post(number, at: 0, topic: "filler")
            it.run(10)
        }
        let isHeld = it.world.nodes[0].engine.kernel.holds(known)
        try #require(!isHeld)

        it.acknowledge(id(1), session: 1, at: 0, nack: 0)
        it.run(200)
        let letters = it.world.send(0, .get("/api/events/topic/hypha.dead_letters.g?limit=10")).list
        #expect(letters.count == (isLetter ? 0 : 1))
        #expect(it.group(0)["dead_lettered"] as? Int == 1)
    }

    @Test("accepts acknowledgements at any node")
    func answersAnywhere() {
        var it = GroupWorld(nodes: 3)
        it.consume(1, at: 1)
        it.run(50)
        it.silent = [1]
        it.post(1, at: 0)
        it.post(2, at: 0)
        it.run(20)
        let response = it.world.send(2, .post("/api/groups/g/ack"), #"{"ids":["\#(id(1))","\#(id(7))"]}"#)
        #expect(response.status == 200)
        #expect(response.text == #"{"acked":1,"unknown":["\#(id(7))"]}"#)
        #expect(it.world.send(2, .post("/api/groups/g/nack"), #"{"id":"\#(id(2))","delay_ms":0}"#).status == 200)
        it.run(300)
        #expect(it.deliveries.map(\.id) == [id(1), id(2), id(2)])
        #expect(it.open(2) == 1)
        // The consumer's slot is free again.
        #expect(it.world.metric(1, "group_held") == 1)
        #expect(it.world.send(0, .post("/api/groups/x/ack"), #"{"id":"\#(id(1))"}"#).status == 404)
        #expect(it.world.send(0, .post("/api/groups/g/ack"), "{}").status == 400)
        #expect(it.world.send(0, .post("/api/groups/g/ack"), #"{"id":7}"#).status == 400)
    }

    @Test("delivers only on the side with a majority, so each event comes once")
    func majority() {
        var it = GroupWorld(nodes: 3)
        it.consume(9, at: 0)
        it.run(50)
        it.world.close(9, at: 0)
        it.run(50)
        it.post(1, at: 2)
        it.run(50)
        it.world.cutOff = [2]
        it.run(5_000)
        it.consume(1, at: 0)
        it.consume(2, at: 2)
        it.post(2, at: 2)
        it.run(5_000)
        #expect(it.deliveries.map(\.session) == [1] && it.deliveries.allSatisfy { $0.id == id(1) && $0.attempt > 1 })
        #expect(it.group(2)["waits_for_majority"] as? Bool == true && it.group(0)["waits_for_majority"] == nil)
        it.world.cutOff = []
        it.run(10_000)
        #expect(it.deliveries.map(\.id) == [id(1), id(2)])
    }

    @Test("may be created on two sides of a partition, and is one group when it heals")
    func madeTwice() {
        var it = GroupWorld(nodes: 2)
        it.world.cutOff = [0]
        it.run(5_000)
        let onBothSides = #","takeover":"afterDead""#
        it.consume(1, at: 0, options: onBothSides)
        it.run(10)
        // The group is there, though this side does not know it yet.
        for number in 1...4 { it.post(number, at: 1) }
        it.consume(2, at: 1, options: onBothSides)
        for number in 5...10 { it.post(number, at: number % 2) }
        it.run(100)
        #expect(it.counts.count == 6)
        it.world.cutOff = []
        it.run(10_000)
        #expect(it.counts.count == 10)
        for number in 11...20 { it.post(number, at: number % 2) }
        it.run(1_000)
        #expect(it.counts.count == 20)
        #expect(it.deliveries.count == 20, "\(it.deliveries.filter { it.counts[$0.id]! > 1 })")
        for node in 0...1 {
            #expect(it.group(node)["consumers"] as? Int == 2)
            #expect(it.open(node) == 0)
        }
    }

    @Test("gets no events from before its creation, not even from logs that have ended")
    func endedLogs() {
        var it = GroupWorld(nodes: 2)
        let former = it.world.nodes[1].engine.kernel.replica
        for number in 1...3 { it.post(number, at: 1) }
        it.world.takeNewID(1)
        it.run(20_000)
        let log = it.world.nodes[0].engine.kernel.cluster.log
        #expect(log.vector[former] == 0 && log.knownSlot(of: former) != nil, "it has ended, and is still held")
        for number in 4...5 { it.post(number, at: 1) }
        it.consume(1, at: 0)
        it.post(6, at: 1)
        it.run(500)
        #expect(it.deliveries.map(\.id) == [NodeTests.id(6)])
    }

    @Test("is deleted everywhere, and can be re-created with other options")
    func deletion() {
        var it = GroupWorld(nodes: 2)
        it.consume(1, at: 0)
        it.run(50)
        #expect(it.world.send(1, .delete("/api/groups/g")).status == 204)
        it.run(50)
        #expect(it.world.send(0, .get("/api/groups/g")).status == 404)
        #expect(it.notices.contains { $0.contains(#""type":"left","group":"g""#) })
        it.post(1, at: 0)
        it.run(50)
        #expect(it.deliveries.isEmpty)
        it.consume(2, at: 1, options: ",\"max_attempts\":2")
        it.run(50)
        it.post(2, at: 0)
        it.run(50)
        #expect(it.deliveries.map(\.id) == [id(2)])
        #expect(it.group(0)["max_attempts"] as? Int == 2)
        #expect(it.world.send(1, .delete("/api/groups/nobody")).status == 404)
    }

    @Test("refuses a consumer that requests different options")
    func conflicts() {
        var it = GroupWorld(nodes: 1)
        it.consume(1, at: 0, options: ",\"max_attempts\":3")
        it.world.open(9, at: 0)
        func refused(_ text: String, because: String) {
            it.world.sendText(9, text, to: 0)
            it.work()
            #expect(it.notices.last?.contains(because) == true, "\(it.notices.last ?? "")")
        }
        refused(
            #"{"type":"subscribe","group":"g","filter":{"topic":"other"}}"#,
            because: #"group g has a different filter, {\"topic\":\"work.>\"}"#)
        refused(
            #"{"type":"subscribe","group":"g","filter":{"topic":"work.>"},"max_attempts":4}"#,
            because: "the max_attempts is 3 in group g")
        refused(#"{"type":"subscribe","group":"","filter":{"topic":"a"}}"#, because: "group: expected a name of 1 to")
        refused(
            #"{"type":"subscribe","group":"h","filter":{"topic":"a"},"takeover":"x"}"#,
            because: "takeover: expected one of afterDead, majorityOnly, never")
        refused(
            #"{"type":"subscribe","group":"h","filter":{"topic":"a"},"max_in_flight":0}"#,
            because: "max_in_flight: expected a whole number from 1 to 10000")
        refused(
            #"{"type":"subscribe","group":"ä","filter":{"topic":"a"}}"#,
            because: "1 to 128 printable ASCII characters")
        #expect(it.world.send(0, .get("/api/groups")).text.contains("\"max_attempts\":3"))
    }

    @Test("also serves SEMP events, and shows its consumers only the events assigned to them")
    func semp() {
        var it = GroupWorld(nodes: 1)
        it.consume(1, at: 0, filter: #"{"scope":"ui.>"}"#)
        _ = it.world.post(0, id: id(1), "test", scope: "ui.a", "{}")
        _ = it.world.post(0, id: id(2), "test", scope: "db", "{}")
        it.work()
        #expect(it.deliveries.map(\.id) == [id(1)])
        #expect(it.world.tuned[0][SessionID(1)] == nil)
    }
}

@Suite("Queue groups under random faults")
struct GroupWeatherTests {
    @Test(
        "deliver every event until it is acknowledged, and twice only if a fault explains it",
        arguments: 1...Soak.share(1, of: 12) as ClosedRange<UInt64>)
    func weather(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        func draw(_ below: Int) -> Int { Int(rng.next() % UInt64(below)) }
        var it = GroupWorld(nodes: 3)
        var sessions: [(session: UInt64, node: Int)] = []
        var (next, number) = (UInt64(1), 0)
        for node in 0..<3 {
            it.consume(next, at: node, options: ",\"ack_deadline_ms\":1000,\"max_attempts\":100,\"max_in_flight\":3")
            sessions.append((next, node))
            next += 1
        }
        it.run(50)
        for _ in 0..<60 {
            switch draw(10) {
            case 0: it.world.cutOff = [draw(3)]
            case 1, 2: it.world.cutOff = []
            case 3:
                let node = draw(3)
                it.consume(next, at: node, options: ",\"max_in_flight\":\(1 + draw(4))")
                sessions.append((next, node))
                if draw(3) == 0 { it.silent.insert(next) }
                next += 1
            case 4 where sessions.count > 1:
                let gone = sessions.remove(at: draw(sessions.count))
                it.world.close(gone.session, at: gone.node)
            case 5: it.run(UInt64(100 + draw(3_000)))
            default: break
            }
            for _ in 0..<draw(6) {
                number += 1
                it.post(number, at: draw(3))
            }
            it.run(UInt64(1 + draw(60)))
        }
        it.world.cutOff = []
        it.silent = []
        it.consume(next, at: 0)
        it.run(20_000)
        #expect(Set(it.deliveries.map(\.id)) == Set(it.posted))
        #expect(it.unexplained.isEmpty, "\(it.unexplained)")
        for node in 0..<3 {
            let group = it.group(node)
            #expect(group["open"] as? Int == 0, "node \(node)")
            #expect(group["pending"] as? Int == 0, "node \(node)")
            #expect(group["in_flight"] as? Int == 0, "node \(node)")
            #expect(it.world.metric(node, "group_held") == 0)
            #expect(it.world.nodes[node].core[Queues.self].table.groups["g"]?.backlog == nil)
        }
    }
}
