import CRDT
import Gossip
import Testing

@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Work

extension NodeWorld {
    /// Hands a peer's frame about a forwarded request to a node.
    fileprivate mutating func receive(_ frame: ForwardFrame, at i: Int, from peer: ReplicaID) {
        receive(frame.bytes, at: i, from: peer)
    }

    fileprivate mutating func receive(_ bytes: [UInt8], at i: Int, from peer: ReplicaID) {
        act(i) { core, reaction in
            core.services.dispatcher.notice(.frame(.forward, from: peer, bytes), &core.engine, &reaction)
        }
    }
}

extension ForwardFrame {
    fileprivate var bytes: [UInt8] {
        var out: [UInt8] = []
        encode(into: &out)
        return out
    }

    /// A request as a peer forwards it.
    fileprivate static func forwarding(
        _ request: Request, _ body: String, as number: UInt64, by caller: Caller = .node, attachment: String = "",
        read: VersionVector = VersionVector()
    ) -> Self {
        .request(
            number,
            Forwarded(
                key: request.endpoint?.key ?? "", parameters: request.parameters, caller: caller,
                body: Array(body.utf8),
                attachment: Array(attachment.utf8), read: read))
    }
}

private let success = Decision(Reply(status: 200), body: Array("null".utf8))

private func claim(_ agent: String) -> String { "{\"agent_id\":\"\(agent)\"}" }
private func finish(_ agent: String, _ response: TestResponse) -> String {
    "{\"agent_id\":\"\(agent)\",\"token\":\(response.object["token"] as? Int ?? 1)}"
}

private func pair(durable: Set<Int> = []) -> NodeWorld {
    var world = NodeWorld.linked(2, durable: durable)
    for agent in ["boss", "ada", "bob"] { world.registerAgent(agent, at: 0) }
    _ = world.postTask(1)
    return world
}

@Suite("Requests that another node decides")
struct ForwardTests {
    @Test("The receiving node responds after it has read the decision, with its clock and acknowledgement level")
    func answered() {
        var world = pair()
        #expect(world.task(0, .post("/api/tasks/t/claim"), claim("ada")) == nil, "n1 decides")
        world.deliver()
        let response = world.responses(0).last
        #expect(response?.status == 200 && response?.object["assigned_to"] as? [String] == ["ada"])
        #expect(response?.object["decided_by"] as? String == "n1")
        #expect(
            world.nodes[0].engine.kernel.documents.hash == world.nodes[1].engine.kernel.documents.hash, "read here, too"
        )
        let head = world.written(1)
        var place: [UInt8] = []
        CompactVector.encode(world.nodes[1].engine.kernel.replica, sequence: head, into: &place)
        #expect(response?.clock == String(decoding: place, as: UTF8.self))
        #expect(response?.stamp.hasSuffix("\(world.nodes[1].engine.kernel.replica)") == true)
        // The acknowledgement level applies to the coordinator's decision. An error response carries no clock.
        #expect(world.write(0, as: 9, .post("/api/tasks/t/claim"), "mem:2", claim("ada")) == nil)
        for _ in 0..<100 where world.responses(0, to: 9).isEmpty { world.run(milliseconds: 20) }
        #expect(world.responses(0, to: 9).last?.ack == "mem:2")
        let refusal = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("bob"))
        #expect(refusal.status == 409 && refusal.message.contains("claimed by ada until") && refusal.clock.isEmpty)
        #expect(world.metric(0, "forwards_total") == 3 && world.metric(1, "forward_decided_total") == 3)
        #expect(world.metric(0, "forwards_waiting") == 0)
    }

    @Test(
        "A report after the end of a strict claim waits for the majority's lease, also in safe mode",
        arguments: ["complete", "fail"], [0, 1])
    func lateStrictReport(verb: String, receiver: Int) throws {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 3_000)
        for agent in ["boss", "ada"] { world.registerAgent(agent, at: 0) }
        _ = world.postTask(0, #""strict":true,"lease_ms":2000"#)
        let claimed = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("ada"))
        try #require(claimed.status == 200)
        for i in 0..<3 { world.tamper(i) { $0.engine.kernel.settings.isSafeMode = true } }
        world.run(milliseconds: 10_000)
        for i in 0..<3 { #expect(world.nodes[i].engine.lease.lastUse == nil, "nothing renews the lease") }
        #expect(world.taskResponse(receiver, .post("/api/tasks/t/\(verb)"), finish("ada", claimed)).status == 200)
    }

    @Test("An invalid request is refused at once at any node")
    func refusedAtOnce() {
        var world = pair()
        world.silent = [1]
        for (body, status) in [("{}", 400), ("[", 400), ("{\"agent_id\":7}", 400)] as [(String, UInt16)] {
            #expect(world.task(0, .post("/api/tasks/t/claim"), body)?.status == status)
        }
        #expect(world.task(0, .post("/api/tasks/nowhere/claim"), claim("ada"))?.status == 404)
        #expect(world.send(0, .post("/api/tasks/t/claim"), by: "bob", claim("ada")).status == 403)
    }

    @Test("The coordinator must have read everything that the receiving node has")
    func causes() {
        var world = pair()
        world.silent = [0]
        world.registerAgent("cyd", at: 0)
        #expect(world.task(0, .post("/api/tasks/t/claim"), claim("cyd")) == nil)
        world.silent = []
        world.deliver()
        #expect(world.responses(0).last?.status == 200, "the agent came with the question")
    }

    @Test("A request is decided once, however often it is sent")
    func once() {
        var world = pair()
        // The coordinator's response is delayed, so the request is forwarded repeatedly.
        world.silent = [1]
        #expect(world.task(0, .post("/api/tasks/t/claim"), claim("ada")) == nil)
        for _ in 0..<30 { world.run(milliseconds: 50) }
        var forwarded = ForwardedRequests()
        world.act(0) { core, _ in forwarded = core.services.dispatcher.forwarded }
        let copies = forwarded.numbers.compactMap { forwarded[$0]?.unanswered }
        #expect(copies == [2], "a slow coordinator gets at most one copy a second")
        let written = world.written(1)
        world.silent = []
        world.run(milliseconds: 1_000)
        #expect(world.responses(0).count == 1 && world.responses(0).last?.status == 200)
        #expect(world.written(1) == written && world.metric(1, "forward_decided_total") == 1)
        #expect(world.metric(1, "forward_decisions_remembered") == 1)
    }

    @Test("If the coordinator does not respond, the error names it, and no request waits forever")
    func silentDecider() {
        var world = pair()
        world.silent = [1]
        #expect(world.task(0, .post("/api/tasks/t/claim"), claim("ada")) == nil)
        world.run(milliseconds: 6_000)
        let response = world.responses(0).last
        #expect(response?.status == 503 && response?.object["code"] as? String == "outcome_unknown")
        #expect(response?.message.contains("n1, the coordinator of task t, did not respond within 5000 ms") == true)
        #expect(world.metric(0, "forwards_waiting") == 0 && world.metric(0, "forward_timeouts_total") == 1)
        world.silent = []
        world.run(milliseconds: 1_000)
        #expect(world.responses(0).count == 1)
        #expect(
            world.taskResponse(0, .post("/api/tasks/t/claim"), claim("ada")).status == 200, "again by the same agent")
    }

    @Test("If the coordinator dies during a request, its successor decides")
    func deciderDies() {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        for agent in ["boss", "ada", "bob"] { world.registerAgent(agent, at: 0) }
        _ = world.postTask(2)
        world.run(milliseconds: 500)
        world.cutOff = [2]
        let response = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("ada"))
        #expect(response.status == 200 && response.object["decided_by"] as? String != "n2")
        #expect(response.object["token"] as? Int == 2 << 32 | 1, "the node of the task would have begun with term 1")
        // The old coordinator's side also grants a claim. That claim is visibly revoked after the partition heals.
        let there = world.taskResponse(2, .post("/api/tasks/t/claim"), claim("bob"))
        #expect(there.status == 200 && there.object["token"] as? Int == 1 << 32 | 1)
        world.cutOff = []
        world.run(milliseconds: 20_000)
        for i in 0..<3 {
            let task = world.send(i, .get("/api/tasks/t"))
            #expect(task.object["assigned_to"] as? [String] == ["ada"], "\(task.text)")
        }
        #expect(Set(world.nodes.map { $0.engine.kernel.documents.hash }).count == 1)
        let events = world.send(1, .get("/api/events/topic/hypha.tasks?limit=50")).list
        let revoked = events.filter { $0["type"] as? String == "TaskRevoked" }
        #expect(revoked.count == 1 && (revoked.first?["data"] as? [String: Any])?["agent_id"] as? String == "bob")
        let healed = world.send(1, .get("/api/events/topic/hypha.cluster?limit=50")).text
        #expect(healed.contains("double_claim") && healed.contains("ada, bob"), "\(healed)")
        let stale = world.taskResponse(1, .post("/api/tasks/t/fail"), finish("bob", there))
        #expect(
            stale.status == 409 && stale.message.contains("stale token") && stale.message.contains("claimed by ada"))
        #expect(world.taskResponse(2, .post("/api/tasks/t/complete"), finish("ada", response)).status == 200)
    }

    @Test("A request is never forwarded twice: a node that does not coordinate refuses it, and the sender retries")
    func noLoops() {
        var world = NodeWorld.linked(3)
        for agent in ["boss", "ada"] { world.registerAgent(agent, at: 0) }
        _ = world.postTask(2)
        // n0 believes that n1 is the coordinator.
        world.receive(
            .forwarding(.post("/api/tasks/t/claim"), claim("ada"), as: 77), at: 1,
            from: world.nodes[0].engine.kernel.replica)
        world.deliver()
        #expect(world.metric(1, "forward_turned_away_total") == 1 && world.metric(1, "forwards_total") == 0)
        #expect(world.send(2, .get("/api/tasks/t")).object["status"] as? String == "open")
    }

    @Test("A leaving node responds to waiting requests, and a request whose client is gone is forgotten")
    func leaving() {
        var world = pair()
        world.silent = [1]
        _ = world.task(0, .post("/api/tasks/t/claim"), claim("ada"), as: 3)
        _ = world.task(0, .post("/api/tasks/t/claim"), claim("ada"), as: 4)
        world.feed(.requestAbandoned(RequestID(3)), [], to: 0)
        #expect(world.metric(0, "forwards_waiting") == 1)
        world.feed(.leave, [], to: 0)
        let response = world.responses(0, to: 4).last
        #expect(
            response?.status == 503
                && response?.message.contains("this node is leaving the cluster before n1 made a decision") == true)
        #expect(world.responses(0, to: 3).isEmpty)
        #expect(world.task(0, .post("/api/tasks/t/claim"), claim("ada"))?.status == 503)
    }

    @Test("A node that takes a new id answers waiting requests, and still coordinates its tasks")
    func newID() {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        for agent in ["boss", "ada"] { world.registerAgent(agent, at: 0) }
        _ = world.postTask(2)
        world.run(milliseconds: 500)
        world.silent = [2]
        _ = world.task(0, .post("/api/tasks/t/claim"), claim("ada"), as: 3)
        world.takeNewID(0)
        #expect(
            world.responses(0, to: 3).last?.message.contains("this node takes a new id before n2") == true)
        world.silent = []
        world.run(milliseconds: 10_000)
        world.takeNewID(2)
        world.run(milliseconds: 10_000)
        let response = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("ada"))
        #expect(response.status == 200, "\(response.text)")
        world.run(milliseconds: 2_000)
        #expect(Set(world.nodes.map { $0.engine.kernel.documents.hash }).count == 1)
    }

    @Test("Requests beyond the waiting limit are refused before they are forwarded")
    func bound() throws {
        var requests = ForwardedRequests()
        let now = Instant(milliseconds: 0)
        let request = Request.get("/api/tasks/t")
        var job = try Job(
            .route(#require(request.endpoint), request.parameters), Call(client: .none, startedAt: now), body: RawSpan()
        )
        job.owner = .operator
        func fits(_ bytes: Int) -> Bool { requests.pool.refusal(of: job, bytes: bytes) == nil }
        func add(_ body: [UInt8] = []) -> UInt64 {
            let number = requests.newNumber(random: 0)
            requests[number] = ForwardedRequests.Entry(
                job: job, body: body, coordinator: Coordinator(ReplicaID(1), of: "task t"), read: VersionVector(),
                deadline: now, nextAttempt: now)
            return number
        }
        let large = add([UInt8](repeating: 0, count: ForwardedRequests.maximumBytes - 10))
        #expect(fits(10) && !fits(11))
        requests[large] = nil
        while fits(0) { _ = add() }
        #expect(requests.count == 4_096)
        requests[large + 1] = nil
        #expect(fits(10))
        requests.checkInvariants()
    }

    @Test("Remembered decisions have a limit, and expire")
    func remembered() {
        var decisions = RememberedDecisions()
        func at(_ ms: UInt64) -> Instant { Instant(milliseconds: ms) }
        for i in 0..<UInt64(RememberedDecisions.maximum + 10) {
            let head = EntryName(log: ReplicaID(7), sequence: i)
            decisions.add(success, head: head, for: i, of: ReplicaID(1), now: at(0), until: at(100))
        }
        #expect(decisions.count == RememberedDecisions.maximum)
        #expect(decisions.decision(for: 3, of: ReplicaID(1)) == nil)
        #expect(decisions.decision(for: 99, of: ReplicaID(1))?.head?.sequence == 99)
        #expect(decisions.decision(for: 99, of: ReplicaID(2)) == nil)
        decisions.add(success, head: nil, for: 0, of: ReplicaID(2), now: at(200), until: at(300))
        #expect(decisions.count == 1)
    }

    @Test("A withdrawn proposal is remembered as a refusal, and a final decision stays")
    func withdrawn() {
        var decisions = RememberedDecisions()
        let (peer, now, until) = (ReplicaID(1), Instant(milliseconds: 0), Instant(milliseconds: 100))
        let proposal = Decision(Reply(status: 202), body: [], isProposal: true)
        decisions.add(success, head: nil, for: 0, of: peer, now: now, until: until)
        decisions.add(proposal, head: nil, for: 1, of: peer, now: now, until: until)
        #expect([0, 1, 1, 2].map { decisions.removeProposal(for: $0, of: peer) } == [false, true, false, false])
        #expect([0, 1].map { decisions.decision(for: $0, of: peer)?.0.head.status } == [200, 503])
    }

    @Test("Frames are encoded and decoded; truncated, extended or newer ones do no harm")
    func frames() throws {
        var read = VersionVector()
        read.advance(ReplicaID(9), to: 4)
        let stamp = HybridTimestamp(milliseconds: 5, counter: 6, replica: ReplicaID(7))
        let tag = HybridTimestamp(milliseconds: 8, counter: 0, replica: ReplicaID(9))
        let requests: [Request] = [
            .post("/api/tasks/\("é/")/claim"), .get("/api/tasks/t?wait_ms=5"),
            .make(.put, "/api/context/a/k", headers: ["If-Match": "*"]),
        ]
        var frames = requests.map {
            ForwardFrame.forwarding($0, "{}", as: 1, by: .node(as: "é"), attachment: "[1]", read: read)
        }
        for (request, frame) in zip(requests, frames) {
            guard case .request(1, let found)? = try ForwardFrame(frame.bytes.span.bytes) else {
                Issue.record("\(request) is not read as a request")
                continue
            }
            #expect(found.key == request.endpoint?.key && found.caller.agent == "é" && found.read == read)
            #expect(found.body == Array("{}".utf8) && found.attachment == Array("[1]".utf8))
            for place in RequestParameters.Place.allCases {
                #expect(found.parameters[place] == request.parameters[place])
            }
        }
        frames += [
            .forwarding(requests[0], "", as: 1 << 40),
            .decision(3, Decision(Reply(status: 409), body: [7]), head: nil),
            .decision(3, Decision(Reply(status: 200, tag: tag), body: []), head: nil),
            .decision(3, Decision(Reply(status: 202, stamp: stamp), body: [7], isProposal: true), head: nil),
            .decision(
                3, Decision(Reply(status: 200, stamp: stamp, tag: tag), body: []),
                head: EntryName(log: ReplicaID(7), sequence: 12)), .notNow(5), .withdrawal(6),
        ]
        #expect(Set(frames.map(\.bytes)).count == frames.count)
        for bytes in frames.map(\.bytes) {
            #expect(try ForwardFrame(bytes.span.bytes)?.bytes == bytes)
            for end in 0..<bytes.count {
                #expect(throws: DecodeError.self) { try ForwardFrame(Array(bytes[..<end]).span.bytes) }
            }
            #expect(throws: DecodeError.self) { try ForwardFrame((bytes + [0]).span.bytes) }
        }
        #expect(try ForwardFrame([9].span.bytes) == nil, "a later version's")
    }

    @Test("Frames with impossible values are refused")
    func hostileFrames() throws {
        let huge: [UInt8] = [0xff, 0xff, 0xff, 0xff, 0x7f]
        // Each row differs from one of these two frames in one value.
        let request: [[UInt8]] = [[0, 1], [1, 99], [0], [0], [0], [4, 0], [0], [0], [0]]
        let decision: [[UInt8]] = [[1, 1], [200, 0], [0], [0], [0]]
        for parts in [request, decision] { #expect(try ForwardFrame(Array(parts.joined()).span.bytes) != nil) }
        let rows: [(frame: [[UInt8]], part: Int, value: [UInt8])] = [
            (request, 1, [1, 0xff]), (request, 1, huge), (request, 2, [65] + [UInt8](repeating: 0, count: 130)),
            (request, 5, [8, 0]), (request, 5, [0, 0, 0] + huge), (request, 6, huge), (request, 7, huge),
            (request, 8, huge), (decision, 1, [0, 0]), (decision, 1, [0x58, 2]), (decision, 2, [8]),
            (decision, 3, huge),
            (decision, 4, [UInt8](repeating: 0xff, count: 9) + [1] + [UInt8](repeating: 1, count: 8)),
        ]
        for var row in rows {
            row.frame[row.part] = row.value
            let bytes = Array(row.frame.joined())
            #expect(throws: DecodeError.self, "\(bytes)") { try ForwardFrame(bytes.span.bytes) }
        }
    }

    @Test("A bad frame closes its link; an unexpected response, or one from the wrong node, is ignored")
    func hostilePeer() throws {
        var world = pair()
        world.silent = [1]
        _ = world.task(0, .post("/api/tasks/t/claim"), claim("ada"))
        let waiting = world.nodes[0].core.services.dispatcher.forwarded.numbers
        let (number, peer) = (try #require(waiting.first), world.nodes[1].engine.kernel.replica)
        world.receive(.decision(number, success, head: nil), at: 0, from: ReplicaID(0xbad))
        world.receive(.decision(number + 1, success, head: nil), at: 0, from: peer)
        world.tick(0)
        #expect(world.responses(0).isEmpty)
        world.receive([0, 1, 2], at: 0, from: peer)
        #expect(world.metric(0, "forward_frames_bad_total") == 1)
        #expect(world.lines[0].contains { $0.contains("malformed forwarding frame") })
    }

    @Test("A route of a later release gets an error at once, so that the sender does not wait for its timeout")
    func laterRoute() {
        var world = pair()
        let before = world.metric(1, "forward_decided_total")
        world.receive(
            .forwarding(.post("/api/nothing"), "{}", as: 1), at: 1, from: world.nodes[0].engine.kernel.replica)
        #expect(world.metric(1, "forward_decided_total") != before)
    }

    @Test("A peer cannot run a route that is unknown or has no coordinator")
    func uncoordinated() {
        var world = pair()
        let (peer, before) = (world.nodes[0].engine.kernel.replica, world.written(1))
        let requests: [Request] = [
            .post("/api/nothing"), .post("/api/graph/nodes"), .post("/api/events"), .get("/health"),
        ]
        for (number, request) in zip(0..., requests) {
            world.receive(.forwarding(request, #"{"type":"t"}"#, as: UInt64(number)), at: 1, from: peer)
        }
        world.deliver()
        #expect(world.written(1) == before && world.metric(1, "forward_frames_bad_total") == 0)
    }
}

@Suite("Requests that wait for a change")
struct ParkedRequestTests {
    private var world = pair()
    private let longPoll = Request.get("/api/tasks/t?wait_ms=60000")

    private mutating func waiting() -> Int? { world.metric(0, #"requests_waiting{route="tasks"}"#) }

    private mutating func cancelTask() {
        #expect(world.taskResponse(1, .delete("/api/tasks/t")).status == 200)
        world.run(milliseconds: 10)
    }

    @Test("One group of routes has a limit, which does not shut out the others")
    mutating func limit() {
        let most = ParkedRequests.maximumPerLabel
        for number in 0..<UInt64(most) { world.begin(longPoll, at: 0, id: 100 + number) }
        #expect(waiting() == most)
        let refusal = world.task(0, longPoll, as: 3)
        #expect(refusal?.status == 503 && refusal?.message.contains("too many requests are waiting") == true)
        #expect(world.metric(0, "waits_refused_total") == 1)
        #expect(world.task(0, .get("/api/tasks/t"), as: 4)?.status == 200, "it need not wait")
        #expect(world.task(0, .post("/api/bus/mailbox/ada/take?wait_ms=1000"), as: 5) == nil)
        world.feed(.requestAbandoned(RequestID(100)), [], to: 0)
        #expect(world.task(0, longPoll, as: 6) == nil && waiting() == most)
    }

    @Test("An abandoned request is forgotten and gets no response")
    mutating func abandoned() {
        for id: UInt64 in [3, 4] { world.begin(longPoll, at: 0, id: id) }
        world.feed(.requestAbandoned(RequestID(3)), [], to: 0)
        #expect(waiting() == 1)
        cancelTask()
        #expect(world.responses(0, to: 4).map { $0.object["status"] as? String } == ["cancelled"])
        world.run(milliseconds: 61_000)
        #expect(world.responses(0, to: 3).isEmpty && world.responses(0, to: 4).count == 1 && waiting() == 0)
    }

    @Test("A client that closes its side gets the current state at once")
    mutating func closing() {
        for id: UInt64 in [3, 4] { world.begin(longPoll, at: 0, id: id) }
        world.feed(.requestClosing(RequestID(3)), [], to: 0)
        world.run(milliseconds: 1)
        #expect(world.responses(0, to: 3).map { $0.object["status"] as? String } == ["open"])
        #expect(world.responses(0, to: 4).isEmpty && waiting() == 1)
        cancelTask()
        #expect(world.responses(0, to: 3).count == 1 && world.responses(0, to: 4).count == 1)
    }

    @Test("A node that stops responds to each waiting request once", arguments: [true, false])
    mutating func stopping(leaves: Bool) {
        for id: UInt64 in [3, 4] { world.begin(longPoll, at: 0, id: id) }
        if leaves { world.feed(.leave, [], to: 0) } else { world.takeNewID(0) }
        let reason = leaves ? "this node is leaving the cluster" : "this node takes a new id"
        for id: UInt64 in [3, 4] {
            let answers = world.responses(0, to: id)
            #expect(answers.map(\.status) == [503] && answers.allSatisfy { $0.message.contains(reason) }, "\(answers)")
        }
        #expect(waiting() == 0)
    }
}
