import CRDT
import Foundation
import Gossip
import Soak
import Testing

@testable import Batch
@testable import Context
@testable import Engine
@testable import Events
@testable import Graph
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

/// The body of a batch.
private func batch(_ writes: [String]) -> String { #"{"writes":[\#(writes.joined(separator: ","))]}"# }

private func set(_ key: String, _ value: String = "1", in namespace: String = "a") -> String {
    #"{"context":{"namespace":"\#(namespace)","key":"\#(key)","value":\#(value)}}"#
}

private func busEvent(_ number: Int, _ members: String = "") -> String {
    #"{"event":{"id":"\#(id(number))","topic":"jobs","type":"t","source":"s"\#(members)}}"#
}

private func reward(_ members: String) -> String {
    #"{"event":{"type":"reward","scope":"ui","trace_id":"t","agent_id":"a","payload":{"value":1}\#(members)}}"#
}

extension NodeWorld {
    fileprivate mutating func batch(_ i: Int, _ writes: String..., by agent: Name? = nil) -> TestResponse {
        send(i, .post("/api/batch"), by: agent, NodeTests.batch(writes))
    }

    /// The state that a rejected batch must leave unchanged.
    fileprivate mutating func traces(_ i: Int) -> [String] {
        // The audit records a denied request.
        let audited = send(i, .get("/api/events/topic/hypha.audit?limit=9")).list.count
        let (end, documents) = (Int(nodes[i].engine.kernel.cluster.log.end) - audited, nodes[i].engine.kernel.documents)
        return ["\(end)", "\(documents.hash)", "\(documents.byteCount)"]
            + ["context_namespaces", "events_accepted_total"].map { "\(metric(i, $0) ?? -1)" }
    }
}

@Suite("A batch")
struct BatchTests {
    private var world = NodeWorld.linked(2)

    @Test("writes events, context and the graph, and returns a result for each write")
    mutating func everyKind() {
        _ = world.send(0, .put("/api/context/a/old"), #"{"value":{"x":1}}"#)
        _ = world.send(0, .post("/api/graph/nodes"), #"{"id":"\#(id(8))","type":"t"}"#)
        _ = world.send(0, .post("/api/graph/nodes"), #"{"id":"\#(id(9))","type":"t","data":{"n":1}}"#)
        let response = world.batch(
            0, busEvent(1), set("new", #"{"deep":[1.50]}"#),
            #"{"method":"PATCH","context":{"namespace":"a","key":"old","value":{"y":2}}}"#,
            #"{"node":{"id":"\#(id(2))","type":"task","data":{"n":1}}}"#,
            #"{"method":"PATCH","node":{"id":"\#(id(9))","data":{"n":2}}}"#,
            #"{"edge":{"from":"\#(id(9))","to":"\#(id(2))","type":"needs"}}"#,
            #"{"method":"DELETE","node":{"id":"\#(id(8))"}}"#, by: "ada")
        #expect(response.status == 200 && !response.clock.isEmpty)
        #expect(response.list.map { $0["status"] as? Int } == [201, 201, 200, 201, 200, 201, 204])
        #expect(response.list.map { $0["id"] as? String } == [id(1), nil, nil, id(2), id(9), id(9), id(8)])
        let stamps = response.list.compactMap { $0["stamp"] as? String }
        #expect(stamps.count == 6 && stamps == stamps.sorted())
        world.deliver()
        for i in 0...1 {
            #expect(world.send(i, .get("/api/events/\(id(1))")).status == 200)
            let new = world.send(i, .get("/api/context/a/new"))
            #expect(new.text.contains(#""value":{"deep":[1.50]},"agent_id":"ada""#))
            #expect(world.send(i, .get("/api/context/a/old")).text.contains(#"{"x":1,"y":2}"#))
            #expect(world.send(i, .get("/api/context/a/history?limit=9")).list.count == 3)
            let node = world.send(i, .get("/api/graph/nodes/\(id(9))")).text
            #expect(node.contains(#""data":{"n":2},"edges":[{"to":"\#(id(2))","type":"needs"}]"#))
            #expect(world.send(i, .get("/api/graph/nodes/\(id(8))")).status == 404)
        }
    }

    @Test("may have writes that depend on earlier ones")
    mutating func dependence() {
        let node = id(1)
        let response = world.batch(
            0, #"{"node":{"id":"\#(node)","type":"t"}}"#, #"{"edge":{"from":"\#(node)","to":"\#(id(2))","type":"e"}}"#,
            #"{"method":"DELETE","edge":{"from":"\#(node)","to":"\#(id(2))","type":"e"}}"#,
            #"{"method":"PATCH","node":{"id":"\#(node)","data":{"n":1}}}"#, set("k", #"{"x":1}"#),
            #"{"method":"PATCH","context":{"namespace":"a","key":"k","value":{"y":2}}}"#,
            #"{"method":"DELETE","context":{"namespace":"a","key":"k"}}"#, set("k", "3"))
        #expect(
            response.list.map { $0["status"] as? Int } == [201, 201, 204, 200, 201, 200, 204, 201], "\(response.text)")
        world.deliver()
        for i in 0...1 {
            let text = world.send(i, .get("/api/graph/nodes/\(node)")).text
            #expect(text == #"{"id":"\#(node)","type":"t","data":{"n":1},"edges":[]}"#)
            #expect(world.send(i, .get("/api/context/a/k")).object["value"] as? Int == 3)
        }
    }

    @Test("may be sent again, to any node")
    mutating func again() {
        let writes = [busEvent(1), #"{"node":{"id":"\#(id(2))","type":"t"}}"#]
        let first = world.send(0, .post("/api/batch"), batch(writes))
        world.deliver()
        let logs = (0...1).map { world.written($0) }
        let second = world.send(1, .post("/api/batch"), batch(writes))
        #expect(second.list.map { $0["status"] as? Int } == [200, 200] && !second.clock.isEmpty)
        #expect(second.list.last?["stamp"] as? String == first.list.last?["stamp"] as? String)
        #expect((0...1).map { world.written($0) } == logs)
    }

    @Test(
        "is refused as a whole, and the error names the invalid write",
        arguments: [
            ("3", 400, "Validation error: writes[2]: expected an object, found a number"),
            ("{}", 400, "Validation error: writes[2]: expected one of event, context, node, edge, found 0"),
            (#"{"event":{},"node":{}}"#, 400, "Validation error: writes[2]: expected one of"),
            (#"{"signal":{}}"#, 400, "Validation error: writes[2].signal: unknown field; the known ones are event"),
            (#"{"node":{"type":"t","size":1}}"#, 400, "Validation error: writes[2].node.size: unknown field"),
            (#"{"edge":{"from":"a","size":1}}"#, 400, "Validation error: writes[2].edge.size: unknown field"),
            (#"{"event":{},"method":"PATCH"}"#, 400, "Validation error: writes[2].method: expected POST with event"),
            (#"{"event":{"topic":"a"}}"#, 400, "Validation error: writes[2].event.type: required"),
            (
                #"{"event":{"topic":"hypha.context.a","type":"t","source":"s"}}"#, 400,
                "Validation error: writes[2].event.topic"
            ),
            (busEvent(1), 409, "writes[2].event: event \(id(1)) appears twice in this request"),
            (busEvent(7, #","data":1"#), 409, "writes[2].event: event \(id(7)) already exists with different content"),
            (
                busEvent(3, #","data":"\#(String(repeating: "x", count: 1 << 20))""#), 413,
                "writes[2]: an event may have"
            ),
            (#"{"context":{"key":"k","value":1}}"#, 400, "Validation error: writes[2].context.namespace: required"),
            (#"{"context":{"namespace":"b","key":"k"}}"#, 400, "Validation error: writes[2].context.value: required"),
            (set("history"), 400, "Validation error: writes[2].context.key: history and watch"),
            (set("k", "1", in: "a..b"), 400, "Validation error: writes[2].context.namespace: expected dot-separated"),
            (set("k", #""\#(String(repeating: "x", count: 512 << 10))""#), 413, "writes[2].context: a value may have"),
            (
                #"{"context":{"namespace":"b","key":"k","value":1,"agent_id":"eve"}}"#, 403,
                "writes[2].context: agent_id is eve"
            ),
            (
                #"{"method":"PATCH","context":{"namespace":"b","key":"none","value":1}}"#, 404,
                "writes[2].context: no key none in namespace b"
            ),
            (
                #"{"method":"DELETE","context":{"namespace":"b","key":"k","value":1}}"#, 400,
                "Validation error: writes[2].context.value: unknown field"
            ),
            (#"{"node":{"id":"x","type":"t"}}"#, 400, "Validation error: writes[2].node.id: expected a UUID"),
            (
                #"{"node":{"id":"\#(id(8))","type":"u"}}"#, 409,
                "writes[2].node: node \(id(8)) already exists with different"
            ),
            (
                #"{"node":{"type":"t","data":{"a":1,"a":2}}}"#, 400,
                "Validation error: writes[2].node.data.a: appears twice"
            ),
            (#"{"method":"PATCH","node":{"id":"\#(id(5))"}}"#, 404, "writes[2].node: no graph node \(id(5))"),
            (
                #"{"method":"PATCH","node":{"id":"\#(id(8))","links":[]}}"#, 400,
                "Validation error: writes[2].node.links: unknown field"
            ),
            (
                #"{"edge":{"from":"\#(id(5))","to":"\#(id(8))","type":"t"}}"#, 404,
                "writes[2].edge: no graph node \(id(5))"
            ),
            (
                #"{"method":"PUT","edge":{"from":"a"}}"#, 400,
                "Validation error: writes[2].method: expected POST or DELETE"
            ),
        ])
    mutating func refusals(write: String, status: Int, message: String) {
        _ = world.post(0, #"{"id":"\#(id(7))","topic":"jobs","type":"t","source":"s"}"#)
        _ = world.send(0, .post("/api/graph/nodes"), #"{"id":"\#(id(8))","type":"t"}"#)
        let before = world.traces(0)
        let response = world.batch(0, busEvent(1), set("k", "1", in: "b"), write, busEvent(2), by: "ada")
        #expect(response.status == status && response.message.hasPrefix(message), "\(response.message)")
        #expect(world.traces(0) == before)
        #expect(
            world.batch(0, busEvent(1), set("k", "1", in: "b"), by: "ada").list.map { $0["status"] as? Int } == [
                201, 201,
            ])
    }

    @Test("is refused if its own body is wrong")
    mutating func body() {
        for (body, message) in [
            ("[]", "the body must be one JSON object"), ("{}", "writes: required"),
            (#"{"writes":{}}"#, "writes: required"),
            (#"{"writes":[],"mode":1}"#, "mode: unknown field; the known ones are writes"),
        ] {
            let response = world.send(0, .post("/api/batch"), body)
            #expect(
                response.status == 400 && response.message.hasPrefix("Validation error: \(message)"),
                "\(response.message)")
        }
        #expect(world.batch(0).status == 400)
    }

    @Test("has at most 1,000 writes")
    mutating func count() {
        let writes = (0..<1_001).map { $0 % 2 == 0 ? busEvent($0) : set("\($0)") }
        let before = world.traces(0)
        let long = world.send(0, .post("/api/batch"), batch(writes))
        #expect(long.status == 413 && long.message.contains("this one has 1001"))
        #expect(world.traces(0) == before)
        #expect(world.send(0, .post("/api/batch"), batch(writes.dropLast())).list.count == 1_000)
        world.deliver()
        #expect(world.nodes[1].engine.kernel.cluster.log.digest == world.nodes[0].engine.kernel.cluster.log.digest)
        #expect(world.nodes[1].engine.kernel.documents.hash == world.nodes[0].engine.kernel.documents.hash)
    }

    @Test("counts its additions against the limits of shared context")
    mutating func bounds() {
        world.tamper(0) {
            let contexts = $0.services.directory[Contexts.self]
            (contexts.service.maximumKeys, $0.engine.kernel.settings.countLimits["namespaces"]) = (2, 2)
        }
        let before = world.traces(0)
        let keys = world.batch(0, set("1"), set("2"), set("3"))
        #expect(
            keys.status == 507
                && keys.message.hasPrefix("writes[2].context: the limit of 2 keys in namespace a is reached"))
        let names = world.batch(0, set("1", in: "a"), set("1", in: "b"), set("1", in: "c"))
        #expect(names.status == 507 && names.message.hasPrefix("writes[2].context: the limit of 2 namespaces"))
        #expect(world.traces(0) == before)
        #expect(world.batch(0, set("1", in: "a"), set("1", in: "b")).status == 200)
    }

    @Test("adds no more to the log than fits into one frame")
    mutating func size() {
        // The event about a change holds the old value and the new one.
        let long = "\"\(String(repeating: "x", count: 16_000))\""
        let before = world.traces(0)
        let values = world.send(0, .post("/api/batch"), batch((0..<220).map { _ in set("k", long) }))
        #expect(
            values.status == 413 && values.message.contains("].context: this write would"),
            "\(values.message)")
        // A reward without a pattern inherits those of its parent. If the parent has not arrived, their number is
        // unknown.
        let parent = #","parent_ids":["0190b5e2-7c1a-4d3e-9f00-1234567890ab"]"#
        let rewards = world.send(0, .post("/api/batch"), batch((0..<100).map { _ in reward(parent) }))
        #expect(rewards.status == 413 && rewards.message.contains("send it and the following writes"))
        #expect(world.traces(0) == before)
        #expect(world.send(0, .post("/api/batch"), batch((0..<200).map { _ in set("k", long) })).status == 200)
        world.deliver()
        #expect(world.nodes[1].engine.kernel.documents.hash == world.nodes[0].engine.kernel.documents.hash)
    }

    @Test("lets rewards find the signals of earlier events in the batch")
    mutating func signals() {
        let proposal = """
            {"event":{"id":"\(id(1))","type":"proposal","scope":"ui","trace_id":"t","agent_id":"a","payload":{"pattern":"p"}}}
            """
        #expect(world.batch(0, proposal, reward(#","parent_ids":["\#(id(1))"]"#), reward("")).status == 200)
        let single = NodeWorld.linked(1)
        var other = single
        _ = other.post(0, id: id(1), "proposal", #"{"pattern":"p"}"#)
        _ = other.post(0, "reward", parents: [id(1)], #"{"value":1}"#)
        _ = other.post(0, "reward", #"{"value":1}"#)
        #expect(world.strengths(0) == other.strengths(0))
    }

    // MARK: - All or nothing

    @Test(
        "is atomic at every peer after every frame, for any arrival order",
        arguments: 1...Soak.share(1, of: 12) as ClosedRange<UInt64>)
    func everyOrder(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        var world = NodeWorld(clocksAheadMs: [0, 0, 0])
        let ends = [[0, 1], [0, 2], [1, 2]]
        let links = ends.map { world.link($0[0], $0[1]) }
        // The frames in flight, by link and receiver.
        var queues: [[[[UInt8]]]] = Array(repeating: Array(repeating: [], count: 3), count: 3)
        func handle(_ i: Int, _ input: NodeCore.Input, _ bytes: [UInt8]) {
            var effects = Effects()
            world.nodes[i].core.handle(input, bytes.span.bytes, now: world.now, into: &effects)
            for case .write(let link, let range) in effects.list {
                guard let at = links.firstIndex(of: link), let to = ends[at].first(where: { $0 != i }) else { continue }
                queues[at][to].append(Array(effects.bytes[range]))
            }
        }
        /// The number of a batch's writes that are visible at a node.
        func shown(_ number: Int, at i: Int) -> Int {
            let reads: [Request] = [
                .get("/api/events/\(id(number * 2))"), .get("/api/graph/nodes/\(id(number * 2 + 1))"),
                .get("/api/context/a/\(number)"), .get("/api/context/n\(number)/k"),
            ]
            return reads.count { world.nodes[i].core.look($0, now: world.now).status == 200 }
        }
        var count = 0
        while count < 12 || queues.joined().contains(where: { !$0.isEmpty }) {
            if count < 12, rng.below(4) == 0 {
                count += 1
                let writes = [
                    busEvent(count * 2), #"{"node":{"id":"\#(id(count * 2 + 1))","type":"t"}}"#, set("\(count)"),
                    set("k", in: "n\(count)"),
                ]
                handle(
                    Int(rng.below(3)), .request(RequestID(1), .post("/api/batch"), by: .local),
                    Array(batch(writes).utf8))
            } else {
                let (link, to) = (Int(rng.below(3)), Int(rng.below(3)))
                guard !queues[link][to].isEmpty else { continue }
                handle(to, .linkFrame(links[link]), queues[link][to].removeFirst())
            }
            for i in 0..<3 { for number in 1...max(count, 1) { #expect([0, 4].contains(shown(number, at: i))) } }
        }
        for i in 0..<3 { for number in 1...12 { #expect(shown(number, at: i) == 4) } }
    }

    @Test("is atomic on the disk: a torn write leaves nothing of it")
    func torn() throws {
        var world = try StoreWorld()
        _ = world.send(.put("/api/context/a/before"), #"{"value":1}"#)
        let reads: [Request] = [
            .get("/api/events?limit=100"), .get("/api/graph/nodes?limit=100"),
            .get("/api/context?limit=9"),
            .get("/api/context/a?limit=9&values=true"),
        ]
        let before = reads.map { world.send($0)?.text }
        let file = try #require(world.directory.contents.keys.max())
        world.isPrompt = false
        let writes = [busEvent(1), set("k"), #"{"node":{"id":"\#(id(2))","type":"t"}}"#, set("k", in: "b")]
        #expect(world.send(.post("/api/batch"), batch(writes)) == nil, "the response waits for the disk")
        guard case .commit(let bytes)? = world.jobs.first, world.jobs.count == 1 else {
            Issue.record("one commit holds the batch")
            return
        }
        for kept in stride(from: 1, to: bytes.count, by: 37) {
            var torn = world
            torn.directory.contents[file]! += bytes.prefix(kept)
            try torn.restart()
            #expect(reads.map { torn.send($0)?.text } == before, "\(kept) of \(bytes.count) bytes")
        }
        world.directory.contents[file]! += bytes
        try world.restart()
        #expect(world.send(.get("/api/context?limit=9"))?.text.contains(#""b""#) == true)
    }
}
