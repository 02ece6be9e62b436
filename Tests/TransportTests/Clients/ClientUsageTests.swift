import Testing

@testable import Transport

@Suite("The largest user of a shared limit")
struct ClientUsageTests {
    private let ada = ClientAccount(.caller, name: "ada"), bob = ClientAccount(.caller, name: "bob")

    private func largest(_ amounts: [ClientAccount: Int], newcomer: ClientAccount? = nil) -> ClientAccount? {
        let usage = ClientUsage()
        for (account, amount) in amounts {
            let holding = ClientUsage.Holding()
            usage.set(.input, of: holding, to: amount)
            usage.move(holding, to: account)
        }
        return usage.largestUser(of: .input, limit: 160, newcomer: newcomer)
    }

    @Test("A tenant gains nothing by spreading its use over many callers")
    func tenants() {
        let many = (1...5).map { (ClientAccount(.caller, tenant: "acme", name: "\($0)"), 10 + $0) }
        #expect(largest(Dictionary(uniqueKeysWithValues: many + [(ada, 50)])) == many[4].0)
    }

    @Test("An operator keeps a sixteenth, and clients without a credential count against no other account")
    func kinds() {
        let admin = ClientAccount(.operator, name: ""), other = ClientAccount(.caller, tenant: "acme", name: "x")
        #expect(largest([admin: 10, ada: 1]) == ada && largest([admin: 12, ada: 1]) == admin)
        #expect(largest([.unverified: 30, ada: 40, other: 50]) == other)
    }

    @Test("A newcomer displaces only a larger user")
    func newcomer() {
        #expect(largest([ada: 5, bob: 5], newcomer: bob) == bob && largest([ada: 6, bob: 5], newcomer: bob) == ada)
    }
}
