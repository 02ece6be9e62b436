import CRDT
import Gossip
import JSON
import Testing

@testable import NATS
@testable import NodeCore

extension NodeWorld {
    /// Sends a request that may be forwarded to a coordinator.
    fileprivate mutating func call(_ i: Int, _ request: Request, _ body: String = "") -> (
        status: UInt16, json: JSONValue
    ) {
        forget(i, 7)
        begin(request, body, at: i)
        run(milliseconds: 20)
        guard let response = responses(i).last else { return (0, .null) }
        return (response.status, (try? JSONValue(Array(response.text.utf8))) ?? .null)
    }

    @discardableResult
    fileprivate mutating func write(_ i: Int, _ key: String, _ value: String, _ more: String = "") -> (
        status: UInt16, json: JSONValue
    ) {
        call(
            i, .post("/compat/nats/buckets/b/revisions"),
            #"{"key":"\#(key)","data_base64":"\#(Base64URL.padded(Array(value.utf8)))"\#(more)}"#)
    }
}

/// A client that applies a bucket's revisions in order, and remembers only the last sequence number.
private struct Watcher {
    let node: Int
    var after = 0
    var values: [String: String] = [:]

    mutating func poll(_ world: inout NodeWorld) throws {
        let page = try RevisionPage(
            json: world.call(node, .get("/compat/nats/buckets/b/revisions?max=1000&after=\(after)")).json)
        for revision in page.revisions {
            values[revision.key.text] =
                revision.headers.isEmpty && !revision.payload.isEmpty
                ? String(decoding: revision.payload, as: UTF8.self) : nil
        }
        after = page.lastSequence
    }
}

@Suite("Key-value buckets")
struct BucketTests {
    private func cluster(config: String = "{}") -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [0, 0, 0])
        world.hasNetwork = true
        for (a, b) in [(0, 1), (0, 2), (1, 2)] { world.link(a, b) }
        world.run(milliseconds: 3_000)
        #expect(world.call(0, .put("/compat/nats/buckets/b"), #"{"config":\#(config)}"#).status == 200)
        return world
    }

    @Test("Writes over HTTP and over NATS appear in both views")
    func sharedContext() throws {
        var (world, watcher) = (cluster(), Watcher(node: 2))
        world.write(0, "a", #"{ "x": 1 }"#)
        #expect(world.call(1, .get("/api/context/b/a")).json["value"] == ["x": .number(1)])
        _ = world.call(1, .put("/api/context/b/c"), #"{"value":"text"}"#)
        try watcher.poll(&world)
        #expect(watcher.values == ["a": #"{ "x": 1 }"#, "c": "text"])
        _ = world.call(0, .delete("/api/context/b/a"))
        try watcher.poll(&world)
        #expect(watcher.values == ["c": "text"])
    }

    @Test("A refused rollup removes nothing, and a deletion gets its marker")
    func refusedRollup() throws {
        var (world, watcher) = (cluster(config: #"{"allow_rollup_hdrs":true}"#), Watcher(node: 1))
        for key in ["a", "b"] { world.write(0, key, "1") }
        #expect(world.write(0, ">", String(repeating: "x", count: 600_000), #","rollup":true"#).status >= 400)
        world.write(0, "b", "ignored", #","operation":"DEL""#)
        try watcher.poll(&world)
        #expect(watcher.values == ["a": "1"])
    }

    @Test("A node that reads a bucket after many changes sees the latest revisions in order")
    func manyChanges() throws {
        var (world, watchers) = (cluster(), (0..<3).map { Watcher(node: $0) })
        for round in 0..<2 {
            for key in 0..<80 { world.write(0, "k\(key)", "v\(round)") }
            for at in watchers.indices {
                try watchers[at].poll(&world)
                #expect(watchers[at].values.values.count { $0 == "v\(round)" } == 80)
                #expect(world.call(at, .get("/compat/nats/buckets/b")).json["revisions"] == .number(80))
            }
        }
    }

    @Test(
        "An expired key frees its lock and leaves shared context, even after its coordinator is gone", arguments: 0..<3)
    func expiry(lost: Int) {
        var world = cluster(config: #"{"max_age":20000000000}"#)
        let other = (lost + 1) % 3
        #expect(world.write(lost, "lock", "ada", #","expected_sequence":0"#).status == 201)
        #expect(world.write(other, "lock", "bob", #","expected_sequence":0"#).status == 412)
        world.cutOff = [lost]
        world.run(milliseconds: 21_000)
        #expect(world.call(other, .get("/api/context/b/lock")).status == 404)
        #expect(world.write(other, "lock", "bob", #","expected_sequence":0"#).json["sequence"] == .number(2))
    }

    @Test("After a partition, the watchers of both sides arrive at the values of shared context", arguments: 0..<12)
    func partition(seed: Int) throws {
        var (world, random) = (
            cluster(config: #"{"max_msgs_per_subject":\#(1 + seed % 2)}"#), SeededRandom(seed: UInt64(seed))
        )
        var watchers = (0..<3).map { Watcher(node: $0) }
        world.write(0, "untouched", "0")
        world.cutOff = [seed % 3]
        world.run(milliseconds: 10_000)
        for number in 0..<20 {
            let (node, key) = (Int.random(in: 0..<3, using: &random), "k\(Int.random(in: 0..<8, using: &random))")
            let isDeletion = Int.random(in: 0..<5, using: &random) == 0
            #expect(
                world.write(node, key, isDeletion ? "" : "v\(number)", isDeletion ? #","operation":"DEL""# : "").status
                    == 201)
        }
        for at in watchers.indices { try watchers[at].poll(&world) }
        world.cutOff = []
        world.run(milliseconds: 30_000)
        let entries = world.call(0, .get("/api/context/b")).json.elements ?? []
        let expected = Dictionary(
            uniqueKeysWithValues: entries.map { ($0["key"]?.plain ?? "", $0["value"]?.plain ?? "") })
        for at in watchers.indices {
            try watchers[at].poll(&world)
            #expect(watchers[at].values == expected)
        }
        // A key that neither side has written keeps its revision, so the holder of a lock can still renew it.
        #expect(world.write(1, "untouched", "1", #","expected_sequence":1"#).status == 201)
    }
}
