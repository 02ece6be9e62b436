import Gossip
import NodeCore
import Testing

@testable import Engine
@testable import Simulate

private let ids = [
    "00000000-0000-4000-8000-000000000001", "00000000-0000-4000-8000-000000000002",
    "00000000-0000-4000-8000-000000000003",
]
/// A time on a minute boundary, in milliseconds since the Unix epoch.
private let minute: UInt64 = 29_453_760 * 60_000

/// Three stored events, newest first, as a node lists them: a proposal, a reward two minutes later, a penalty.
private func list(
    _ kept: [Int] = [2, 1, 0], value: String = "0.2", agent: String = "ada"
) -> [UInt8] {
    let events = [
        event(0, at: minute, type: "proposal", payload: #""action":"p""#, agent: agent),
        event(1, at: minute + 120_000, type: "reward", payload: #""value":\#(value),"α":1.5,"pattern":"p""#),
        event(2, at: minute + 120_001, type: "penalty", payload: #""value":-0.1,"pattern":"p""#),
    ]
    return Array("[\(kept.map { events[$0] }.joined(separator: ","))]".utf8)
}

private func event(_ number: Int, at ms: UInt64, type: String, payload: String, agent: String = "ada") -> String {
    let stamp = "0" + String(ms << 16, radix: 16) + "-0000000000000001"
    return #"{"id":"\#(ids[number])","type":"\#(type)","scope":"s","agent_id":"\#(agent)","payload":{\#(payload)},"#
        + #""stamp":"\#(stamp)","signals":["p"],"replica":"0000000000000001","seq":\#(number + 1)}"#
}

private func finalState(_ node: Int, _ pages: [[UInt8]], signals: String = "[]") -> FinalState {
    FinalState(node: node, life: 1, pages: pages, signals: [(minute + 130_000, Array(signals.utf8))], graph: [])
}

private func signal(_ strength: Double) -> String {
    #"[{"id":"s/p","scope":"s","pattern":"p","strength":\#(strength),"last_updated":"","alpha":1.2,"lambda":0.95}]"#
}

private func invariant(_ body: () throws(Violation) -> Void) -> String? {
    do throws(Violation) { try body() } catch { return error.invariant }
    return nil
}

@Suite("Invariants that are checked at the end of a run")
struct FinalStateInvariantsTests {
    /// The initial 0.3 after two decay steps, plus the reward of 0.2 × 1.5, minus the penalty of 0.1.
    let strength = 0.3 * 0.95 * 0.95 + 0.2 * 1.5 - 0.1

    func writeHistory(acknowledged: [Int]) -> WriteHistory {
        var writeHistory = WriteHistory()
        for (number, id) in ids.enumerated() {
            let type = ["proposal", "reward", "penalty"][number]
            let body = Array(#"{"id":"\#(id)","type":"\#(type)","scope":"s","agent_id":"ada"}"#.utf8)
            let place = writeHistory.add(
                PostedEvent(key: PostedID(text: id)!, scope: "s", parents: [], body: body, otherBody: nil))
            if acknowledged.contains(number) { writeHistory[place].acknowledgements = [.init(node: 0, history: 1)] }
        }
        return writeHistory
    }

    @Test("Equal lists agree; a changed byte and a shorter list do not")
    func agree() {
        let honest = finalState(0, [list()])
        #expect(
            invariant { () throws(Violation) in
                try FinalStateInvariants.agree([honest, finalState(1, [list()])], keepAll: true)
            }
                == nil)
        for liar in [
            finalState(1, [list(agent: "bob")]), finalState(1, [list([2, 1])]), finalState(1, [list(), [0x5b, 0x5d]]),
        ] {
            #expect(
                invariant { () throws(Violation) in try FinalStateInvariants.agree([honest, liar], keepAll: true) }
                    == "all nodes return identical event lists")
        }
        let other = finalState(1, [list()], signals: signal(0.3))
        #expect(
            invariant { () throws(Violation) in try FinalStateInvariants.agree([honest, other], keepAll: true) }
                == "all nodes return identical signals")
    }

    @Test("An event listed twice, or out of order, is noticed")
    func lists() {
        #expect(
            invariant { () throws(Violation) in _ = try FinalStateInvariants.events(finalState(0, [list()])) } == nil)
        #expect(
            invariant { () throws(Violation) in _ = try FinalStateInvariants.events(finalState(0, [list(), list([0])]))
            }
                == "no event is listed twice")
        #expect(
            invariant { () throws(Violation) in _ = try FinalStateInvariants.events(finalState(0, [list([1, 2, 0])])) }
                == "events are listed newest first")
    }

    @Test("A dropped event is noticed if a survivor acknowledged it, and only then")
    func lost() throws {
        let events = try FinalStateInvariants.events(finalState(0, [list([2, 0])]))
        func check(_ acknowledged: [Int], survives: Bool) -> String? {
            invariant { () throws(Violation) in
                try FinalStateInvariants.checkNoLoss(events, writeHistory: writeHistory(acknowledged: acknowledged)) {
                    _ in survives
                }
            }
        }
        #expect(check([0, 1, 2], survives: true) == "no acknowledged event is lost")
        #expect(check([0, 1, 2], survives: false) == nil)
        #expect(check([0, 2], survives: true) == nil)
    }

    @Test("An event that differs from the posted one is noticed")
    func changed() throws {
        let events = try FinalStateInvariants.events(finalState(0, [list(agent: "eve")]))
        #expect(
            invariant { () throws(Violation) in
                try FinalStateInvariants.checkNoLoss(events, writeHistory: writeHistory(acknowledged: [])) { _ in true }
            } == "a stored event matches its post")
    }

    @Test("The oracle applies the specified formulas, and a strength that is off by one bit is noticed")
    func oracle() throws {
        let events = try FinalStateInvariants.events(finalState(0, [list()]))
        func check(_ response: String) -> String? {
            invariant { () throws(Violation) in
                try FinalStateInvariants.checkSignals(events, finalState(0, [], signals: response), decay: 0.95)
            }
        }
        let broken = "signals equal those of a single broker"
        #expect(check(signal(strength)) == nil)
        #expect(check(signal(strength.nextUp)) == broken)
        #expect(check("[]") == broken)
        #expect(check(signal(strength).replacing(#""pattern":"p""#, with: #""pattern":"q""#)) == broken)
    }

    @Test("A reading includes the operations up to its time, decays, and is gone below 0.01")
    func fading() throws {
        let oracle = try Oracle(try FinalStateInvariants.events(finalState(0, [list()])))
        let key = Oracle.Key(scope: "s", pattern: "p")
        func strength(_ ms: UInt64) -> Double? { oracle.readings(at: minute + ms, decay: 0.95)[key]?.strength }
        #expect(strength(0) == 0.3)
        #expect(strength(59_999) == 0.3)
        #expect(strength(60_000) == 0.3 * 0.95)
        #expect(strength(120_000) == 0.3 * 0.95 * 0.95 + 0.2 * 1.5)
        #expect(strength(120_001) == self.strength)
        #expect(strength(120_000 + 80 * 60_000) == nil)
        #expect(oracle.readings(at: minute - 1, decay: 0.95).isEmpty)
    }

    @Test("A subscriber that missed an event, or saw the wrong order, is noticed")
    func subscribers() {
        let writeHistory = writeHistory(acknowledged: [])
        let observer = Session(id: SessionID(1), node: 0, life: 1, filter: nil, openedAfter: 0)
        observer.shown = [0, 1, 2]
        func check(_ shown: [Int], openedAfter: Int) -> String? {
            let session = Session(id: SessionID(2), node: 0, life: 1, filter: nil, openedAfter: openedAfter)
            session.shown = shown
            session.place = Dictionary(uniqueKeysWithValues: shown.enumerated().map { ($1, $0) })
            return invariant { () throws(Violation) in
                try FinalStateInvariants.checkDeliveredOnce(session, observer: observer, writeHistory: writeHistory)
            }
        }
        #expect(check([0, 1, 2], openedAfter: 0) == nil)
        #expect(check([1, 2], openedAfter: 1) == nil)
        for shown in [[0, 2], [0, 2, 1], []] {
            #expect(check(shown, openedAfter: 0) == "every subscriber receives each matching event exactly once")
        }
    }
}

@Suite("Conditions that must eventually hold")
struct MembershipInvariantsTests {
    func members(_ states: [String]) throws -> [MemberView] {
        let members = states.enumerated().map { #"{"name":"n\#($0)","replica":"\#($0)","state":"\#($1)","read":{}}"# }
        return try MembershipInvariants.memberViews(Array(#"{"members":[\#(members.joined(separator: ","))]}"#.utf8))
    }

    @Test("Exactly the running members must be seen as alive")
    func trust() throws {
        #expect(
            MembershipInvariants.membershipMismatch(try members(["alive", "alive"]), living: ["0", "1"], at: 0) == nil)
        #expect(MembershipInvariants.membershipMismatch(try members(["alive", "dead"]), living: ["0"], at: 0) == nil)
        #expect(
            MembershipInvariants.membershipMismatch(try members(["alive", "dead"]), living: ["0", "1"], at: 0) != nil)
        #expect(MembershipInvariants.membershipMismatch(try members(["alive", "alive"]), living: ["0"], at: 0) != nil)
        #expect(MembershipInvariants.membershipMismatch(try members(["alive"]), living: ["0", "1"], at: 0) != nil)
    }

    @Test("An accusation of a live member is noticed, and one of a dead member is not")
    func accusations() throws {
        let memberViews = try members(["alive", "suspect", "dead"])
        #expect(MembershipInvariants.accusation(memberViews, living: ["0"], at: 0) == nil)
        #expect(
            MembershipInvariants.accusation(memberViews, living: ["0", "1"], at: 0) == "node 0 calls n1 (1) suspect")
    }
}
