import CRDT
import Testing

@testable import Spending

@Suite("Spending that release 0.3.0 has imported")
struct SpendingOriginsTests {
    /// The tokens in a ledger to which an import has added 600 of a node's 700, after that node's log has reached `logged`.
    private func spent(logged: Int64, sinceMs: UInt64 = 1) -> Int64 {
        var log = Ledger.Entry(node: ReplicaID(1), sinceMs: sinceMs)
        log.add(.init(node: log.node, unit: .tokens, stake: .init(spent: logged)))
        let imported = SpendingOrigins.Imported(
            origin: .init(node: log.node, sinceMs: 1), total: Charge(tokens: 700, microdollars: 0),
            added: Charge(tokens: 600, microdollars: 0))
        return logged + 600 - Int64(SpendingOrigins(logs: [log], imported: [imported], refunds: []).countedTwice.tokens)
    }

    @Test("The highest total of a node counts, however it arrives", arguments: [100, 150, 700, 800, 1_000] as [Int64])
    func logArrivesLater(total: Int64) { #expect(spent(logged: total) == max(700, total)) }

    @Test("A node's spending before a budget's deletion adds to that after it")
    func deletion() { #expect(spent(logged: 30, sinceMs: 2) == 630) }
}
