import CRDT
import Soak
import Testing
@testable import Events
@testable import Graph

@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import Mailboxes
@testable import NodeCore
@testable import Queues
@testable import ServiceKit
@testable import SoormaTracker
@testable import Work

private func clock(_ text: String) -> CompactVector? {
    let bytes = Array(text.utf8)
    return try? CompactVector(text: bytes.span.bytes)
}

private let anyEvents = Request.get("/api/events?limit=100")

extension NodeWorld {
    /// Sends a request with a `Hypha-Clock`. Returns nil if the response is still pending.
    fileprivate mutating func send(
        _ i: Int, as request: UInt64 = 7, _ what: Request = anyEvents, after clock: CompactVector?,
        _ body: String = ""
    ) -> TestResponse? {
        feed(.request(RequestID(request), what, by: .local, after: clock), Array(body.utf8), to: i)
    }
}

private let event = #"{"type":"test","scope":"ui","trace_id":"t","agent_id":"a","payload":{"pattern":"p"}}"#

@Suite("Hypha-Clock")
struct ClockTests {
    @Test("is the position of the write in a write's response, and the whole vector in a read's response")
    func given() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        #expect(clock(world.send(0, anyEvents).clock)?.isEmpty == true)
        let first = world.post(0, id: id(1), "test", "{}")
        #expect(clock(first.clock) == CompactVector(ReplicaID(0xa1), sequence: 1))
        #expect(
            clock(world.send(0, .post("/api/graph/nodes"), #"{"type":"idea"}"#).clock)
                == CompactVector(ReplicaID(0xa1), sequence: 2))
        _ = world.post(1, "test", "{}")
        world.link(0, 1)
        let both = clock(world.send(0, anyEvents).clock)
        #expect(both == CompactVector(world.nodes[0].engine.kernel.cluster.log.vector))
        #expect(both?.entries.map(\.sequence) == [2, 1])
        #expect(
            clock(world.send(0, .get("/api/signals")).clock)
                == both)

        // A retry at another node returns the clock of the original entry.
        let again = world.post(1, id: id(1), "test", "{}")
        #expect(again.status == 200 && clock(again.clock) == CompactVector(ReplicaID(0xa1), sequence: 1))
        // A 404 is the result of a read, so it carries a clock. The response to an invalid request does not.
        #expect(clock(world.send(0, .get("/api/events/\(id(99))")).clock) == both)
        #expect(world.post(0, "nonsense", "{}").clock.isEmpty)
        #expect(world.send(0, .get("/api/cluster")).clock.isEmpty)
    }

    @Test("that is covered is answered at once")
    func atOnce() throws {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        let written = clock(world.post(0, id: id(1), "test", "{}").clock)
        world.deliver()
        let given = world.send(1, .get("/api/events/\(id(1))"), after: written)
        let response = try #require(given)
        #expect(response.status == 200 && response.behind.isEmpty && response.lost.isEmpty)
        #expect(world.metric(1, "clock_waits_total") == 0)
    }

    @Test("that is ahead waits until the entry arrives, and is answered once")
    func later() throws {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        let written = clock(world.post(0, id: id(1), "test", "{}").clock)
        #expect(world.send(1, .get("/api/events/\(id(1))"), after: written) == nil)
        #expect(world.send(1, as: 8, .post("/api/events"), after: written, event) == nil)
        #expect(world.metric(1, "clock_waiting") == 2)
        world.deliver()
        let response = try #require(world.responses(1).first)
        #expect(response.status == 200 && response.id == id(1))
        // The new entry causally depends on everything in the client's clock.
        let accepted = try #require(world.responses(1, to: 8).first)
        #expect(accepted.status == 201 && accepted.behind.isEmpty)
        #expect(clock(accepted.clock) == CompactVector(ReplicaID(0xa2), sequence: 1))
        world.tick(1, afterMs: 10_000)
        #expect(world.responses(1).count == 1 && world.responses(1, to: 8).count == 1)
        #expect(world.metric(1, "clock_waiting") == 0)
        #expect(world.metric(1, "clock_waits_total") == 2)
        #expect(world.metric(1, "clock_timeouts_total") == 0)
    }

    @Test("keeps requests waiting at a node that takes a new id, and answers them when the entry arrives")
    func newID() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        let written = clock(world.post(0, id: id(1), "test", "{}").clock)
        #expect(world.send(1, as: 7, .get("/api/events/\(id(1))"), after: written) == nil)
        #expect(world.send(1, as: 8, .post("/api/events"), after: written, event) == nil)
        world.takeNewID(1)
        #expect(world.metric(1, "clock_waiting") == 2)
        world.link(0, 1)
        world.tick(1, afterMs: 60_000)
        #expect(world.responses(1, to: 7).map(\.status) == [200] && world.responses(1, to: 8).map(\.status) == [201])
        #expect(world.metric(1, "clock_waiting") == 0)
    }

    @Test("joined from several responses waits for all of them")
    func joined() throws {
        var world = NodeWorld(clocksAheadMs: [0, 0, 0])
        let (ab, cb) = (world.link(0, 1), world.link(2, 1))
        #expect(ab != cb)
        let one = clock(world.post(0, "test", "{}").clock)
        var both = try #require(one)
        world.deliver()
        #expect(world.send(1, after: both) != nil)
        let other = clock(world.post(2, "test", "{}").clock)
        both.merge(try #require(other))
        #expect(world.send(1, as: 9, after: both) == nil)
        // An unrelated entry does not release the request.
        _ = world.post(1, "test", "{}")
        #expect(world.responses(1, to: 9).isEmpty)
        world.deliver()
        #expect(world.responses(1, to: 9).map(\.status) == [200])
    }

    @Test("of an entry that never arrives ends a read with 503, and lets a write through")
    func timeout() throws {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        let written = clock(world.post(0, "test", "{}").clock)
        let began = world.now
        #expect(world.send(1, after: written) == nil)
        #expect(world.send(1, as: 8, .post("/api/events"), after: written, event) == nil)
        let due = try #require(world.wakes[1])
        #expect(due <= began.advanced(milliseconds: 2_000))

        world.tick(1, afterMs: 1_999)
        #expect(world.responses(1).isEmpty)
        #expect(try #require(world.wakes[1]) <= began.advanced(milliseconds: 2_000))
        world.tick(1, afterMs: 1)
        let refused = try #require(world.responses(1).first)
        #expect(refused.status == 503 && refused.clock.isEmpty && clock(refused.behind) == written)
        #expect(refused.message.contains("00000000000000a1 up to 1") && refused.message.contains("retry"))
        let accepted = try #require(world.responses(1, to: 8).first)
        #expect(accepted.status == 201 && clock(accepted.behind) == written && accepted.lost.isEmpty)
        #expect(clock(accepted.clock) == CompactVector(ReplicaID(0xa2), sequence: 1))
        #expect(world.metric(1, "clock_timeouts_total") == 2)
        #expect(world.metric(1, "clock_waiting") == 0)
        #expect(world.metric(1, "clock_lost_total") == 0)
    }

    @Test("does not wait at all with a wait of zero")
    func noWait() {
        var world = NodeWorld(clocksAheadMs: [0, 0], clockWaitMs: 0)
        world.link(0, 1)
        let written = clock(world.post(0, "test", "{}").clock)
        #expect(world.send(1, after: written)?.status == 503)
        #expect(world.send(1, .post("/api/events"), after: written, event)?.status == 201)
    }

    @Test("waits for the entries of a dead member until it is removed, and then reports and drops them")
    func lost() throws {
        var world = NodeWorld(clocksAheadMs: [0, 0, 0])
        world.link(0, 1)
        let link = world.link(0, 2)
        let read = clock(world.post(1, "test", "{}").clock)
        world.deliver()
        for i in [0, 2] { world.feed(.linkClosed(link), [], to: i) }
        let unheard = clock(world.post(2, "test", "{}").clock)
        var all = try #require(read)
        all.merge(try #require(unheard))

        // The request waits, because the log's writer is still a member.
        #expect(world.send(0, after: all) == nil)
        world.tick(0, afterMs: 2_000)
        #expect(world.responses(0).map(\.status) == [503])

        // Run until the silent writer is declared dead.
        for _ in 0..<1_000
        where world.nodes[0].engine.kernel.cluster.membership.member(ReplicaID(0xa3))?.isPresent == true {
            for i in 0..<2 { world.tick(i, afterMs: 100) }
            world.deliver()
        }
        #expect(world.nodes[0].engine.kernel.cluster.membership.member(ReplicaID(0xa3))?.isPresent == false)
        #expect(world.nodes[0].engine.kernel.cluster.membership.member(ReplicaID(0xa2))?.isPresent == true)
        #expect(world.send(0, as: 6, after: all) == nil)
        world.deliver()
        world.tick(0, afterMs: 2_000)
        let late = try #require(world.responses(0, to: 6).first)
        #expect(late.status == 503 && late.lost.isEmpty && clock(late.behind) == unheard)
        #expect(late.message.contains("may be at n2") && late.message.contains("hypha member remove"))

        #expect(world.send(0, as: 5, .delete("/api/cluster/members/n2"), after: nil)?.status == 204)
        world.deliver()
        #expect(world.send(0, as: 8, after: all) == nil, "it is waited for before it is given up")
        #expect(world.send(0, as: 9, .post("/api/events"), after: all, event) == nil)
        world.deliver()
        world.tick(0, afterMs: 2_000)
        let response = try #require(world.responses(0, to: 8).first)
        #expect(response.status == 200 && response.behind.isEmpty && clock(response.lost) == unheard)
        #expect(clock(response.clock) == CompactVector(VersionVector([ReplicaID(0xa1): 2, ReplicaID(0xa2): 1])))
        let accepted = try #require(world.responses(0, to: 9).first)
        #expect(accepted.status == 201 && accepted.behind.isEmpty && clock(accepted.lost) == unheard)
        #expect(world.metric(0, "clock_lost_total") == 2)
    }

    @Test("as a cursor that is too long drops retired logs, and keeps the live ones and those that the node lacks")
    func longCursor() {
        let logs = (1...900).map { ReplicaID(UInt64($0) << 40) }
        let (live, late) = (logs[898], logs[899])
        let implied = VersionVector(Dictionary(uniqueKeysWithValues: logs.dropLast().map { ($0, UInt64(70_000)) }))
        var cursor = CompactVector(implied)
        cursor.merge(CompactVector(late, sequence: 70_000))
        #expect(cursor.isTooLong)
        cursor.shorten(keepingBeyond: VersionVector([live: 70_000]), implying: implied)
        #expect(!cursor.isTooLong && [live, late].allSatisfy { log in cursor.entries.contains { $0.matches(log) } })
    }

    @Test("declares no entry lost based on a report that is older than the request")
    func staleReport() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        #expect(world.send(0, after: CompactVector(ReplicaID(0xdead), sequence: 3)) == nil)
        world.tick(0, afterMs: 2_000)
        #expect(world.responses(0).map(\.status) == [503])
    }

    @Test("declares no entry lost while a leaving node without a link may hand it to another one")
    func unlinkedLeaver() throws {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast, clockWaitMs: 500) }
        world.run(milliseconds: 3_000)
        // Node 2 has a backlog, and only its datagrams arrive.
        world.silent = [2]
        let posted = world.post(2, "test", "{}")
        let written = try #require(clock(posted.clock))
        world.feed(.leave, [], to: 2)
        world.run(milliseconds: 100)
        world.unlink(0, 2)
        #expect(world.send(0, as: 8, after: written) == nil)
        world.run(milliseconds: 600)
        #expect(world.responses(0, to: 8).map(\.status) == [503])

        // The wait ends with the grace period.
        world.cutOff = [2]
        world.run(milliseconds: 4_000)
        #expect(world.send(0, as: 9, after: written) == nil)
        world.run(milliseconds: 600)
        #expect(world.responses(0, to: 9).map(\.lost).compactMap(clock) == [written])
    }

    @Test("declares no entry lost while a linked peer has it, a peer is ahead, or none is linked")
    func notLost() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        let link = world.link(0, 1)
        let gone = CompactVector(ReplicaID(0xdead), sequence: 3)
        #expect(world.send(0, as: 8, after: gone) == nil)
        world.deliver()
        world.tick(0, afterMs: 2_000)
        #expect(world.responses(0, to: 8).map(\.lost).compactMap(clock) == [gone])

        // Node 1 reports that it has read a log that node 0 does not know yet.
        var vector = VersionVector()
        vector.advance(ReplicaID(0xdead), to: 3)
        var frame: [UInt8] = []
        let start = Frame.begin(.have, into: &frame)
        frame.append(0)
        frame.append(littleEndian: UInt64(0))
        vector.encode(into: &frame)
        let range = Frame.end(start, into: &frame)
        world.feed(.linkFrame(link), Array(frame[range]), to: 0)
        // It may have read the next entry, too, and retired the log since.
        let next = CompactVector(ReplicaID(0xdead), sequence: 4)
        #expect(world.send(0, as: 10, after: gone) == nil)
        #expect(world.send(0, as: 11, after: next) == nil)
        world.tick(0, afterMs: 2_000)
        #expect(world.responses(0, to: 10).map(\.status) == [503])
        #expect(world.responses(0, to: 11).map(\.status) == [503])

        for i in 0..<2 { world.feed(.linkClosed(link), [], to: i) }
        #expect(world.send(0, as: 9, after: next) == nil)
        world.tick(0, afterMs: 2_000)
        #expect(world.responses(0, to: 9).map(\.status) == [503])
    }

    @Test("has limits on the number and the bytes of waiting requests", .enabled(if: Soak.isOn))
    func bound() throws {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        let written = clock(world.post(0, "test", "{}").clock)
        for request in 0..<UInt64(TokenWaits.maximumRequests) {
            #expect(
                world.send(1, as: 100 + request, .get("/api/cluster"), after: written) != nil,
                "what shows no state never waits")
            #expect(world.send(1, as: 100 + request, .get("/api/events/x"), after: written) == nil)
        }
        let response = world.send(1, after: written)
        let refused = try #require(response)
        #expect(refused.status == 503 && refused.message.contains("4096 requests"))
        #expect(world.metric(1, "clock_refused_total") == 1)
        #expect(world.metric(1, "clock_waiting") == 4_096)
        world.deliver()
        #expect(world.metric(1, "clock_waiting") == 0)
        #expect(world.replies[1].count { $0.response.status == 404 && !$0.response.clock.isEmpty } == 4_096)

        let more = clock(world.post(0, "test", "{}").clock)
        let body = String(repeating: " ", count: 1 << 20)
        var waiting: UInt64 = 0
        while waiting < 40, world.send(1, as: 10_000 + waiting, .post("/api/events"), after: more, body) == nil {
            waiting += 1
        }
        #expect(waiting == 31)
        world.deliver()
        // The finished requests have released their slots, so new ones can wait.
        let last = clock(world.post(0, "test", "{}").clock)
        #expect(world.send(1, as: 20_000, .post("/api/events"), after: last, body) == nil)
    }

    @Test("is forgotten when its client disconnects")
    func abandoned() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        let written = clock(world.post(0, "test", "{}").clock)
        #expect(world.send(1, as: 8, after: written) == nil)
        #expect(world.send(1, as: 9, .post("/api/events"), after: written, event) == nil)
        world.feed(.requestAbandoned(RequestID(9)), [], to: 1)
        world.feed(.requestAbandoned(RequestID(55)), [], to: 1)
        #expect(world.metric(1, "clock_waiting") == 1)
        world.deliver()
        #expect(world.responses(1, to: 8).count == 1)
        #expect(world.responses(1, to: 9).isEmpty)
        #expect(
            world.nodes[1].engine.kernel.cluster.log.head(of: ReplicaID(0xa2)) == 0,
            "what nobody waits for is not written")
    }

    @Test("keeps no request waiting when the node leaves")
    func leaving() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        let written = clock(world.post(0, "test", "{}").clock)
        #expect(world.send(1, as: 8, after: written) == nil)
        #expect(world.send(1, as: 9, .post("/api/events"), after: written, event) == nil)
        world.feed(.leave, [], to: 1)
        #expect(world.responses(1, to: 8).map(\.status) == [503])
        #expect(world.responses(1, to: 9).map(\.status) == [503])
        #expect(world.send(1, after: written)?.status == 503)
    }

    @Test("spreads large responses over several turns")
    func turns() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        let text = String(repeating: "x", count: 1 << 19)
        for _ in 0..<8 { _ = world.post(1, "test", #"{"pattern":"p","text":"\#(text)"}"#) }
        world.link(0, 1)
        world.deliver()
        let written = clock(world.post(0, "test", "{}").clock)
        for request in 0..<UInt64(12) { #expect(world.send(1, as: 100 + request, after: written) == nil) }
        world.deliver()
        // The responses are 4 MiB each, so some are deferred to the next turn, which is scheduled immediately.
        let first = world.replies[1].count { $0.request >= 100 }
        #expect((1..<12).contains(first))
        #expect(world.wakes[1] == world.now)
        for _ in 0..<12 { world.tick(1) }
        #expect(world.replies[1].filter { $0.request >= 100 }.map(\.request) == Array(100..<112))
    }
}
