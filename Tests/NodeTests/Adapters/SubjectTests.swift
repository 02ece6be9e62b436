import Foundation
import Soak
import Testing

import ServiceKit
@testable import Engine
@testable import Events
@testable import JSON
@testable import NATS
@testable import NodeCore

extension NodeWorld {
    mutating func connect(_ session: UInt64, at i: Int, _ change: (inout SubjectClient) -> Void = { _ in }) {
        var settings = SubjectClient()
        (settings.name, settings.wantsHeaders, settings.wantsNoResponders) = ("c\(session)", true, true)
        change(&settings)
        feed(.subjects(.opened(SessionID(session), settings, identity: .loopback)), [], to: i)
    }

    mutating func subscribe(_ session: UInt64, _ subject: String, queue: String = "", as number: UInt32 = 1, at i: Int)
    {
        let bytes = Array((subject + queue).utf8)
        let (end, all) = (subject.utf8.count, bytes.count)
        feed(
            .subjects(
                .commands(SessionID(session), [.subscribe(number: number, subject: 0..<end, queue: end..<all)])),
            bytes, to: i)
    }

    mutating func publish(
        _ session: UInt64, _ subject: String, reply: String = "", _ payload: String, isStored: Bool = false, at i: Int
    ) {
        let bytes = Array((subject + reply + payload).utf8)
        let (first, second) = (subject.utf8.count, subject.utf8.count + reply.utf8.count)
        let command = SubjectCommand.publish(
            subject: 0..<first, reply: first..<second, headers: 0..<0, payload: second..<bytes.count, isStored: isStored
        )
        feed(.subjects(.commands(SessionID(session), [command])), bytes, to: i)
        deliver()
    }

    /// The messages that a client received, each with its subscription, protocol line and payload.
    func protocolLines(_ session: UInt64, at i: Int) -> [String] {
        (received[i][SessionID(session)] ?? []).map { $0.replacingOccurrences(of: "\r\n", with: "/") }
    }
}

@Suite("Messages on subjects")
struct SubjectTests {
    private var world = NodeWorld.linked(3)

    @Test("reach all subscribers at any node, and no other client")
    mutating func everybody() {
        for i in 0..<3 { world.connect(UInt64(i), at: i) }
        world.subscribe(0, "jobs.*", at: 0)
        world.subscribe(2, "jobs.>", as: 7, at: 2)
        world.deliver()
        world.publish(1, "jobs.a", reply: "_INBOX.x", "hi", at: 1)
        #expect(world.protocolLines(0, at: 0) == ["1: MSG jobs.a  _INBOX.x 2/hi/"])
        #expect(world.protocolLines(2, at: 2) == ["7: MSG jobs.a  _INBOX.x 2/hi/"])
        world.publish(1, "jobs.a.b", "hi", at: 1)
        #expect(world.protocolLines(0, at: 0).count == 1 && world.protocolLines(2, at: 2).count == 2)
        // Nothing is sent for a closed session or to an unlinked node.
        world.feed(.subjects(.closed(SessionID(2))), [], to: 2)
        world.deliver()
        #expect(world.metric(1, "nats_peer_interests") == 1)
        world.unlink(0, 1)
        #expect(world.metric(1, "nats_peer_interests") == 0)
        world.publish(1, "jobs.a", reply: "_INBOX.x", "hi", at: 1)
        #expect(world.protocolLines(0, at: 0).count == 1 && world.metric(1, "nats_unheard_total") == 1)
        world.link(0, 1)
        world.publish(1, "jobs.a", "hi", at: 1)
        #expect(world.protocolLines(0, at: 0).count == 2)
    }

    @Test("go to one member of each queue in the cluster, regardless of its pattern, preferably a local one")
    mutating func queues() {
        for session in 0..<6 { world.connect(UInt64(session), at: session % 3) }
        // Sessions 1, 2, 4 and 5 share the work; 3 is another queue.
        for session in [1, 2, 4, 5] {
            world.subscribe(UInt64(session), session < 3 ? "work.*" : "work.a", queue: "q", at: session % 3)
        }
        world.subscribe(3, "work.a", queue: "other", at: 0)
        world.deliver()
        for number in 0..<40 { world.publish(0, "work.a", "\(number)", at: 0) }
        let shares = (1...5).map { world.protocolLines(UInt64($0), at: $0 % 3).count }
        #expect(shares[0] + shares[1] + shares[3] + shares[4] == 40 && shares[2] == 40)
        #expect(shares.allSatisfy { $0 >= 5 }, "\(shares)")
        world.publish(1, "work.a", "here", at: 1)
        #expect(["1", "4"].contains { world.protocolLines(UInt64($0)!, at: 1).last?.hasSuffix("here/") ?? false })
    }

    @Test("without a subscriber get an immediate `no responders` reply, if the client supports it")
    mutating func nobody() {
        world.connect(1, at: 0)
        world.connect(2, at: 0) { $0.wantsNoResponders = false }
        for session: UInt64 in [1, 2] {
            world.subscribe(session, "_INBOX.\(session)", at: 0)
            world.publish(session, "nobody", reply: "_INBOX.\(session)", "hi", at: 0)
        }
        #expect(world.protocolLines(1, at: 0) == ["1: HMSG _INBOX.1  38 38/NATS/1.0 503/Nats-Subject: nobody///"])
        #expect(world.protocolLines(2, at: 0) == [])
    }

    @Test("stop after the number of messages that the client requested")
    mutating func most() {
        world.connect(1, at: 0)
        world.subscribe(1, "a", at: 0)
        world.feed(.subjects(.commands(SessionID(1), [.unsubscribe(number: 1, after: 2)])), [], to: 0)
        for _ in 0..<4 { world.publish(1, "a", "", at: 0) }
        #expect(world.protocolLines(1, at: 0).count == 2 && world.metric(0, "nats_subscriptions") == 0)
    }

    @Test("that are stored become events, and each event reaches subscribers once and one member of a queue")
    mutating func events() {
        for i in 0..<3 { world.connect(UInt64(i), at: i) { $0.hasEcho = i != 0 } }
        for i in 0..<3 { world.subscribe(UInt64(i), "jobs.>", at: i) }
        for i in 1..<3 { world.subscribe(UInt64(i), "jobs.>", queue: "q", as: 2, at: i) }
        world.deliver()
        world.publish(0, "jobs.a", "{\"n\":1}", isStored: true, at: 0)
        let found = world.send(2, .get("/api/events/topic/jobs.a?limit=10")).list
        #expect(found.count == 1 && found[0]["source"] as? String == "c0")
        #expect((found[0]["data"] as? [String: Int]) == ["n": 1])
        #expect(world.protocolLines(0, at: 0).isEmpty, "it wants none of its own")
        let others = (1..<3).flatMap { world.protocolLines(UInt64($0), at: $0) }
        #expect(others.count { $0 == "1: MSG jobs.a  7/{\"n\":1}/" } == 2)
        #expect(others.count { $0.hasPrefix("2: ") } == 1, "\(others)")
        // Wildcards do not match subjects that begin with `$`.
        world.subscribe(0, ">", at: 0)
        _ = world.post(1, "reward", scope: "ui", "{\"pattern\":\"p\",\"value\":1}")
        world.deliver()
        #expect(world.protocolLines(0, at: 0).isEmpty)
        world.subscribe(0, "$HYPHA.signal.ui", as: 3, at: 0)
        _ = world.post(1, "reward", scope: "ui", "{\"pattern\":\"p\",\"value\":1}")
        world.deliver()
        #expect(
            world.protocolLines(0, at: 0).count == 1 && world.protocolLines(0, at: 0)[0].contains("\"pattern\":\"p\""))
    }

    @Test("of the system reach only subscriptions that name them, at any node and also in queues")
    mutating func own() {
        for i in 0..<3 { world.connect(UInt64(i), at: i) }
        world.subscribe(0, "$HYPHA.scope.ui", queue: "q", at: 0)
        world.subscribe(0, ">", queue: "r", as: 2, at: 0)
        world.deliver()
        for _ in 0..<3 { _ = world.post(1, "reward", scope: "ui", "{\"pattern\":\"p\",\"value\":1}") }
        world.deliver()
        let lines = world.protocolLines(0, at: 0)
        #expect(lines.count == 3 && lines.allSatisfy { $0.hasPrefix("1: HMSG $HYPHA.scope.ui ") }, "\(lines)")
    }

    @Test("stop after the requested number of messages, and peers learn that the subscription has ended")
    mutating func ended() {
        for i in 0..<2 { world.connect(UInt64(i), at: i) }
        world.subscribe(0, "a", at: 0)
        world.subscribe(1, "_INBOX.1", at: 1)
        world.feed(.subjects(.commands(SessionID(0), [.unsubscribe(number: 1, after: 1)])), [], to: 0)
        world.deliver()
        for _ in 0..<2 { world.publish(1, "a", reply: "_INBOX.1", "", at: 1) }
        #expect(
            world.protocolLines(0, at: 0).count == 1 && world.protocolLines(1, at: 1).count == 1,
            "the second is answered with 503")
    }

    @Test("reach many subscriptions, also at a node that links later")
    mutating func many() {
        let count = Soak.share(500, of: 2_500)
        world.connect(0, at: 0)
        for number in 0..<count { world.subscribe(0, "s.\(number)", as: UInt32(number), at: 0) }
        world.deliver()
        world.unlink(0, 1)
        world.link(0, 1)
        #expect(world.metric(1, "nats_peer_interests") == count)
        world.connect(1, at: 1)
        for number in [0, count * 2 / 5, count - 1] { world.publish(1, "s.\(number)", "", at: 1) }
        #expect(world.protocolLines(0, at: 0).count == 3)
    }

    @Test("reach another member of a queue if the one that was chosen has just left")
    mutating func left() {
        for i in 0..<3 { world.connect(UInt64(i), at: i) }
        for i in 1..<3 { world.subscribe(UInt64(i), "work", queue: "q", at: i) }
        world.deliver()
        // The publisher's node does not know yet that the subscriber is gone.
        world.silent = [1]
        world.feed(.subjects(.closed(SessionID(1))), [], to: 1)
        for _ in 0..<4 { world.publish(0, "work", "", at: 0) }
        world.silent = []
        world.deliver()
        #expect(world.protocolLines(2, at: 2).count == 4)
    }

    @Test("are matched by patterns as fast as by name, with the same result as a linear search")
    func tree() {
        var (random, tree) = (SystemRandomNumberGenerator(), SubjectTree<Int>())
        var patterns: [Int: AddressPattern] = [:]
        func segment(_ words: [String]) -> String { words.randomElement(using: &random)! }
        for number in 0..<3_000 {
            if number % 3 == 2, let old = patterns.keys.randomElement(using: &random) {
                tree.remove(old, patterns.removeValue(forKey: old)!)
            }
            let length = Int.random(in: 1...4, using: &random)
            var text = (0..<length).map { _ in segment(["a", "b", "c", "*"]) }
            if Bool.random(using: &random) { text.append(">") }
            patterns[number] = AddressPattern(Array(text.joined(separator: ".").utf8))!
            tree.insert(number, patterns[number]!)
            guard number % 10 == 0 else { continue }
            let subject = Array((0..<length).map { _ in segment(["a", "b", "c", "d"]) }.joined(separator: ".").utf8)
            var found: [Int] = []
            tree.match(subject.span.bytes, into: &found)
            #expect(found.sorted() == patterns.filter { $0.value.matches(subject.span.bytes) }.keys.sorted())
        }
        for (number, pattern) in patterns { tree.remove(number, pattern) }
        #expect(tree.count == 0)
    }
}
