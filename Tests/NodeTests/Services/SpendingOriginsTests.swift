import CRDT
import Testing

@testable import Spending

@Suite("Imported spending")
struct SpendingOriginsTests {
    /// The entries of a ledger, with amounts in tokens.
    private struct Copy {
        var logs: [Ledger.Entry] = [], imports = Ledger.Entry()

        var origins: SpendingOrigins { SpendingOrigins(logs: logs, imports: imports, refunds: []) }
        var spent: Int64 {
            (logs + [imports]).flatMap(\.changes).reduce(0) { $0 + $1.stake.spent } - Int64(origins.countedTwice.tokens)
        }

        /// Replaces the entry of a node's log.
        mutating func set(_ total: Int64, at node: UInt64, sinceMs: UInt64 = 1) {
            var entry = Ledger.Entry(node: ReplicaID(node), sinceMs: sinceMs)
            entry.add(.init(node: entry.node, unit: .tokens, stake: .init(spent: total)))
            logs = logs.filter { $0.node != entry.node } + [entry]
        }

        mutating func merge(_ export: Copy, isApplied: Bool = false) {
            let ahead = Set(isApplied ? [] : export.logs.map(\.node))
            let (missing, records) = origins.merging(export.origins, ahead: ahead)
            guard missing != Charge() else { return }
            imports.origins = records
            imports.add(.init(unit: .tokens, stake: .init(spent: Int64(missing.tokens))))
        }
    }

    private func copy(_ total: Int64, at node: UInt64) -> Copy {
        var copy = Copy()
        copy.set(total, at: node)
        return copy
    }

    @Test("The highest total of a node counts, however it arrives", arguments: [150, 700, 800, 1_000] as [Int64])
    func logArrivesLater(total: Int64) {
        var ledger = copy(100, at: 1)
        ledger.merge(copy(700, at: 1))
        ledger.set(total, at: 1)
        #expect(ledger.spent == max(700, total))
        ledger.merge(copy(900, at: 1))
        #expect(ledger.spent == max(900, total))
    }

    @Test("Spending that returns through another cluster counts once")
    func roundTrip() {
        var (first, second) = (copy(100, at: 1), copy(20, at: 2))
        second.merge(first)
        first.set(130, at: 1)
        first.merge(second)
        second.merge(first)
        #expect([first.spent, second.spent] == [150, 150])
    }

    @Test("A node's spending before a budget's deletion adds to that after it")
    func deletion() {
        var ledger = Copy()
        ledger.set(30, at: 1, sinceMs: 2)
        ledger.merge(copy(100, at: 1))
        #expect(ledger.spent == 130)
    }

    @Test("A reservation that the cluster has settled since is not added")
    func settledReservation() {
        var ledger = copy(15, at: 1)
        ledger.merge(copy(100, at: 1), isApplied: true)
        #expect(ledger.spent == 15)
    }

    @Test("An export with more origins than are recorded counts once, also in a further cluster")
    func manyOrigins() {
        var (export, ledger, further) = (Copy(), Copy(), Copy())
        for node: UInt64 in 1...300 { export.set(10, at: node) }
        for _ in 0..<2 {
            ledger.merge(export)
            further.merge(ledger)
        }
        #expect(ledger.imports.origins.count == 256 && [ledger.spent, further.spent] == [3_000, 3_000])
    }
}
