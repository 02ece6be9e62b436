import CRDT
import Gossip
import JSON
import ModelAPI
import Spending
import Testing

@Suite("The shares of a budget")
struct BudgetShareTests {
    private typealias Stakes = [ReplicaID: Shares.Stake]

    /// A node's view: the amount that it last heard of, and the changes of each node that it has seen.
    private struct View {
        var amount: UInt64
        var seen: [Int]
    }

    @Test("A peer that repeats its request gets no second gift until it has used the first")
    func repeatedRequest() {
        let (me, peer) = (ReplicaID(1), ReplicaID(2))
        var stakes: Stakes = [me: .init(parts: Shares.whole)]
        func isSupplied() -> Bool { Shares(stakes, amount: 1_000).isSupplied(peer, needing: 100, by: me) }
        #expect(!isSupplied())
        let parts = Shares(stakes, amount: 1_000).gift(from: me, wanted: 100)
        stakes = [me: .init(parts: Shares.whole - parts), peer: .init(parts: parts)]
        #expect(isSupplied())
        stakes[peer]?.spent = 500
        #expect(!isSupplied())
    }

    @Test(
        "A node that has overspent is promised only the amount that gifts would leave it",
        arguments: [(spent: 200, 466), (spent: 500, 166), (spent: 900, 0)] as [(spent: Int64, UInt64)])
    func giftsAfterOverspending(spent: Int64, obtainable: UInt64) {
        let (me, peer, absent, third) = (ReplicaID(1), ReplicaID(2), ReplicaID(3), Shares.whole / 3)
        let stakes: Stakes = [
            me: .init(parts: third, spent: spent), peer: .init(parts: third), absent: .init(parts: third),
        ]
        let shares = Shares(stakes, amount: 1_000)
        let free = [[me, peer], [me, peer, absent]].map { (nodes: Set) in
            shares.gathered(at: me, from: nodes).free(among: nodes)
        }
        #expect(free == [obtainable, shares.left])
    }

    @Test("Nodes with stale views together spend at most the highest amount", arguments: 1...200 as ClosedRange<UInt64>)
    func safety(seed: UInt64) {
        var random = SeededRandom(seed: seed)
        let nodes = (1...UInt64.random(in: 2...5, using: &random)).map { ReplicaID($0) }
        let scale: UInt64 = [10, 1_000, 1 << 39].randomElement(using: &random) ?? 1
        var highest = UInt64.random(in: 0...scale, using: &random)
        var logs = [[Stakes]](repeating: [], count: nodes.count)
        var views = nodes.map { _ in View(amount: highest, seen: nodes.map { _ in 0 }) }
        func shares(_ view: View) -> Shares {
            var stakes = Stakes(
                uniqueKeysWithValues: nodes.map { ($0, .init(parts: Shares.whole / Int64(nodes.count))) })
            for (log, count) in zip(logs, view.seen) {
                for (node, change) in log.prefix(count).joined() { stakes[node, default: .init()] += change }
            }
            return Shares(stakes, amount: view.amount)
        }
        var spent: UInt64 = 0
        for _ in 0..<150 {
            let (me, peer) = (
                Int.random(in: nodes.indices, using: &random), Int.random(in: nodes.indices, using: &random)
            )
            let mine = shares(views[me])
            switch Int.random(in: 0..<10, using: &random) {
            case 0:
                views[me].amount = .random(in: 0...scale, using: &random)
                highest = max(highest, views[me].amount)
            case 1...4:
                let free = mine.free(at: nodes[me])
                let units = Bool.random(using: &random) ? free : free / 3
                logs[me].append([nodes[me]: .init(spent: Int64(units))])
                spent += units
            case 5...6 where me != peer:
                let parts = mine.gift(from: nodes[me], wanted: .random(in: 1...scale, using: &random))
                logs[me].append([nodes[me]: .init(parts: -parts), nodes[peer]: .init(parts: parts)])
            default:
                views[me].seen = zip(views[me].seen, views[peer].seen).map { max($0, $1) }
                if Bool.random(using: &random) { views[me].amount = views[peer].amount }
            }
            views[me].seen[me] = logs[me].count
            #expect(spent <= highest)
        }
    }

    @Test("The last unit can be spent, however the amount divides", arguments: [1, 2, 100, 999_999_937] as [UInt64])
    func lastUnit(amount: UInt64) {
        let nodes = (1...3 as ClosedRange<UInt64>).map { ReplicaID($0) }
        let stakes = Stakes(uniqueKeysWithValues: nodes.map { ($0, .init(parts: Shares.whole / 3)) })
        #expect(Shares(stakes, amount: amount).free(among: Set(nodes)) == amount)
    }

    @Test("A late refund can be spent, and never exceeds the spending", arguments: [0, 100, 300, 900] as [UInt64])
    func lateRefund(refunded: UInt64) {
        let (a, b, half) = (ReplicaID(1), ReplicaID(2), Shares.whole / 2)
        let shares = Shares(
            [a: .init(parts: half, spent: 300), b: .init(parts: half)], amount: 600, refunded: refunded)
        let left: UInt64 = 300 + min(refunded, 300)
        #expect(shares.left == left)
        #expect(shares.free(at: a) + shares.free(at: b) == left)
    }

    @Test("Sums of usage saturate")
    func saturation() {
        let most = TokenUsage(promptTokens: TokenUsage.range.upperBound, completionTokens: 0)
        var sum = Usage(model: "m", most, price: nil)
        for _ in 0..<70 { sum = sum + sum }
        #expect(sum.promptTokens == 1 << 52)
    }
}
