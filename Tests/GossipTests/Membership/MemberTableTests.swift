import CRDT
import Testing

@testable import Gossip

@Suite("The member table")
struct MemberTableTests {
    @Test("matches a plain list while members join, move, die and leave", arguments: 1...3 as ClosedRange<UInt64>)
    func againstList(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        var table = MemberTable(me: peer(20))
        var model: [ReplicaID: Member] = [:]
        for _ in 0..<400 {
            var member = peer(1 + 2 * rng.below(20))
            member.gossip = peer(15 + rng.below(8)).gossip
            member.name = "n\(rng.below(8))"
            member.state = MemberState.allCases.randomElement(using: &rng)!
            member.incarnation.counter = UInt32(rng.below(3))
            model[member.replica] = member
            switch table.index(of: member.replica) {
            case nil: table.insert(.init(member: member, accuser: member.replica, forgetAt: member.since))
            case let at? where rng.below(3) == 0: model[table.remove(at: at).member.replica] = nil
            case let at?: table[at].member = member
            }
            let all = model.values.sorted { $0.replica < $1.replica }
            let present = all.filter(\.isPresent)
            #expect(table.map(\.member) == all)
            #expect(table.all(at: member.gossip).map(\.member) == all.filter { $0.gossip == member.gossip })
            #expect(table.all(named: member.name).map(\.member) == all.filter { $0.name == member.name })
            let lives = present.reduce(0) { $0 &+ $1.incarnation.memberHash(of: $1.replica) }
            #expect(
                table.census == .init(alive: all.count { $0.state == .alive }, present: present.count, lives: lives))
        }
    }

    @Test("samples distinct members that match a condition, even if only a few do", arguments: [1, 3, 90, 1_000])
    func drawing(oneIn: Int) {
        var table = MemberTable(me: peer(7))
        for member in (1...200 as ClosedRange<UInt64>).map({ peer($0) }) where member.replica != ReplicaID(7) {
            table.insert(.init(member: member, accuser: member.replica, forgetAt: member.since))
        }
        #expect(table.census.alive == 199 && table.index(of: ReplicaID(7)) == nil)
        var rng = SeededRandom(seed: 1)
        let fitting = table.indices.filter { $0 % oneIn == 0 }
        var seen: Set<Int> = []
        for _ in 0..<800 {
            let drawn = table.draw(3, &rng) { $0 % oneIn == 0 }
            #expect(Set(drawn).count == min(3, fitting.count))
            seen.formUnion(drawn)
        }
        #expect(seen.sorted() == fitting)
    }

    @Test("tracks the next suspicion to expire while suspicions begin, are confirmed and end")
    func suspicions() {
        var rng = SeededRandom(seed: 1)
        var all = Suspicions()
        let times: [UInt64] = [600, 400, 250, 100]
        for step in 0..<2_000 as Range<UInt64> {
            let (replica, accuser) = (ReplicaID(rng.below(12)), ReplicaID(rng.below(9)))
            switch rng.below(8) {
            case 0, 1: all.begin(Suspicion(of: replica, by: accuser, at: Instant(microseconds: step * 5_000)))
            case 2: all.remove(replica)
            case 3: all.shift(byMs: 7)
            default: _ = all.confirm(replica, by: accuser)
            }
            let first = all.deadline(times)
            #expect(first == all.map { $0.deadline(times) }.min())
        }
    }
}
