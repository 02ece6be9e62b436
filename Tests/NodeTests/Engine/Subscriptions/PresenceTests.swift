import CRDT
import Gossip
import Testing

@testable import Chats
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit

@Suite("Presence")
struct PresenceTests {
    private let ada = ReplicaID(0xa)
    private let bob = ReplicaID(0xb)
    private let cyd = ReplicaID(0xc)
    private func at(_ milliseconds: UInt64) -> Instant { Instant(milliseconds: milliseconds) }

    /// A node's sessions with these agents, numbered from one.
    private func node(_ replica: ReplicaID, _ agents: [String]) -> Presence {
        var presence = Presence(me: replica, profile: .lan)
        for (i, agent) in agents.enumerated() {
            presence.open(SessionID(UInt64(i) + 1), agent: Name(agent), isStream: i % 2 == 1, nowMs: 1_000)
        }
        return presence
    }

    private func receiveUpdate(_ presence: inout Presence, _ peer: ReplicaID, _ frames: [[UInt8]]) throws {
        for frame in frames { try presence.receiveUpdate(peer, frame.span.bytes, now: at(0)) }
    }

    private func agents(_ presence: Presence, _ now: Instant) -> [String] {
        let found = presence.onlineAgents(now: now).map(\.text)
        for agent in ["x", "y"] {
            #expect(presence.isOnline(Name(agent), now: now) == found.contains(agent), "\(agent) by another way")
        }
        return found
    }

    @Test("The time to reconnect begins again with each loss, and the oldest ends early at the limit")
    func reconnectionPeriods() {
        var periods = Reconnections.Periods<Int>()
        for key in 0..<Presence.maximumLingering { periods.begin(key, now: at(0)) }
        periods.begin(0, now: at(5))
        #expect(periods.takeEnded(now: at(5)).isEmpty)
        periods.begin(-1, now: at(5))
        #expect(periods.takeEnded(now: at(5)) == [1])
        #expect(periods.takeEnded(now: at(Presence.reconnectMs)).count == Presence.maximumLingering - 2)
        #expect(periods.takeEnded(now: at(Presence.reconnectMs + 5)) == [-1, 0] && periods.wake == nil)
    }

    @Test("A peer's roster arrives in frames of limited size, and applies only when it is complete")
    func chunks() throws {
        let many = (0..<3_000).map { "agent-with-a-rather-long-name-\($0)" }
        let frames = node(bob, many).whole()
        #expect(frames.count > 1)
        #expect(frames.allSatisfy { $0.count <= SessionList.frameBytes + 2_048 })
        var mine = Presence(me: ada, profile: .lan)
        mine.linked(bob, nonce: 1, now: at(0))
        try receiveUpdate(&mine, bob, frames.dropLast())
        #expect(mine.remoteCount == 0)
        try receiveUpdate(&mine, bob, [frames.last!])
        #expect(Set(agents(mine, at(0))) == Set(many))
        // A later part of a session list is rejected if the first part is missing.
        mine.linked(bob, nonce: 1, now: at(0))
        #expect(throws: DecodeError.self) { try receiveUpdate(&mine, bob, [frames.last!]) }
        #expect(mine.remoteCount == 3_000)
    }

    @Test("Sessions of a restarting node stay for a grace period, and an agent that reconnects never goes offline")
    func restart() throws {
        var mine = Presence(me: ada, profile: .lan)
        mine.linked(bob, nonce: 1, now: at(0))
        try receiveUpdate(&mine, bob, node(bob, ["x", "y"]).whole())
        mine.unlinked(bob)
        #expect(agents(mine, at(10)) == ["x", "y"])
        mine.linked(bob, nonce: 2, now: at(100))
        #expect(agents(mine, at(101)) == ["x", "y"])
        #expect(["x", "y"].flatMap { mine.sessions(of: $0, now: at(101)) }.map(\.isGone) == [true, true])
        try receiveUpdate(&mine, bob, node(bob, ["y"]).whole())
        #expect(agents(mine, at(102)).sorted() == ["x", "y"])
        #expect(mine.wake == at(5_100))
        mine.expire(now: at(5_100))
        #expect(agents(mine, at(5_100)) == ["y"])
        #expect(mine.lingeringCount == 0)
        #expect(mine.wake == nil)
    }

    @Test("Sessions of a dead node disappear after the grace period, and return if the node is alive after all")
    func death() throws {
        var mine = Presence(me: ada, profile: .lan)
        for peer in [bob, cyd] { mine.linked(peer, nonce: 1, now: at(0)) }
        try receiveUpdate(&mine, bob, node(bob, ["x"]).whole())
        try receiveUpdate(&mine, cyd, node(cyd, ["y"]).whole())
        mine.unlinked(bob)
        mine.follow(now: at(1_000)) { $0 == cyd }
        #expect(agents(mine, at(5_999)) == ["x", "y"])
        #expect(agents(mine, at(6_000)) == ["y"])
        // The node turns out to be alive.
        mine.follow(now: at(5_500)) { _ in true }
        mine.expire(now: at(9_000))
        #expect(agents(mine, at(9_000)) == ["x", "y"])
        mine.follow(now: at(9_000)) { $0 == cyd }
        mine.open(SessionID(9), agent: "x", isStream: false, nowMs: 9_000)
        #expect(mine.sessions(of: "x", now: at(9_001)).map(\.seat.node) == [ada])
        mine.expire(now: at(14_000))
        #expect(mine.peers[bob] == nil)
    }

    @Test("A change is reported once, and an unnamed session is not reported")
    func deltas() throws {
        var theirs = Presence(me: bob, profile: .lan)
        var mine = Presence(me: ada, profile: .lan)
        mine.linked(bob, nonce: 1, now: at(0))
        try receiveUpdate(&mine, bob, theirs.whole())
        theirs.open(SessionID(1), agent: nil, isStream: false, nowMs: 5)
        #expect(theirs.takeDelta().isEmpty)
        theirs.identify(SessionID(1), "x")
        theirs.join(SessionID(1), "g", limit: 7)
        let delta = theirs.takeDelta()
        #expect(delta.count == 1)
        #expect(theirs.takeDelta().isEmpty)
        try receiveUpdate(&mine, bob, delta)
        let seat = ConsumerID(node: bob, session: SessionID(1))
        #expect(mine.takeChanges() == [.linked(bob, true), .joined(seat, group: "g", limit: 7)])
        #expect(mine.consumers(of: "g").map(\.limit) == [7])
        theirs.close(SessionID(1), now: at(0))
        try receiveUpdate(&mine, bob, theirs.takeDelta())
        #expect(mine.takeChanges() == [.left(seat, group: "g")])
        #expect(agents(mine, at(1)).isEmpty)
    }

    @Test("Hostile rosters are refused before they are used")
    func hostile() throws {
        var mine = Presence(me: ada, profile: .lan)
        mine.linked(bob, nonce: 1, now: at(0))
        let good = node(bob, ["x", "y"]).whole()[0]
        for end in 1..<good.count where end != 1 {
            // A list that is truncated between two sessions decodes as a shorter list.
            let cut = Array(good[..<end])
            if (try? SessionList.decode(cut.span.bytes)) != nil { #expect(cut.count < good.count) }
        }
        let all: [[UInt8]] = [
            [], [0, 1], [0, 1, 3], [0, 1, 1, 0xff, 0xff, 0x7f], [0, 1, 1, 1, 0xff, 0, 0],
            [0, 1, 1, 0, 0, 0xff, 0x7f],
        ]
        for bad in all { #expect(throws: DecodeError.self) { try mine.receiveUpdate(bob, bad.span.bytes, now: at(0)) } }
        #expect(mine.remoteCount == 0)
    }

    @Test("Every node sees a connected agent, until the agent's node is dead and the grace period is over")
    func cluster() {
        var it = GroupWorld(nodes: 3)
        it.world.feed(.sessionOpened(SessionID(1), by: Credential("ada", .loopback)), [], to: 0)
        it.world.open(2, at: 1)
        it.world.sendText(2, #"{"type":"identify","agent_id":"ada"}"#, to: 1)
        it.world.open(3, at: 1)
        it.run(50)
        for node in 0..<3 {
            let sessions =
                it.world.send(node, .get("/api/presence/ada")).object["sessions"] as? [[String: Any]] ?? []
            #expect(sessions.compactMap { $0["node"] as? String } == ["n0", "n1"])
            #expect(sessions.allSatisfy { $0["form"] as? String == "websocket" && $0["node_gone"] as? Bool == false })
            #expect(it.world.send(node, .get("/api/presence")).list.count == 1)
        }
        #expect(it.world.send(2, .get("/api/presence/bob")).status == 404)
        it.world.close(2, at: 1)
        it.run(50)
        it.world.cutOff = [0]
        it.run(100)
        #expect(it.world.send(2, .get("/api/presence/ada")).status == 200)
        it.run(10_000)
        #expect(it.world.send(2, .get("/api/presence/ada")).status == 404)
        it.world.cutOff = []
        it.run(10_000)
        #expect(it.world.send(2, .get("/api/presence/ada")).status == 200)
    }
}
