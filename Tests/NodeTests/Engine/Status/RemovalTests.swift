import CRDT
import JSON
import Testing

@testable import Engine

private let (a, b, c, d) = (ReplicaID(1), ReplicaID(2), ReplicaID(3), ReplicaID(4))

private func forced(_ side: Set<ReplicaID>, absent: Set<ReplicaID>) -> Removal.Mandate {
    .forced(side: side, absent: absent, votes: side.count)
}

/// The removals of one side of a partition. Each knows `before` and the earlier ones.
private func side(
    after before: [Removal] = [], _ orders: (author: ReplicaID, member: ReplicaID, mandate: Removal.Mandate)...
) -> [Removal] {
    orders.reduce(into: []) { $0.append(Removals(before + $0).next(of: $1.member, by: $1.author, $1.mandate)) }
}

private func removed(_ all: [Removal]) -> Set<ReplicaID> { Set(Removals(all).counting.map(\.member)) }

@Suite("The verdict on removals")
struct RemovalTests {
    private let byLaptop = side((c, a, forced([c], absent: [a, b])), (c, b, forced([c], absent: [a, b])))

    @Test("A veto cancels all forced removals that left out the same voters, and they can be repeated afterwards")
    func veto() {
        var all = byLaptop
        #expect(removed(all) == [a, b] && Removals(all).agreed.isEmpty)
        all[0].isVetoed = true
        #expect(removed(all).isEmpty)
        #expect(removed(all + side(after: all, (c, a, forced([c], absent: [a, b])))) == [a])
    }

    @Test("A veto spares a forced removal that left out other voters")
    func unrelatedVeto() {
        var all = side((c, d, forced([b, c], absent: [a, d])), (c, b, forced([c], absent: [a, b, d])))
        all[1].isVetoed = true
        #expect(removed(all) == [d])
    }

    @Test("Only a running majority that was left out vetoes")
    func whoVetoes() {
        let everyone: Set = [a, b, c, d]
        func vetoers(_ removal: Removal, running: Set<ReplicaID>, down: Set<ReplicaID> = []) -> Set<ReplicaID> {
            running.filter { removal.mayVeto(at: $0, running: running, down: down) }
        }
        let byHalf = side((a, c, forced([a, b], absent: [c, d])))[0]
        let byOne = side((a, c, forced([a], absent: [b, c, d])))[0]
        let agreed = side((a, c, .majority))[0]
        #expect(vetoers(byLaptop[0], running: everyone) == [a, b], "not the author or a later member")
        #expect(vetoers(byLaptop[0], running: [a, c], down: [b]).isEmpty, "one of three is no majority")
        #expect(vetoers(byLaptop[0], running: [a, c, d]).isEmpty, "d has replaced b, and one of two is no majority")
        #expect(vetoers(byOne, running: [a, b, c]) == [b, c], "d was replaced, and two of three are a majority")
        #expect(vetoers(byOne, running: [a, b, c], down: [d]).isEmpty, "two of four are no majority")
        #expect(vetoers(byHalf, running: everyone).isEmpty, "half is no majority")
        #expect(vetoers(agreed, running: everyone).isEmpty)
    }

    @Test("A majority's removal overrules the concurrent forced removals of the other side")
    func majorityWins() { #expect(removed(byLaptop + side((a, c, .majority))) == [c]) }

    @Test("Forced removals on both sides cancel each other, and can be repeated afterwards")
    func bothForced() {
        let (left, right) = (forced([a, b], absent: [c, d]), forced([c, d], absent: [a, b]))
        let all = side((a, c, left), (b, d, left)) + side((d, b, right))
        #expect(removed(all).isEmpty)
        #expect(removed(all + side(after: all, (a, c, left))) == [c])
    }

    @Test("Concurrent forced removals on one side both count")
    func sameSide() {
        let left = forced([a, b], absent: [c, d])
        #expect(removed(side((a, c, left)) + side((b, d, left))) == [c, d])
    }

    @Test("A removal still counts after the later removal of its author")
    func retiredAuthor() { #expect(removed(byLaptop + side(after: byLaptop, (d, c, .majority))) == [a, b, c]) }

    @Test("Whatever three separated nodes remove, an author survives, and the order of arrival does not matter")
    func someAuthorSurvives() {
        let nodes: Set = [a, b, c]
        func choices(_ author: ReplicaID) -> [[Removal]] {
            let others = nodes.subtracting([author]).sorted()
            let mandates = [Removal.Mandate.majority, forced([author], absent: Set(others))]
            let single = others.flatMap { member in mandates.map { side((author, member, $0)) } }
            let double = mandates.flatMap { first in
                mandates.map { side((author, others[0], first), (author, others[1], $0)) }
            }
            return [[]] + single + double
        }
        for first in choices(a) {
            for second in choices(b) {
                for third in choices(c) {
                    let all = first + second + third
                    let authors = Set(Removals(all).counting.map(\.author))
                    #expect(authors.isEmpty || !authors.isSubset(of: removed(all)), "\(all)")
                    #expect(removed(all.reversed()) == removed(all))
                }
            }
        }
    }

    @Test("Removals and vetoes are read back from their fields")
    func fields() {
        let all = byLaptop + side(after: byLaptop, (d, c, .majority))
        let stamp = HybridTimestamp(time: 1, replica: a)
        let fields = all.map { DocumentMap.Field(name: $0.field, value: $0.json.encoded(), stamp: stamp) }
        #expect(Removals(fields: fields).counting == all)
        let veto = DocumentMap.Field(name: all[0].vetoField, value: JSONValue.string("a").encoded(), stamp: stamp)
        #expect(Removals(fields: fields + [veto]).counting == Array(all.dropFirst(2)))
    }
}
