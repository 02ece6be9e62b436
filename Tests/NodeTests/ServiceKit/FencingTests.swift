import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import ServiceKit

private let ada = ReplicaID(0xa)
private let bob = ReplicaID(0xb)
private let cyd = ReplicaID(0xc)

private func token(_ term: Int, _ counter: Int) -> FencingToken { FencingToken(rawValue: term << 32 | counter)! }

/// A minimal lease: a holder and an expiry time.
private struct Held: FencedDecision {
    let node: ReplicaID
    let token: FencingToken
    var seen = SeenTokens()
    var untilMs: UInt64 = 100
    var isProposal = false
    var agent: Name = "x"
    var revision = 0
    var ending: Ending?
    var confirmed: GrantVersion?
    var atMs: UInt64 = 0
    func holds(at nowMs: UInt64) -> Bool { nowMs < untilMs }
}

@Suite("Fencing tokens, and the decisions of several nodes")
struct FencingTests {
    @Test("Tokens increase with each grant, and their term increases when the coordinator changes")
    func tokens() {
        let rows: [(highest: (token: FencingToken, node: ReplicaID)?, me: ReplicaID, next: FencingToken)] = [
            (nil, ada, token(1, 1)), ((token(1, 1), ada), ada, token(1, 2)), ((token(1, 7), ada), bob, token(2, 1)),
            ((token(2, 1), bob), ada, token(3, 1)), ((token(1, 1 << 32 - 1), ada), ada, token(2, 1)),
        ]
        for row in rows {
            let next = FencingToken.next(after: row.highest, by: row.me)
            #expect(next == row.next)
            #expect(row.highest.map { $0.token < next } ?? true)
        }
        let last = FencingToken(rawValue: 1 << 53 - 1)!
        #expect(
            FencingToken.next(after: (last, ada), by: bob) == last, "a number that JSON readers keep, whatever comes")
        for wrong in [0, -1, 1 << 53] { #expect(FencingToken(rawValue: wrong) == nil) }
        for wrong: JSONValue in [.null, .string("1"), .number("1.5"), .number("1e300"), .number("0")] {
            #expect(throws: NodeError.self) { try FencingToken(json: wrong) }
        }
    }

    @Test("The highest token wins, and the higher node id breaks a tie")
    func highest() {
        #expect([Held]().highest == nil)
        #expect([Held(node: ada, token: token(1, 5)), Held(node: bob, token: token(2, 1))].highest?.node == bob)
        #expect([Held(node: bob, token: token(2, 1)), Held(node: ada, token: token(2, 1))].highest?.node == bob)
    }

    @Test("A grant is superseded if it is still valid under a lower token and the winning grant has not seen it")
    func superseded() {
        var knows = SeenTokens()
        knows[ada] = token(1, 5)
        let low = Held(node: ada, token: token(1, 5))
        let newer = Held(node: ada, token: token(1, 6))
        let blind = Held(node: bob, token: token(2, 1))
        let knowing = Held(node: bob, token: token(2, 1), seen: knows)
        #expect([low, blind].superseded(at: 50).map(\.node) == [ada])
        #expect([low, blind].superseded(at: 100).isEmpty, "its time is over")
        #expect([low, knowing].superseded(at: 50).isEmpty, "it was taken account of")
        #expect([newer, knowing].superseded(at: 50).map(\.node) == [ada], "it was granted since")
    }

    @Test("The next coordinator marks all grants as seen, except superseded ones that are not yet revoked")
    func seen() throws {
        let all = [Held(node: ada, token: token(1, 5)), Held(node: bob, token: token(2, 1))]
        let seen = all.seen(by: cyd, at: 50)
        #expect(seen[bob] == token(2, 1) && seen[ada] == nil && seen[cyd] == nil)
        let next = Held(node: cyd, token: token(3, 1), seen: seen)
        #expect((all + [next]).superseded(at: 50).map(\.node) == [ada], "still to be revoked")
        #expect(all.seen(by: cyd, at: 100)[ada] == token(1, 5))
        #expect(try SeenTokens(json: seen.json) == seen)
    }

    @Test("Timers fire in order at the time first computed, and a document's latest deadline applies")
    func timers() {
        func at(_ ms: UInt64) -> Instant { Instant(milliseconds: ms) }
        var timers = LeaseTimers()
        timers.set("1", dueMs: 5_100, nowMs: 5_000, now: at(0))
        timers.set("2", dueMs: 5_050, nowMs: 5_000, now: at(0))
        timers.set("3", dueMs: 4_000, nowMs: 5_000, now: at(0))
        #expect(timers.wake == at(0), "what is over is due at once")
        #expect(timers.pop(at(0))?.key == "3" && timers.pop(at(0)) == nil)
        // A jump of the wall clock does not move a timer that is already set.
        timers.set("1", dueMs: 5_100, nowMs: 9_000, now: at(10))
        #expect(timers.wake == at(50))
        timers.set("2", dueMs: 5_500, nowMs: 5_000, now: at(10))
        timers.set("1", dueMs: nil, nowMs: 0, now: at(10))
        #expect(timers.wake == at(510) && timers.count == 1)
        let due = timers.pop(at(600))
        #expect(due?.key == "2" && due?.dueMs == 5_500 && timers.wake == nil && timers.count == 0)
    }

    @Test("A correction of the clock delays no timer, and shortens none to less than a minute")
    func correctedTimers() {
        func firingMs(correctedTo nowMs: UInt64) -> [UInt64] {
            var timers = LeaseTimers()
            for afterMs: UInt64 in [30_000, 600_000, 7_200_000] {
                timers.set("\(afterMs)", dueMs: 9_000_000 + afterMs, nowMs: 9_000_000, now: Instant(milliseconds: 0))
            }
            timers.catchUp(nowMs: nowMs, now: Instant(milliseconds: 0))
            return (0..<3).compactMap { _ in
                defer { _ = timers.pop(Instant(milliseconds: 1 << 30)) }
                return timers.wake?.milliseconds
            }
        }
        #expect(firingMs(correctedTo: 9_000_000 + 3_600_000) == [30_000, 60_000, 3_600_000])
        #expect(firingMs(correctedTo: 9_000_000 - 3_600_000) == [30_000, 600_000, 7_200_000])
    }

    @Test("Of two concurrent proposals the later one counts, and one that has seen the other needs no clock")
    func ballots() {
        let early = Held(node: cyd, token: token(2, 1), isProposal: true, atMs: 1)
        let late = Held(node: ada, token: token(1, 1), isProposal: true, atMs: 2)
        #expect([early, late].highest?.node == ada && [early, late].lastToken?.token == token(2, 1))
        let behind = Held(node: ada, token: token(3, 1), seen: [early].seen(by: ada, at: 0), isProposal: true)
        #expect([early, behind].highest?.node == ada)
    }

    @Test("A node confirms only a proposal that it has made since it last got the majority")
    func mayConfirm() {
        var view = ClusterView(
            me: ada, decides: true, present: [], majority: Majority(reachable: 2, needed: 2), nowMs: 9)
        view.majoritySinceMs = 5
        #expect(view.mayConfirm(Held(node: ada, token: token(1, 1), isProposal: true, atMs: 5)))
        #expect(!view.mayConfirm(Held(node: ada, token: token(1, 1), isProposal: true, atMs: 4)))
        #expect(!view.mayConfirm(Held(node: bob, token: token(1, 1), isProposal: true, atMs: 6)))
    }

    @Test("A proposal is void once another node has decided after it, and a new one begins the next term")
    func proposals() {
        let proposal = Held(node: cyd, token: token(1, 2), isProposal: true)
        let grant = Held(node: ada, token: token(1, 1), atMs: 1)
        #expect([proposal, grant].highest?.node == ada && [proposal, grant].superseded(at: 0).isEmpty)
        #expect([Held(node: cyd, token: token(2, 1), isProposal: true, atMs: 2), grant].highest?.node == cyd)
        #expect([grant].proposalToken(token(1, 2), by: cyd) == token(2, 1))
        #expect([grant].proposalToken(token(1, 2), by: ada) == token(1, 2))
    }

    @Test("A decision made before another node's confirmation neither replaces that grant nor voids its renewal")
    func confirmations() throws {
        let first = Held(node: ada, token: token(1, 1))
        let seen = [first].seen(by: cyd, at: 0)
        let proposal = Held(node: cyd, token: token(2, 1), seen: seen, isProposal: true)
        let ended = Held(node: cyd, token: token(2, 1), seen: seen, ending: Ending(after: first, lacksMajority: false))
        let renewal = GrantVersion(token: token(1, 1), node: ada, revision: 1)
        let renewed = Held(node: ada, token: token(1, 1), revision: 1, confirmed: renewal)
        let later = [
            renewed, Held(node: ada, token: token(1, 1), isProposal: true, revision: 2, confirmed: renewal),
            Held(
                node: ada, token: token(1, 1), ending: Ending(after: renewed, lacksMajority: false), confirmed: renewal),
        ]
        for one in later {
            #expect([one, proposal].highest?.node == ada && [one, ended].highest?.node == ada)
            #expect([one, proposal].lastToken?.token == token(2, 1))
        }
        let informed = Held(node: cyd, token: token(2, 1), seen: [renewed].seen(by: cyd, at: 0), isProposal: true)
        #expect([renewed, informed].highest?.node == cyd)
        #expect(try GrantVersion(json: renewal.json) == renewal)
    }

    @Test("An ending outranks only the revision that it has read, and voids no proposal without a majority")
    func endings() throws {
        let grant = Held(node: ada, token: token(1, 1))
        let ended = Held(node: cyd, token: token(2, 1), untilMs: 0, ending: Ending(after: grant, lacksMajority: true))
        #expect([grant, ended].highest?.node == cyd)
        let later = [
            Held(node: ada, token: token(1, 1), revision: 1), Held(node: ada, token: token(1, 2)),
            Held(node: ada, token: token(1, 1), isProposal: true, revision: 1),
        ]
        for one in later {
            #expect([one, ended].highest?.node == ada && [one, ended].superseded(at: 0).isEmpty)
            #expect([one, ended].lastToken?.token == token(2, 1))
        }
        #expect(try Ending(json: ended.ending?.json ?? .null) == ended.ending)
    }

    @Test("Each of a thousand constantly rescheduled timers fires once")
    func manyTimers() {
        var timers = LeaseTimers()
        var rng = SeededRandom(seed: 3)
        var last: [Int: UInt64] = [:]
        for _ in 0..<10_000 {
            let (key, due) = (Int(rng.next() % 1_000), 1 + rng.next() % 5_000)
            timers.set("\(key)", dueMs: due, nowMs: 0, now: Instant(milliseconds: 0))
            last[key] = due
        }
        #expect(timers.count == last.count)
        var popped: [Int: UInt64] = [:]
        var before: UInt64 = 0
        while let (key, due) = timers.pop(Instant(milliseconds: 10_000)) {
            #expect(due >= before)
            before = due
            #expect(popped.updateValue(due, forKey: Int(key.text) ?? -1) == nil)
        }
        #expect(popped == last)
    }
}
