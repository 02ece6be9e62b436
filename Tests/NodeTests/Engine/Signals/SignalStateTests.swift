import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON

/// A SEMP event in the scope `ui`, in the form in which a node stores it.
struct StoredEvent {
    let view: EventView, json: [UInt8], stamp: HybridTimestamp

    init(
        _ type: String, _ patterns: [String], value: Double = 0, atMs: UInt64 = 1_000, parents: [String] = []
    ) throws {
        let text = """
            {"type":"\(type)","scope":"ui","trace_id":"t","agent_id":"a","parent_ids":\(parents),"payload":{"value":\(value)}}
            """
        let (request, stamp) = (Array(text.utf8), HybridTimestamp(milliseconds: atMs, replica: ReplicaID(1)))
        let draft = try SEMPDraft(SEMPFields(request.span.bytes), request.span.bytes)
        let acceptance = Acceptance(
            stamp: stamp, sequence: 1, opening: Acceptance.Opening(stamp, wallMs: atMs, origin: []),
            signals: patterns.map { Array($0.utf8) })
        var json: [UInt8] = []
        view = draft.render(request.span.bytes, id: UUID(random: 1, atMs), accepted: acceptance, into: &json)
        (self.json, self.stamp) = (json, stamp)
    }
}

extension SignalState {
    /// The signals after these events.
    init(_ events: [StoredEvent]) {
        self.init(decay: Signal.defaultLambda)
        for event in events { _ = apply(event) }
    }

    fileprivate mutating func apply(_ event: StoredEvent) -> Int {
        apply(event.view, event.json.span.bytes, at: event.stamp)
    }

    fileprivate func strength(_ pattern: String, atMs: UInt64 = 5_000) -> Double? {
        let (scope, pattern) = (Array("ui".utf8), Array(pattern.utf8))
        return map.reading(scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: atMs)?.strength
    }
}

@Suite("The signals of a node")
struct SignalStateTests {
    private let proposal: StoredEvent, reward: StoredEvent

    init() throws {
        proposal = try StoredEvent("proposal", ["a", "b"], atMs: 1_000)
        reward = try StoredEvent("reward", ["a"], value: 0.25, atMs: 2_000)
    }

    @Test("follow the events that name them, in any order of arrival")
    func order() {
        for signals in [SignalState([proposal, reward]), SignalState([reward, proposal])] {
            #expect(signals.strength("a") == 0.6 && signals.strength("b") == 0.3 && signals.strength("c") == nil)
        }
    }

    @Test("grow with a new event, and not when it is applied again")
    func growth() {
        var signals = SignalState([])
        let (first, second) = (signals.apply(proposal), signals.apply(proposal))
        #expect(first > 0 && first == signals.map.byteCount && second == 0)
    }

    @Test("forget a retracted event, even if only its stamp is known")
    func retraction() {
        var (held, dropped) = (SignalState([proposal, reward]), SignalState([proposal, reward]))
        held.retract(reward.view, reward.json.span.bytes, at: reward.stamp, mayBeAbsent: false)
        let isResolved = dropped.retract(droppedEventAt: reward.stamp)
        #expect(held.strength("a") == 0.3 && dropped.strength("a") == 0.3 && isResolved)
    }

    @Test("keep their values when they are compacted, and can no longer retract the folded events")
    func compaction() {
        var signals = SignalState([proposal, reward])
        let first = signals.compact(through: reward.stamp.time, atMost: 1)
        let rest = signals.compact(through: 0, atMost: 100)
        #expect(first == (folded: 1, hasMore: true) && rest == (folded: 2, hasMore: false))
        let isResolved = signals.retract(droppedEventAt: reward.stamp)
        #expect(signals.strength("a") == 0.6 && !isResolved)
    }

    @Test("are deleted once they have faded, and then count for no owner")
    func expiry() {
        var signals = SignalState([])
        let (ada, bytes) = (Owner(subject: "ada", isAuthenticated: true), signals.apply(proposal))
        signals.growth.add(bytes, to: ada, atMs: 1_000)
        #expect(signals.byteCount(of: ada) == bytes)
        _ = signals.compact(through: (120 * Signal.tickMs) << 16, atMost: 100)
        #expect(signals.map.count == 0 && signals.byteCount(of: ada) == 0)
    }

    @Test("count for their owner in the current and the next window of 90 minutes")
    func windows() {
        var growth = SignalGrowth()
        let ada = Owner(subject: "ada", isAuthenticated: true)
        growth.add(100, to: ada, atMs: 0)
        growth.add(100, to: .operator, atMs: 0)
        growth.advance(toMs: 179 * 60_000)
        #expect(growth.byOwner == [ada: 100])
        growth.advance(toMs: 180 * 60_000)
        #expect(growth.byOwner.isEmpty)
    }

    @Test("have a digest that shows a peer the minutes in which they differ")
    func digest() throws {
        let late = try StoredEvent("reward", ["b"], value: 0.1, atMs: 3 * Signal.tickMs)
        let (mine, theirs) = (SignalState([proposal, late]), SignalState([proposal]))
        var bytes: [UInt8] = []
        SignalDigest(mine.map).encode(into: &bytes)
        var cursor = ByteCursor(bytes.span.bytes)
        let received = try SignalDigest(&cursor, bytes.span.bytes)
        #expect(received.minutes(differingFrom: theirs.map) == [3])
        #expect(received.minutes(differingFrom: mine.map).isEmpty)
    }
}
