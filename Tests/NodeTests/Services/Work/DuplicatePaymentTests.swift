import CRDT
import Testing

@testable import Accounts
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

@Suite("Payments that two nodes have made under one id")
struct DuplicatePaymentTests {
    /// Two nodes that have never been linked, so no partition is declared. Ada has 10 credits at each.
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    init() {
        for node in 0..<2 {
            world.registerAgent(["ada", "bob", "eve"], at: node)
            #expect(world.send(node, .post("/api/accounts/ada/grants"), #"{"amount":10}"#).status == 200)
        }
    }

    /// Sends a transfer, and lets time pass so that the next one is later.
    @discardableResult
    private mutating func pay(_ amount: Int, from payer: String, to payee: String, id number: Int, at node: Int) -> Int
    {
        let body = #"{"to":"\#(payee)","amount":\#(amount),"id":"\#(id(number))"}"#
        defer { world.run(milliseconds: 5) }
        return Int(world.taskResponse(node, .post("/api/accounts/\(payer)/transfers"), body).status)
    }

    private mutating func merge() {
        world.link(0, 1)
        world.run(milliseconds: 3_000)
    }

    /// The balances of ada, bob and eve.
    private mutating func expectBalances(_ expected: [Int], sourceLocation: SourceLocation = #_sourceLocation) {
        for node in 0..<2 {
            let found = ["ada", "bob", "eve"].map {
                world.send(node, .get("/api/accounts/\($0)")).object["balance"] as? Int
            }
            #expect(found == expected, sourceLocation: sourceLocation)
        }
    }

    @Test(
        "A reversal takes as much as the payee has, and needs that share at its own node",
        arguments: [
            (9, 5, 0, ReversalStep.take(5)), (9, 2, 0, .fetchShare(3)), (9, 2, 60_000, .fetchShare(3)),
            (3, 3, 0, .awaitCredits), (3, 3, 2_000, .take(3)), (3, 1, 2_000, .fetchShare(2)), (0, 0, 2_000, .take(0)),
            (-4, 6, 2_000, .take(0)),
        ])
    func steps(balance: Int, share: Int, waitedMs: Int, step: ReversalStep) {
        #expect(ReversalStep(amount: 5, balance: balance, share: share, waitedMs: UInt64(waitedMs)) == step)
    }

    @Test("The later transfer is reported and reversed once, and both statements add up to the balances")
    mutating func transfer() {
        for node in 0..<2 { pay(4, from: "ada", to: "bob", id: 1, at: node) }
        merge()
        for node in 0..<2 { world.rebuild(node) }
        #expect(pay(4, from: "ada", to: "bob", id: 1, at: 1) == 200)
        world.run(milliseconds: 30_000)
        expectBalances([16, 4, 0])
        for (agent, amounts) in [("ada", [4, -4, -4]), ("bob", [-4, 4, 4])] {
            let entries = world.send(0, .get("/api/accounts/\(agent)/statement")).list
            #expect(entries.filter { $0["payment_id"] as? String == id(1) }.map { $0["amount"] as? Int } == amounts)
            #expect(entries.first?["reason"] as? String == "reversal")
        }
        #expect((0..<2).map { world.metric($0, "account_reversals_total") } == [0, 1])
        for node in 0..<2 {
            let reports = world.send(node, .get("/api/events/topic/hypha.cluster")).list
                .filter { $0["type"] as? String == "cluster.conflict" }.map { $0["data"] as? [String: String] }
            let terms = "4 from ada to bob"
            let expected = ["kind": "double_payment", "subject": id(1), "detail": "bob", "kept": terms, "lost": terms]
            #expect(reports == [expected])
        }
    }

    @Test("The reversal of a grant lowers the granted total")
    mutating func grant() {
        for node in 0..<2 { _ = world.send(node, .post("/api/accounts/bob/grants"), #"{"amount":7,"id":"\#(id(1))"}"#) }
        merge()
        expectBalances([20, 7, 0])
        #expect(world.send(0, .get("/api/accounts/bob")).object["granted"] as? Int == 7)
    }

    @Test("Of two different transfers the earlier one counts, and the other is refused from then on")
    mutating func differentBodies() {
        pay(4, from: "ada", to: "bob", id: 1, at: 1)
        pay(6, from: "ada", to: "eve", id: 1, at: 0)
        merge()
        #expect(pay(6, from: "ada", to: "eve", id: 1, at: 0) == 409)
        expectBalances([16, 4, 0])
    }

    @Test("A reversal fetches the payee's credits from another node")
    mutating func shareElsewhere() {
        for node in 0..<2 { pay(4, from: "ada", to: "bob", id: 1, at: node) }
        pay(4, from: "bob", to: "eve", id: 2, at: 1)
        merge()
        expectBalances([16, 0, 4])
    }

    @Test("Credits that the payee has spent are shown as unrecovered, and are not collected later")
    mutating func spent() {
        for node in 0..<2 {
            pay(4, from: "ada", to: "bob", id: 1, at: node)
            pay(3 + node, from: "bob", to: "eve", id: 2 + node, at: node)
        }
        merge()
        expectBalances([13, 0, 7])
        let last = world.send(0, .get("/api/accounts/bob/statement")).list.first
        #expect(last?["amount"] as? Int == -1 && last?["unrecovered"] as? Int == 3)
        pay(5, from: "ada", to: "bob", id: 4, at: 0)
        world.run(milliseconds: 30_000)
        expectBalances([8, 5, 7])
    }

    @Test("A duplicate that was passed on by another duplicate is reversed in full", arguments: [(1, 2), (2, 1)])
    mutating func chain(first: Int, second: Int) {
        for node in 0..<2 {
            pay(4, from: "ada", to: "bob", id: first, at: node)
            pay(4, from: "bob", to: "eve", id: second, at: node)
        }
        merge()
        expectBalances([16, 0, 4])
    }

    @Test("A reward returns to the agent that reserved it, if another task with its id wins", arguments: [0, 2])
    mutating func rewards(winningReward: Int) {
        _ = world.send(1, .post("/api/accounts/bob/grants"), #"{"amount":5}"#)
        for (node, poster, reward) in [(0, "ada", 3), (1, "bob", winningReward)] {
            let terms = #"{"id":"t","created_by":"\#(poster)","description":"d","reward":\#(reward)}"#
            #expect(world.taskResponse(node, .post("/api/tasks"), terms).status == 201)
            world.run(milliseconds: 5)
        }
        merge()
        let token = world.taskResponse(0, .post("/api/tasks/t/claim"), #"{"agent_id":"eve"}"#).object["token"] as? Int
        _ = world.taskResponse(0, .post("/api/tasks/t/complete"), #"{"agent_id":"eve","token":\#(token ?? 0)}"#)
        world.run(milliseconds: 3_000)
        expectBalances([20, 5 - winningReward, winningReward])
    }
}
