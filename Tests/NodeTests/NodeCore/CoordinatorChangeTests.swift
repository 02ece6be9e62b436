import CRDT
import Gossip
import ServiceKit
import Testing

@testable import Context
@testable import Engine
@testable import JSON
@testable import NodeCore

/// Three nodes, of which node 1 gives up its keys and node 0 takes them over. A silent node still gossips, so the news
/// that it has stepped down overtakes its last writes.
@Suite("A change of coordinator without a partition")
struct CoordinatorChangeTests {
    private var world = NodeWorld(clocksAheadMs: [], profile: .fast)

    init() throws {
        world.hasNetwork = true
        for _ in 0..<3 { try world.addWithStore(profile: .fast) }
        world.run(milliseconds: 2_000)
    }

    /// A name for which node 1 has the highest weight, and node 0 the next.
    private func name(_ key: (String) -> String) throws -> String {
        let ids = world.nodes.map { $0.engine.kernel.replica }
        let found = (0..<200).map { "k\($0)" }.first { name in
            let bytes = Array(key(name).utf8)
            let hash = XXH64.hash(bytes.span.bytes)
            let weights = ids.map { XXH64.avalanche(hash ^ $0.rawValue) }
            return weights[1] > weights[0] && weights[0] > weights[2]
        }
        return try #require(found)
    }

    private func key() throws -> String { try name { "\(DocumentKind.context.name("a"))/\($0)" } }

    /// Creates a key of node 1, and returns a write with its ETag as the condition.
    private mutating func conditionalWrite() throws -> Request {
        let key = try key()
        let creation = Request.make(.put, "/api/context/a/\(key)", headers: ["If-None-Match": "*"])
        world.begin(creation, #"{"value":0}"#, at: 1, id: 9)
        world.run(milliseconds: 200)
        let tag = try #require(world.responses(1, to: 9).last).tag
        return .make(.put, "/api/context/a/\(key)", headers: ["If-Match": "\"\(tag)\""])
    }

    private mutating func status(of request: Request, at i: Int) -> UInt16? {
        world.begin(request, #"{"value":1}"#, at: i)
        world.run(milliseconds: 100)
        return world.responses(i).last?.status
    }

    private mutating func leave(_ i: Int) {
        world.feed(.leave, [], to: i)
        world.run(milliseconds: 100)
    }

    private mutating func statusAfterSilence(at i: Int) -> UInt16? {
        world.silent = []
        world.run(milliseconds: 1_000)
        return world.responses(i).last?.status
    }

    @Test("The successor of a leaving node refuses an ETag that the node has accepted", arguments: [0, 2])
    mutating func leaves(client: Int) throws {
        let write = try conditionalWrite()
        world.silent = [1]
        #expect(status(of: write, at: 1) == nil, "no majority has the write yet")
        leave(1)
        #expect(status(of: write, at: client) == nil)
        #expect(statusAfterSilence(at: client) == 412)
    }

    @Test("A node that becomes healthy refuses an ETag that its substitute has accepted")
    mutating func recovers() throws {
        let write = try conditionalWrite()
        world.fullDisks = [1]
        world.begin(.put("/api/context/a/filler"), #"{"value":0}"#, at: 1, id: 9)
        world.run(milliseconds: 500)
        // A refused condition, for which the substitute has to get the majority's lease.
        let creation = Request.make(.put, "/api/context/a/\(try key())", headers: ["If-None-Match": "*"])
        #expect(status(of: creation, at: 0) == 412)
        world.silent = [0]
        world.begin(write, #"{"value":1}"#, at: 0, id: 7)
        world.fullDisks = []
        world.run(milliseconds: 1_500)
        #expect(!world.nodes[1].engine.kernel.cluster.membership.me.isImpaired)
        #expect(status(of: write, at: 1) == nil)
        #expect(statusAfterSilence(at: 1) == 412 && world.responses(0, to: 7).last?.status == 200)
    }

    @Test("A forwarded request that the leaving node has decided is not decided again")
    mutating func forwarded() throws {
        let write = try conditionalWrite()
        world.silent = [1]
        #expect(status(of: write, at: 2) == nil)
        leave(1)
        world.run(milliseconds: 400)
        #expect(statusAfterSilence(at: 2) == 200)
    }

    @Test("A predecessor that never responds is replaced at the time limit")
    mutating func staysSilent() throws {
        let write = try conditionalWrite()
        world.silent = [1]
        leave(1)
        world.run(milliseconds: Handover.responseLimitMs)
        #expect(status(of: write, at: 0) == 200)
    }

    @Test("A message that a leaving node has reserved for one client is not given to another")
    mutating func reserved() throws {
        let agent = try name { $0 }
        let take = Request.post("/api/bus/mailbox/\(agent)/take?max=1")
        world.begin(take, at: 1, id: 8)
        world.run(milliseconds: 100)
        world.begin(.post("/api/bus/messages"), message(1, to: agent), at: 1, id: 9)
        world.run(milliseconds: 200)
        world.begin(take, at: 2)
        world.silent = [2]
        world.run(milliseconds: 50)
        leave(1)
        world.begin(take, at: 0)
        world.run(milliseconds: 100)
        #expect(statusAfterSilence(at: 0) == 200 && world.responses(0).last?.list.isEmpty == true)
        #expect(world.responses(2).last?.list.count == 1)
    }
}
