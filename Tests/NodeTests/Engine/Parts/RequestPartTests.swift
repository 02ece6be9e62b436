import CRDT
import Testing

@testable import Engine
@testable import Gossip
@testable import JSON

@Suite("The parts that serve clients")
struct RequestPartTests {
    private let bench = KernelBench()

    @Test("A single node refuses a level that it can never reach, and waits for nobody by default")
    func acknowledgements() throws {
        var acks = Acknowledgements()
        #expect(try bench.step { kernel, _ in try acks.goal(of: .standard, &kernel) } == nil)
        #expect(bench.refusal { kernel, _ in _ = try acks.goal(of: .memory(2), &kernel) }?.status == 409)
        #expect(bench.counters.ackRefused == 1)
    }

    @Test("A deferred response keeps its caller until it is sent")
    func responses() {
        var responses = Responses()
        bench.step { kernel, _ in responses.deferReply(RequestID(1), nil, UnmetToken(), after: 0, kernel) }
        #expect(responses.caller(ofRequest: RequestID(1)).isOperator)
        bench.step { kernel, reaction in
            kernel.refuse(RequestID(1), .catchingUp, &reaction)
            responses.completeRefusal(RequestID(1), &reaction)
        }
        #expect(!responses.caller(ofRequest: RequestID(1)).isOperator)
    }

    @Test("A request with a token waits until the log has that entry")
    func tokens() throws {
        var (waits, acks, reading) = (TokenWaits(), Acknowledgements(), ReadPosition())
        let token = CompactVector(ReplicaID(1), sequence: 1)
        let admission = bench.step {
            waits.admit(
                RequestID(1), RequestTraits(.read), after: token, .local, bodyBytes: 0, &acks, &reading, &$0, &$1)
        }
        guard case .wait = admission else { throw NodeError.invalid("the request has not waited") }
        #expect(bench.step { waits.nextWaiter(&reading, &$0, &$1)?.id } == nil)
        try bench.post(topic: "a")
        #expect(bench.step { waits.nextWaiter(&reading, &$0, &$1)?.id } == RequestID(1))
        #expect(reading.vector[ReplicaID(1)] == 1)
    }

    @Test("The intake recognizes an event by its id, and refuses another one with that id")
    func intake() throws {
        let position = try bench.post(topic: "a")
        let id = try #require(JSONValue(bench.event(at: position))["id"]?.string)
        func repeated(type: String) throws -> Int? {
            let request = Array(#"{"id":"\#(id)","topic":"a","type":"\#(type)","source":"ada","data":{}}"#.utf8)
            return try bench.step { kernel, reaction in
                let draft = try BusDraft(BusFields(request.span.bytes, isStored: true), request.span.bytes)
                return try EventIntake().repeated(draft, request.span.bytes, RetainedEvents(), &kernel, reaction)?
                    .position
            }
        }
        #expect(try repeated(type: "t") == position)
        #expect(throws: NodeError.self) { try repeated(type: "other") }
    }

    @Test("The memory of a node's other cores counts towards its limit")
    func quotas() {
        var quotas = QuotaState()
        func status() -> UInt16? {
            bench.refusal { kernel, _ in
                try quotas.checkMemory(isEnding: false, Learning(SignalState(decay: 0.95)), kernel)
            }?.status
        }
        #expect(status() == nil)
        quotas.setNeighbourBytes(bench.kernel.settings.documentsBytes, ofBlobs: 0)
        #expect(status() == 507)
    }

    @Test("An event is delivered only if a subscription matches it")
    func delivery() throws {
        var (delivery, sessions, effects) = (Delivery(), Sessions(), [Effect]())
        sessions.open(SessionID(1), .webSocket, agent: nil, by: bench.kernel.currentRequest.caller, into: &effects)
        try sessions.subscribe(
            SessionID(1), [Filter(scope: nil, topic: "a.>")], wantsCursors: false, resume: nil, into: &effects)
        let frames = try ["a.b", "b.b"].map { topic in
            let position = try bench.post(topic: topic)
            let json = bench.event(at: position)
            let parsed = EventView(json.span.bytes)
            let view = try #require(parsed)
            bench.step { delivery.deliver(view, json.span.bytes, at: position, sessions, &$0, &$1) }
            return bench.output.list.count
        }
        #expect(frames == [1, 0])
    }

    @Test("A peer's live event is dropped if it is a copy, or if a later one has overtaken it")
    func liveTopics() {
        var live = LiveTopics()
        live.linked(KernelBench.peer, nonce: 1)
        let delivered = [(1, 2), (2, 1), (1, 3), (3, 4)].map { (id: UInt64, number: UInt64) in
            live.receive(EventKey(UUID(high: 0, low: id), addressHash: 0), number: number, from: KernelBench.peer)
        }
        #expect(delivered == [true, false, false, true])
    }
}
