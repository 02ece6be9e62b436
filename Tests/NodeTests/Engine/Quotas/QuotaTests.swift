import Engine
import JSON
import Testing

@Suite("Sharing a limit")
struct QuotaTests {
    private let quota = Quota(1_600)

    /// Takes as much as the quota allows, and returns the amount.
    private func fill(_ pool: inout SharedPool, as owner: Owner) -> Int {
        while pool.refusal(to: owner, under: quota) == nil { pool.add(1, to: owner) }
        return pool[owner]
    }

    @Test("Each greedy owner leaves room for the next, and all of them leave the operators' reserve")
    func greedyOwners() {
        var pool = SharedPool()
        for (name, expected) in [800, 467, 156, 52, 17, 6, 2, 0].enumerated() {
            #expect(quota.maximumShare(besides: pool.total) == expected)
            #expect(fill(&pool, as: Owner(key: "\(name)")) == expected)
        }
        #expect(fill(&pool, as: .operator) == 100)
    }

    @Test("Near the limit, the largest owner is refused first")
    func largestFirst() {
        #expect(quota.refusal(to: .anonymous, held: 500, total: 1_400) == .shareUsed(200))
        #expect(quota.refusal(to: .anonymous, held: 100, total: 1_400) == nil)
        #expect(quota.refusal(to: .anonymous, held: 0, total: 1_500) == .limitReached)
    }

    @Test("A share that an operator has granted holds up to the reserve")
    func granted() {
        let quota = Quota(1_600, share: .granted(.max))
        #expect(quota.refusal(to: .anonymous, held: 1_499, total: 1_499) == nil)
        #expect(quota.refusal(to: .anonymous, held: 1_500, total: 1_500) == .limitReached)
    }

    @Test("Callers who choose their own names are one owner")
    func owners() {
        let tenant = "7f1c9d1e-3b52-4c0e-9a51-0d6a3c1f2b44"
        #expect(Owner(subject: tenant + ".ann", isAuthenticated: true).name == Name(tenant))
        #expect(Owner(subject: "team.ann", isAuthenticated: true).name == "team.ann")
        #expect(Owner(subject: "ann", isAuthenticated: false) == .anonymous)
        #expect(!Owner(subject: "operator", isAuthenticated: true).isOperator)
    }
}
