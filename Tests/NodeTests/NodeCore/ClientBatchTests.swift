import CRDT
import Gossip
import Testing

@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

@Suite("Requests that arrive in one batch")
struct ClientBatchTests {
    private static func event(_ number: Int, _ payload: String = "{}", type: String = "test") -> String {
        #"{"id":"\#(id(number))","type":"\#(type)","scope":"s","trace_id":"t","agent_id":"a","payload":\#(payload)}"#
    }

    /// New events of both kinds, a refusal, a repetition, a conflict, a list, and a reward for a signal of the same batch.
    private static let bodies = [
        event(1, #"{"pattern":"p"}"#), "{", event(1, #"{"pattern":"p"}"#), event(1), "[\(event(2)),\(event(3))]",
        #"{"topic":"a.b","type":"t","source":"s"}"#, event(4, #"{"value":1}"#, type: "reward"),
    ]

    private static func post(_ bodies: [String], ack: AckLevel = .local, in world: inout NodeWorld) {
        world.feed(
            batch: bodies.map { (.request(RequestID(7), .post("/api/events"), by: .local, ack: ack), $0) }, to: 0)
    }

    /// The number of frames that a batch of posts sends to the peer.
    private static func frames(forPosts count: Int, ack: AckLevel = .local) -> Int {
        let world = pair()
        var effects = Effects()
        let body = Array(#"{"topic":"a","type":"t","source":"s"}"#.utf8)
        for _ in 0..<count {
            let post = NodeCore.Input.request(RequestID(7), .post("/api/events"), by: .local, ack: ack)
            world.nodes[0].core.add(post, body.span.bytes, now: world.now, into: &effects)
        }
        world.nodes[0].core.handle(.backgroundWork, RawSpan(), now: world.now, into: &effects)
        return effects.list.count { if case .write = $0 { true } else { false } }
    }

    private static func pair(logBytes: Int = 1 << 30) -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [0, 0], logBytes: logBytes)
        world.link(0, 1)
        for i in 0...1 { world.open(1, at: i) }
        return world
    }

    @Test("are answered, delivered and replicated as if they had arrived one by one")
    func likeSingles() {
        var (single, batch) = (Self.pair(), Self.pair())
        for body in Self.bodies {
            single.feed(.request(RequestID(7), .post("/api/events"), by: .local), Array(body.utf8), to: 0)
        }
        Self.post(Self.bodies, in: &batch)
        single.deliver()
        batch.deliver()
        #expect(batch.responses(0).map(\.status) == [201, 400, 200, 409, 200, 201, 201])
        #expect(batch.responses(0).map { [$0.text, $0.clock] } == single.responses(0).map { [$0.text, $0.clock] })
        #expect(batch.received == single.received)
        // The digest covers the marks that join the entries of one request.
        #expect(batch.nodes[1].engine.kernel.cluster.log.digest == single.nodes[0].engine.kernel.cluster.log.digest)
    }

    @Test("go to a peer in one frame after the first, up to the limit of a batch")
    func oneFrame() {
        #expect([1, 2, 20, 256, 258].map { Self.frames(forPosts: $0) } == [1, 2, 2, 2, 4])
    }

    @Test("get their responses in order if they wait for a peer, also across batches")
    func acknowledgedInOrder() {
        var (plain, acked) = (Self.pair(), Self.pair())
        Self.post(Self.bodies + ["{"], in: &plain)
        acked.silent = [1]
        Self.post(Self.bodies, ack: .memory(2), in: &acked)
        Self.post(["{"], ack: .memory(2), in: &acked)
        #expect(acked.responses(0).isEmpty)
        acked.silent = []
        acked.deliver()
        #expect(acked.responses(0).map(\.status) == [201, 400, 200, 409, 200, 201, 201, 400])
        #expect(acked.responses(0).map(\.ack) == ["mem:2", "", "mem:2", "", "mem:2", "mem:2", "mem:2", ""])
        #expect(acked.responses(0).map(\.clock) == plain.responses(0).map(\.clock))
        #expect(acked.metric(0, "ack_waiting_bytes") == 0)
    }

    @Test("time out in order, and a repeated event that the peer has does not overtake them")
    func timedOutInOrder() {
        var world = Self.pair()
        Self.post([Self.event(1)], ack: .memory(2), in: &world)
        world.deliver()
        world.silent = [1]
        Self.post([Self.event(2), Self.event(1), "{", Self.event(3)], ack: .memory(2), in: &world)
        #expect(world.responses(0).map(\.status) == [201])
        world.tick(0, afterMs: 5_000)
        #expect(world.responses(0).map(\.status) == [201, 504, 200, 400, 504])
    }

    @Test("of any route see the earlier ones, and report whether another may follow")
    func mixedRoutes() {
        var world = Self.pair()
        let (id, key) = (RequestID(7), "/api/context/global/k" as URLText)
        let unknown = CompactVector(ReplicaID(0xabab), sequence: 1)
        let progress = world.feed(
            batch: [
                (.request(id, .post("/api/events"), by: .local), Self.event(1)),
                (.request(id, .put(key), by: .local), #"{"value":42}"#), (.request(id, .get(key), by: .local), ""),
                (.request(id, .put(key), by: .local, ack: .memory(2)), #"{"value":43}"#),
                (.request(id, .post("/api/events"), by: .local, ack: .memory(2)), "{"),
                (.request(id, .post("/api/events"), by: .local, after: unknown, ack: .memory(2)), Self.event(2)),
            ], to: 0)
        #expect(progress.map { $0 == .unanswered } == [false, false, false, false, false, true])
        #expect(world.responses(0).count == 3)
        #expect(world.responses(0).last?.text.contains(#""value":42"#) == true)
        #expect(progress[2] == .answered(bytes: world.responses(0).last?.text.utf8.count ?? 0))
    }

    @Test("do not overtake a write that waits for its level after waiting for their clock")
    func lateReply() {
        var world = Self.pair()
        world.silent = [1]
        let (id, unknown) = (RequestID(7), CompactVector(ReplicaID(0xabab), sequence: 1))
        world.tamper(0) {
            ($0.engine.kernel.settings.clockWaitMs, $0.engine.kernel.settings.ackTimeoutMs) = (100, 1_000)
        }
        world.feed(
            batch: [
                (.request(id, .post("/api/events"), by: .local, ack: .memory(2)), Self.event(1)),
                (.request(id, .post("/api/events"), by: .local, after: unknown, ack: .memory(2)), "{"),
            ], to: 0)
        world.tick(0, afterMs: 200)
        #expect(world.responses(0).isEmpty)
        world.tick(0, afterMs: 1_000)
        #expect(world.responses(0).map(\.status) == [504, 400])
    }

    @Test("leave no responses behind if their client disconnects")
    func abandoned() {
        var world = Self.pair()
        world.silent = [1]
        Self.post([Self.event(1), "{"], ack: .memory(2), in: &world)
        world.feed(.requestAbandoned(RequestID(7)), [], to: 0)
        #expect(world.metric(0, "ack_waiting_bytes") == 0)
        world.silent = []
        world.deliver()
        #expect(world.responses(0).isEmpty)
    }

    @Test("share one confirmation request after the first")
    func oneConfirmation() {
        #expect(Self.frames(forPosts: 20, ack: .memory(2)) == 4, "twice the request and the entries")
    }

    @Test("leave the lists readable if the log drops entries and all of them are refused")
    func refusedAtFullLog() {
        var world = NodeWorld(logBytes: 4 << 10)
        Self.post((1...100).map { Self.event($0) }, in: &world)
        Self.post(["{", "{"], in: &world)
        #expect(world.nodes[0].engine.kernel.cluster.log.start > 0)
        let listed = world.send(0, .get("/api/events/scope/s?limit=1000")).list
        #expect(listed.count == world.nodes[0].engine.kernel.entryCount)
    }

    @Test("all reach the peer's subscribers, even if the log keeps less than the batch")
    func shortLog() {
        var world = Self.pair(logBytes: 4 << 10)
        Self.post((1...100).map { Self.event($0) }, in: &world)
        world.deliver()
        #expect(world.delivered(1, at: 1) == (1...100).map(id))
    }
}
