import Gossip
import Testing

@testable import Engine
@testable import Simulate

/// A write history and two observers to which a test delivers events by hand, in order to provoke each violation.
private struct Fixture {
    var writeHistory = WriteHistory()
    var deliveries = DeliveryInvariants()
    /// The observer at the node that writes log 1, and the observer at another node.
    let origin = Session(id: SessionID(1), node: 0, life: 1, filter: nil, openedAfter: 0)
    let other = Session(id: SessionID(2), node: 1, life: 1, filter: nil, openedAfter: 0)

    init() {
        var rng = SeededRandom(seed: 7)
        for scope in ["ui.form", "ui.form", "api.auth"] {
            _ = writeHistory.add(PostedEvent(key: PostedID(&rng), scope: scope, parents: [], body: [], otherBody: nil))
        }
        deliveries.origins[1] = origin
    }

    mutating func show(_ place: Int, log: UInt64 = 1, sequence: UInt64, to session: Session) -> String? {
        let observed = ObservedEvent(key: writeHistory[place].key, replica: log, sequence: sequence, stamp: sequence)
        let observer = session.node == 0 ? origin : other
        return deliveries.shown(observed, place: place, to: session, observer: observer, writeHistory)?.invariant
    }
}

@Suite("Invariants that are checked at every step")
struct DeliveryInvariantsTests {
    @Test("Events in order, each once, violate nothing")
    func calm() {
        var fixture = Fixture()
        for place in 0..<3 {
            #expect(fixture.show(place, sequence: UInt64(place) + 1, to: fixture.origin) == nil)
            #expect(fixture.show(place, sequence: UInt64(place) + 1, to: fixture.other) == nil)
        }
    }

    @Test("The same event twice is noticed, even from another log")
    func twice() {
        var fixture = Fixture()
        #expect(fixture.show(0, sequence: 1, to: fixture.other) == nil)
        #expect(fixture.show(0, log: 2, sequence: 9, to: fixture.other) == "no subscriber sees an event twice")
    }

    @Test("After a restart, only a report beyond the deduplication window is a new event", arguments: [true, false])
    func secondReportAfterRestart(wasDelivered: Bool) {
        var fixture = Fixture()
        let first = ObservedEvent(key: fixture.writeHistory[0].key, replica: 2, sequence: 1, stamp: 1)
        let previous = Session(id: SessionID(3), node: 1, life: 0, filter: nil, openedAfter: 0)
        if wasDelivered { previous.add(0, first) }
        fixture.other.recover([(place: 0, observed: first)], after: previous)
        // The fixture uses the sequence number as the stamp.
        let minute: UInt64 = 60_000 << 16
        let twice = "no subscriber sees an event twice"
        #expect(fixture.show(0, log: 3, sequence: 9 * minute, to: fixture.other) == twice)
        #expect(fixture.show(0, log: 4, sequence: 60 * minute, to: fixture.other) == nil)
        #expect(fixture.show(0, log: 4, sequence: 60 * minute, to: fixture.other) == twice)
    }

    @Test("A log out of order is noticed")
    func order() {
        var fixture = Fixture()
        #expect(fixture.show(1, sequence: 2, to: fixture.other) == nil)
        #expect(fixture.show(0, sequence: 1, to: fixture.other) == "seq rises per replica for each subscriber")
        #expect(fixture.show(0, sequence: 2, to: fixture.other) == "seq rises per replica for each subscriber")
    }

    @Test("An effect without its cause is noticed")
    func causes() {
        var fixture = Fixture()
        #expect(fixture.show(0, log: 2, sequence: 5, to: fixture.origin) == nil)
        #expect(fixture.show(1, sequence: 6, to: fixture.origin) == nil)
        #expect(fixture.show(1, sequence: 6, to: fixture.other) == "causes come before effects")
        #expect(fixture.show(0, log: 2, sequence: 5, to: fixture.other) == nil)
        #expect(fixture.show(1, sequence: 6, to: fixture.other) == nil)
    }

    @Test("A stamp below one that its node had seen is noticed")
    func stamps() {
        var fixture = Fixture()
        #expect(fixture.show(0, log: 2, sequence: 5, to: fixture.origin) == nil)
        #expect(
            fixture.show(1, sequence: 5, to: fixture.origin)
                == "a node's new stamps are higher than all stamps that it has seen")
        #expect(fixture.show(1, sequence: 6, to: fixture.origin) == nil)
    }

    @Test("An event accepted with 201 must be new and in the node's own log")
    func taken() {
        var fixture = Fixture()
        #expect(fixture.show(0, sequence: 3, to: fixture.origin) == nil)
        func taken(log: UInt64, sequence: UInt64) -> Bool {
            let observed = ObservedEvent(key: fixture.writeHistory[0].key, replica: log, sequence: sequence, stamp: 3)
            return fixture.deliveries.taken(observed, by: 1, observer: fixture.origin) == nil
        }
        #expect(taken(log: 1, sequence: 3))
        #expect(!taken(log: 1, sequence: 4))
        #expect(!taken(log: 2, sequence: 3))
    }

    @Test("A late or filtered subscriber may miss a cause")
    func latecomers() {
        var fixture = Fixture()
        #expect(fixture.show(0, log: 2, sequence: 5, to: fixture.origin) == nil)
        #expect(fixture.show(2, sequence: 6, to: fixture.origin) == nil)
        #expect(fixture.show(0, log: 2, sequence: 5, to: fixture.other) == nil)
        let late = Session(id: SessionID(3), node: 1, life: 1, filter: nil, openedAfter: 1)
        let picky = Session(id: SessionID(4), node: 1, life: 1, filter: "api.>", openedAfter: 0)
        let early = Session(id: SessionID(5), node: 1, life: 1, filter: nil, openedAfter: 0)
        #expect(fixture.show(2, sequence: 6, to: late) == nil)
        #expect(fixture.show(2, sequence: 6, to: picky) == nil)
        #expect(fixture.show(2, sequence: 6, to: early) == "causes come before effects")
    }

    @Test("An event that the filter excludes is noticed")
    func filters() {
        var fixture = Fixture()
        let picky = Session(id: SessionID(3), node: 1, life: 1, filter: "api.>", openedAfter: 0)
        #expect(fixture.show(0, sequence: 1, to: picky) == "a subscriber receives only matching events")
        #expect(fixture.show(2, sequence: 2, to: picky) == nil)
    }

    @Test(
        "Filters by scope",
        arguments: [
            ("ui.>", "ui.form", true), ("ui.>", "ui.form.x", true), ("ui.>", "ui", false), ("ui.>", "uix.form", false),
            ("ui.>", "ui.", false), ("ui.form", "ui.form", true), ("ui.form", "ui.form.x", false),
        ])
    func wants(filter: String, scope: String, expected: Bool) {
        let session = Session(id: SessionID(1), node: 0, life: 1, filter: filter, openedAfter: 0)
        #expect(session.wants(scope) == expected)
    }
}
