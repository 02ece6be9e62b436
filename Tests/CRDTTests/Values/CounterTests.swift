import CRDT
import Testing

private let (ada, bob, cyd) = (ReplicaID(1), ReplicaID(2), ReplicaID(3))

@Suite("Counters")
struct CounterTests {
    @Test("have the same value for any order and repetition of the replicas' states")
    func everyDelivery() {
        // Two successive states of one replica, and one state each of two others. Gossip may deliver them in any order.
        var states: [GCounter] = []
        var counter = GCounter()
        for amount in [1, 4] as [UInt64] {
            counter.add(amount, by: ada)
            states.append(counter)
        }
        for (replica, amount) in [(bob, 10), (cyd, 100)] as [(ReplicaID, UInt64)] {
            var other = GCounter()
            other.add(amount, by: replica)
            states.append(other)
        }
        everyOrder(of: states) { order in
            var sum = GCounter()
            for state in order + order.reversed() { sum.merge(state) }
            #expect(sum.value == 115)
        }
        #expect(brokenLaw(states + [GCounter()]) == nil)
    }

    @Test("support decrements as a PN-counter")
    func positiveNegative() {
        var (left, right) = (PNCounter(), PNCounter())
        left.add(5, by: ada)
        left.add(-7, by: ada)
        right.add(-1, by: bob)
        right.add(40, by: bob)
        #expect(left.value == -2)
        #expect(right.value == 39)
        #expect(brokenLaw([left, right, PNCounter()]) == nil)
        #expect(left.merge(right) == true)
        #expect(left.merge(right) == false)
        #expect(left.value == 37)
    }

    @Test("do not store zeros, so equal counts are equal values")
    func zero() {
        var counter = GCounter()
        counter.add(0, by: ada)
        #expect(counter == GCounter())
    }

    @Test("saturate instead of overflowing")
    func saturation() {
        var counter = GCounter()
        counter.add(.max, by: ada)
        counter.add(1, by: ada)
        counter.add(1, by: bob)
        #expect(counter.value == .max)
        var both = PNCounter()
        for _ in 0..<3 { both.add(.max, by: ada) }
        #expect(both.value == .max)
        for _ in 0..<6 { both.add(.min, by: bob) }
        #expect(both.value == 0, "both sums are saturated")
        var down = PNCounter()
        for _ in 0..<3 { down.add(.min, by: bob) }
        #expect(down.value == -.max)
    }
}

@Suite("Bounded counters")
struct BoundedCounterTests {
    @Test("never fall below zero, for any sequence of spending, transfers and reads", arguments: 0..<100)
    func random(seed: UInt64) {
        var state = seed &* 0x9e37_79b9_7f4a_7c15 | 1
        func roll(_ count: UInt64) -> UInt64 {
            state ^= state << 13
            state ^= state >> 7
            state ^= state << 17
            return state % count
        }
        let nodes = (1...4).map { ReplicaID($0) }
        var copies = Array(repeating: BoundedCounter(), count: nodes.count)
        copies[0].add(1_000, by: nodes[0])
        var spent: UInt64 = 0
        for _ in 0..<300 {
            let (me, other) = (Int(roll(4)), Int(roll(4)))
            switch roll(3) {
            case 0:
                let amount = roll(200)
                if copies[me].spend(amount, by: nodes[me]) { spent += amount }
            case 1: _ = copies[me].give(roll(300), from: nodes[me], to: nodes[other])
            default: copies[me].merge(copies[other])
            }
            #expect(spent <= 1_000)
        }
        for _ in 0..<2 { for me in copies.indices { for other in copies { copies[me].merge(other) } } }
        #expect(copies.allSatisfy { $0 == copies[0] && $0.value == 1_000 - Int64(spent) })
        #expect(nodes.reduce(0) { $0 + Int64(copies[0].share(of: $1)) } == copies[0].value)
    }
}
