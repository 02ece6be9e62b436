import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import Spending

extension NodeWorld {
    /// Reserves tokens at a node, 50 at a time, until it refuses or has given `most`. Returns how many it gave.
    fileprivate mutating func spend(at i: Int, most: Int = 1_000) -> Int {
        for spent in stride(from: 0, to: most, by: 50) {
            forget(i, 7)
            let body = Array(#"{"model":"m","prompt_tokens":50}"#.utf8)
            feed(.request(RequestID(7), .post("/api/budgets/ada/reserve"), by: .local), body, to: i)
            run(milliseconds: 1_600)
            if responses(i).map(\.status) != [200] { return spent }
        }
        return most
    }
}

@Suite("Budgets")
struct BudgetTests {
    /// Three nodes in memory, and a budget of 600 tokens. Node 0 has spent 50 of its 300; the others have 150 each.
    private static func world() -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        let budget = Array(#"{"value":{"tokens":600}}"#.utf8)
        world.put("context/budgets", [.create, .set(field: "key/ada", value: budget)], at: 0)
        #expect(world.spend(at: 0, most: 50) == 50)
        return world
    }

    @Test("hold in a partition so long that the sides forget each other, and after it")
    func longPartition() {
        var world = Self.world()
        #expect(world.spend(at: 2, most: 50) == 50)
        world.cutOff = [2]
        world.run(milliseconds: 45_000)
        #expect(world.nodes[2].engine.cluster.membership.members.count == 1)
        #expect([world.spend(at: 0), world.spend(at: 2)] == [400, 100])
        world.cutOff = []
        #expect(world.spend(at: 0) == 0)
        world.run(milliseconds: 10_000)
        #expect((0..<3).map { world.spend(at: $0) } == [0, 0, 0])
    }

    @Test("release the share of an absent node only when an operator removes it")
    func removal() {
        var world = Self.world()
        #expect(world.spend(at: 2, most: 50) == 50)
        world.cutOff = [2]
        world.run(milliseconds: 45_000)
        #expect(world.spend(at: 0) == 400)
        #expect(world.send(1, .delete("/api/cluster/members/n2")).status == 204)
        world.run(milliseconds: 2_000)
        #expect(world.spend(at: 0) == 100)
        #expect(world.spend(at: 1) == 0)
    }

    @Test("count reported usage without overflow")
    func saturation() {
        let huge = Usage(model: "m", promptTokens: .max, completionTokens: .max)
        let sum = Array(repeating: huge, count: 10_000).reduce(Usage(), +)
        #expect(sum.promptTokens == Usage.maximum && sum.tokens == 2 * Usage.maximum)
    }

    @Test("report which node holds the rest, and name none once everything is spent")
    func refusal() {
        var world = Self.world()
        let name = world.nodes[2].engine.settings.name
        world.cutOff = [2]
        world.run(milliseconds: 4_000)
        #expect(world.spend(at: 0, most: 400) == 400)
        #expect(world.spend(at: 0) == 0)
        let held = [name, "\(world.nodes[2].engine.replica)"].map { "the rest is held by \($0)," }
        #expect(held.contains { world.responses(0).first?.text.contains($0) ?? false })

        world = Self.world()
        #expect(world.spend(at: 0) == 550)
        #expect(world.responses(0).first?.text.contains("used up for now") == true)
    }

    @Test("keep the share of a node that has left", arguments: [0, 50])
    func left(afterSpending spent: Int) {
        var world = Self.world()
        #expect(world.spend(at: 2, most: spent) == spent)
        world.feed(.leave, [], to: 2)
        world.run(milliseconds: 1_000)
        world.cutOff = [2]
        world.run(milliseconds: 15_000)
        #expect(world.nodes[0].engine.cluster.membership.members.count == 2)
        #expect(world.spend(at: 0) == 550 - spent)
    }
}
