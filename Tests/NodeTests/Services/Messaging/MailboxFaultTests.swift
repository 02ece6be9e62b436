import CRDT
import Foundation
import Testing
@testable import ServiceKit

@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import Mailboxes
@testable import NodeCore
@testable import Queues
@testable import SoormaMemory

/// Three nodes in a fast cluster with a network.
private func trio() -> NodeWorld {
    var world = NodeWorld(clocksAheadMs: [], profile: .fast)
    world.hasNetwork = true
    for _ in 0..<3 { world.add(profile: .fast) }
    world.run(milliseconds: 2_000)
    return world
}

@Suite("Mailboxes under faults")
struct MailboxFaultTests {
    @Test("Both sides of a partition accept messages, and only the majority hands them out; none is lost")
    func partition() {
        var world = trio()
        for number in 1...6 { _ = world.send(number % 3, message(number)) }
        world.run(milliseconds: 500)
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        for number in 7...8 { _ = world.send(0, message(number)) }
        for number in 9...10 { _ = world.send(2, message(number)) }
        #expect(world.take(2).object["code"] as? String == "no_majority")
        let here = world.taken(0, max: 3) + world.taken(1, max: 2)
        #expect(Set(here).count == 5)
        world.cutOff = []
        world.run(milliseconds: 20_000)
        let rest = world.peek(0)
        for i in 1..<3 { #expect(world.peek(i) == rest) }
        #expect(Set(rest).isDisjoint(with: here))
        #expect(Set(rest + here) == Set((1...10).map { id($0) }))
        let last = world.taken(0, max: 1) + world.taken(1) + world.taken(2)
        #expect(last.count == rest.count && Set(last) == Set(rest), "one owner again")
        #expect(Set(world.nodes.map { $0.engine.kernel.documents.hash }).count == 1)
    }

    @Test(
        "A node that has just been cut off hands out nothing, and loses nothing", arguments: 0..<3, ["take", "lease"])
    func justCutOff(lone: Int, verb: String) {
        var world = trio()
        for number in 1...2 { _ = world.send(lone, message(number)) }
        #expect(world.taken(lone, max: 1) == [id(1)])
        world.cutOff = [lone]
        let body = verb == "lease" ? #"{"lease":"l","lease_ms":9000}"# : ""
        let request = Request.post("/api/bus/mailbox/bob/\(verb)?ack=local")
        #expect(world.sendAndWait(lone, request, body).status == 503)
        #expect(!world.sendAndWait(lone, request, body).text.contains(id(2)), "nor does a repetition get it")
        world.run(milliseconds: 10_000)
        world.rejoin()
        #expect(world.taken(lone) == [id(2)])
    }

    @Test("The majority counts a delivery of a node that it has lost", arguments: 0..<3)
    func attempts(lone: Int) {
        var world = trio()
        func attempts(at i: Int, lease: String) -> [Int?] {
            let terms = #"{"lease":"\#(lease)","lease_ms":9000}"#
            let leased = world.sendAndWait(i, .post("/api/bus/mailbox/bob/lease?ack=local"), terms).object
            return (leased["messages"] as? [[String: Any]] ?? []).map { $0["attempt"] as? Int }
        }
        _ = world.send(lone, message(1))
        #expect(attempts(at: lone, lease: "a") == [1] && attempts(at: lone, lease: "a") == [1])
        world.cutOff = [lone]
        world.run(milliseconds: 10_000)
        #expect(attempts(at: (lone + 1) % 3, lease: "b") == [2])
        world.run(milliseconds: 10_000)
        #expect(world.take((lone + 2) % 3).list.map { $0["attempt"] as? Int } == [3])
    }

    @Test("A broadcast outlives its age limit for a mailbox that was opened on the other side of a partition")
    func broadcastForUnknownMailbox() throws {
        var world = trio()
        let policy = Request.put("/api/retention/hypha.direct_messages.broadcast")
        try #require(world.send(0, policy, #"{"max_age_ms":1000}"#).status < 300)
        _ = world.send(0, message(1, to: "broadcast"))
        // Idle peers rule out earlier writes only after four times the permitted skew.
        world.run(milliseconds: 12_000)
        #expect(world.history(0).isEmpty, "no mailbox is open")
        world.cutOff = [2]
        world.run(milliseconds: 5_000)
        #expect(world.taken(2).isEmpty)
        world.run(milliseconds: 100)
        _ = world.send(0, message(2, to: "broadcast"))
        world.run(milliseconds: 5_000)
        world.cutOff = []
        world.run(milliseconds: 10_000)
        for i in 0..<3 { #expect(world.peek(i) == [id(2)]) }
        #expect(world.taken(1) == [id(2)])
        world.run(milliseconds: 3_000)
        for i in 0..<3 { #expect(world.history(i).isEmpty) }
    }

    @Test("A copy that arrives after its message was taken gets a receipt of its own", arguments: ["bob", "broadcast"])
    func lateCopy(receiver: String) {
        var world = trio()
        #expect(world.taken(0).isEmpty)
        world.run(milliseconds: 500)
        world.cutOff = [0]
        world.run(milliseconds: 5_000)
        for number in [1, 2] { _ = world.send(0, message(number, to: receiver)) }
        world.run(milliseconds: 10)
        _ = world.send(2, message(1, to: receiver))
        #expect(world.taken(2) == [id(1)])
        world.cutOff = []
        world.run(milliseconds: 10_000)
        for i in 0..<3 {
            // As retention does, hide the taken copy and forget its id.
            let taken = world.nodes[2].engine.kernel.cluster.log.me
            world.act(i) { core, _ in
                let log = core.engine.kernel.cluster.log
                let positions = core.engine.kernel.index.positions(of: EventKind.message).filter {
                    log.stamp(at: $0).replica == taken
                }
                #expect(positions.count == 1)
                core.engine.retained.delete(positions, freesIDs: true, &core.engine.blobs, &core.engine.kernel)
            }
            world.rebuild(i)
            #expect(world.peek(i) == [id(2)])
        }
    }

    @Test("The same id posted at two partitioned nodes is one message, and is taken once")
    func copies() {
        for takesFirst in [false, true] {
            var world = trio()
            world.cutOff = [2]
            world.run(milliseconds: 10_000)
            _ = world.send(2, message(1))
            world.run(milliseconds: 10)
            _ = world.send(0, message(1))
            if takesFirst { #expect(world.taken(0) == [id(1)]) }
            world.cutOff = []
            world.run(milliseconds: 20_000)
            for i in 0..<3 { #expect(world.peek(i) == (takesFirst ? [] : [id(1)])) }
            if !takesFirst { #expect(world.taken(1) == [id(1)]) }
            for i in 0..<3 {
                #expect(world.taken(i) == [])
                #expect(world.history(i) == [id(1)])
            }
        }
    }

    @Test("When the owner dies, a take waits until another node has succeeded it")
    func ownerDies() {
        var world = trio()
        let agent = (0..<50).map { "agent\($0)" }.first { name in
            world.nodes[0].engine.handover.coordinator(
                of: Array(name.utf8), preferred: nil, world.nodes[0].engine.kernel)
                == world.nodes[2].engine.kernel.replica
        }!
        for number in 1...3 { _ = world.send(number - 1, message(number, to: agent)) }
        world.run(milliseconds: 500)
        #expect(world.taken(0, agent, max: 1) == [id(1)])
        world.cutOff = [2]
        // The failure is not detected yet, so the response comes only after another coordinator has taken over.
        #expect(world.taken(0, agent, max: 1) == [id(2)])
        #expect(world.taken(1, agent) == [id(3)])
        world.cutOff = []
        world.run(milliseconds: 20_000)
        for i in 0..<3 { #expect(world.count(i, agent) == 0) }
        _ = world.send(2, message(4, to: agent))
        world.run(milliseconds: 500)
        #expect(world.taken(2, agent) == [id(4)])
    }

    @Test("A take whose owner stays silent ends with 503, and takes nothing")
    func silentOwner() {
        var world = NodeWorld.linked(2)
        let agent = (0..<50).map { "agent\($0)" }.first { name in
            world.nodes[0].engine.handover.coordinator(
                of: Array(name.utf8), preferred: nil, world.nodes[0].engine.kernel)
                == world.nodes[1].engine.kernel.replica
        }!
        _ = world.send(0, message(1, to: agent))
        world.deliver()
        world.silent = [1]
        #expect(
            world.feed(
                .request(RequestID(5), .post("/api/bus/mailbox/\(agent)/take?max=9"), by: .local), [], to: 0)
                == nil)
        world.deliver()
        for _ in 0..<6 { world.tick(0, afterMs: 1_000) }
        let response = world.responses(0, to: 5).first
        #expect(
            response?.status == 503 && response?.message.contains("nothing was taken") == true,
            "\(world.responses(0, to: 5))"
        )
        world.silent = []
        world.deliver()
        #expect(world.taken(0, agent) == [id(1)], "what was set aside waits again")
    }

    @Test("Messages reserved for a disconnected client return to the mailbox")
    func abandoned() {
        var world = NodeWorld.linked(2)
        let agent = (0..<50).map { "agent\($0)" }.first { name in
            world.nodes[0].engine.handover.coordinator(
                of: Array(name.utf8), preferred: nil, world.nodes[0].engine.kernel)
                == world.nodes[1].engine.kernel.replica
        }!
        _ = world.send(0, message(1, to: agent))
        world.deliver()
        world.feed(.request(RequestID(5), .post("/api/bus/mailbox/\(agent)/take?max=9"), by: .local), [], to: 0)
        world.feed(.requestAbandoned(RequestID(5)), [], to: 0)
        world.deliver()
        #expect(world.responses(0, to: 5).isEmpty && world.metric(0, "forwards_waiting") == 0)
        #expect(world.taken(1, agent) == [id(1)])
    }

    @Test("A take reaches its acknowledgement level before it is answered, and returns its clock")
    func levels() {
        var world = NodeWorld.linked(2)
        for agent in ["p", "q", "r", "s"] {
            _ = world.send(0, message(to: agent))
            world.deliver()
            let before = world.written(0)
            let take = Request.post("/api/bus/mailbox/\(agent)/take?max=1")
            #expect(world.write(0, as: 9, take, "mem:2", "") == nil, "nobody has confirmed yet")
            for _ in 0..<100 where world.responses(0, to: 9).isEmpty { world.run(milliseconds: 20) }
            let response = world.responses(0, to: 9).last
            #expect(response?.status == 200 && response?.ack == "mem:2" && response?.list.count == 1)
            #expect(response?.clock.isEmpty == false)
            #expect(world.written(0) > before)
            world.forget(0, 9)
        }
        #expect(world.write(0, .post("/api/bus/mailbox/p/take?max=1"), "mem:3", "")?.status == 409)
    }

    @Test("A merge of states keeps waiting messages, and delivers no received message again")
    func merged() {
        var world = trio()
        for number in 1...3 { _ = world.send(2, message(number)) }
        world.run(milliseconds: 500)
        #expect(world.taken(1, max: 1) == [id(1)])
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        _ = world.send(2, message(4))
        _ = world.send(2, message(5, to: "new"))
        #expect(world.taken(1, max: 1) == [id(2)])
        _ = world.post(0, anyEvent)
        world.healByMerging()
        for i in 0..<3 {
            #expect(world.peek(i) == [id(3), id(4)], "at \(i)")
            #expect(world.peek(i, "new") == [id(5)])
        }
        #expect(world.taken(2) == [id(3), id(4)])
        #expect(world.taken(0) == [])
    }

    @Test("A node that joins receives the current mailboxes")
    func newcomer() {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<2 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        for number in 1...4 { _ = world.send(number % 2, message(number)) }
        world.run(milliseconds: 500)
        #expect(world.taken(0, max: 2).count == 2)
        world.add(profile: .fast)
        world.run(milliseconds: 5_000)
        #expect(world.peek(2) == world.peek(0) && world.count(2) == 2)
        #expect(world.taken(2).count == 2 && world.taken(0).isEmpty)
    }

    @Test("Messages and takes survive restarts, with and without a snapshot")
    func restart() throws {
        for segmentBytes in [nil, 4_096] {
            var world = try StoreWorld(segmentBytes: segmentBytes)
            func list(_ text: String?) -> [String] {
                let list = try? JSONSerialization.jsonObject(with: Data((text ?? "").utf8))
                return ((list as? [[String: Any]]) ?? []).compactMap { $0["id"] as? String }
            }
            for number in 1...40 {
                #expect(
                    world.send(.post("/api/bus/messages"), message(number, priority: number == 30 ? 9 : 5))?.status
                        == 201)
                world.pass(milliseconds: 20)
            }
            #expect(world.send(.post("/api/bus/messages"), message(41, to: "broadcast"))?.status == 201)
            let taken = list(world.send(.post("/api/bus/mailbox/bob/take?max=3"))?.text)
            #expect(taken == [30, 1, 2].map { id($0) })
            let before = world.send(.get("/api/bus/peek?agent_id=bob&limit=100"))?.text
            let past = world.send(.get("/api/bus/history?limit=100"))?.text
            world.pass(milliseconds: 2_000, step: 50)
            for _ in 0..<2 {
                try world.restart()
                world.pass(milliseconds: 1_000, step: 50)
                #expect(world.send(.get("/api/bus/peek?agent_id=bob&limit=100"))?.text == before)
                #expect(world.send(.get("/api/bus/history?limit=100"))?.text == past)
                #expect(world.send(.post("/api/bus/messages"), message(1))?.status == 200, "its id is known")
            }
            let rest = list(world.send(.post("/api/bus/mailbox/bob/take?max=1000"))?.text)
            #expect(rest == ([3...29, 31...41].flatMap { Array($0) }).map { id($0) })
        }
    }

    @Test("Malformed frames about a take are counted, and take nothing")
    func hostile() {
        var world = NodeWorld.linked(2)
        _ = world.send(0, message(1))
        world.deliver()
        let peer = world.nodes[1].engine.kernel.replica
        var samples: [[UInt8]] = [[], [0], [0, 1, 200], [1, 1], [2], [3, 1, 0], [1, 1, 1, 97, 255, 255, 3]]
        var good: [UInt8] = []
        var read = VersionVector()
        read.advance(peer, to: 3)
        let take = Request.post("/api/bus/mailbox/bob/take?max=5")
        let forwarded = ForwardFrame.Forwarded(
            key: take.endpoint!.key, parameters: take.parameters,
            caller: world.nodes[1].engine.kernel.currentRequest.caller,
            body: [],
            attachment: Array(#"{"agent":"bob","dropped":{}}"#.utf8), read: read)
        ForwardFrame.request(1, forwarded).encode(into: &good)
        for end in 0..<good.count { samples.append(Array(good[..<end])) }
        for bytes in samples {
            world.act(0) { core, reaction in
                core.services.dispatcher.receive(bytes, from: peer, &core.engine, &reaction)
            }
        }
        #expect(world.metric(0, "forward_frames_bad_total") == samples.count)
        #expect(world.peek(0) == [id(1)])
    }
}
