import Engine
import JSON
import Testing

@testable import Retention

@Suite("Shares of backlogs")
struct BacklogSharesTests {
    private func group(_ number: Int, of owner: Name) -> Consumer {
        Consumer(kind: .group, name: Name("\(owner).\(number)"), owner: Owner(key: owner))
    }

    @Test("An owner's many groups take no more from another owner than one would", arguments: [1, 10, 500])
    func manyGroups(count: Int) {
        var shares = BacklogShares()
        for number in 0..<count { shares.add(1_000 / count, to: group(number, of: "mallory")) }
        #expect(shares.allowance(of: group(0, of: "shop"), limit: 1_000) == 500)
        shares.add(500, to: group(0, of: "shop"))
        #expect(shares.allowance(of: group(0, of: "mallory"), limit: 1_000) == 500 / count)
    }

    @Test("A group may use the space that others leave, and a full one leaves a share for its owner's next")
    func unusedSpace() {
        var shares = BacklogShares()
        shares.add(100, to: group(0, of: "ada"))
        shares.add(900, to: group(0, of: "bob"))
        #expect(shares.allowance(of: group(0, of: "bob"), limit: 1_000) == 900)
        #expect(shares.allowance(of: group(1, of: "bob"), limit: 1_000) == 450)
    }
}
