import CRDT

/// The division of one budget among the nodes, in one unit and period.
///
/// This is escrow (O'Neil, "The Escrow Transactional Method", TODS 1986), with one change: a node holds a *fraction* of
/// the budget instead of an amount, and may spend that fraction of whatever amount it knows. The fractions add up to
/// one, and a node gives away only a part that it has not used. So the total never exceeds the highest amount that any
/// node has known, and changing the amount needs no coordination.
///
/// After the amount is lowered, some nodes may have spent more than their fractions are now worth. The excess is taken
/// from the others in proportion to their fractions, so that the total also stays within the new amount.
package struct Shares: Equatable, Sendable {
    /// A node's fraction and spending, or a change of them.
    package struct Stake: Equatable, Sendable {
        /// The fraction, where `Shares.whole` is the entire budget.
        package var parts: Int64 = 0
        package var spent: Int64 = 0

        package init(parts: Int64 = 0, spent: Int64 = 0) { (self.parts, self.spent) = (parts, spent) }

        /// Wraps, because a node's net transfers can grow without limit when parts move in a circle. The sum over all
        /// nodes' transfers is still exact.
        package static func += (a: inout Stake, b: Stake) {
            a = Stake(parts: a.parts &+ b.parts, spent: a.spent &+ b.spent)
        }

        package var negated: Stake { Stake(parts: 0 &- parts, spent: 0 &- spent) }
    }

    package static let whole = Int64(Slots.count) << 56
    /// Added to each fraction, so that rounding in transfers does not make the last unit unspendable. With amounts below
    /// 2⁴⁰ and fewer than 3,000 nodes, all of it together is worth less than one unit.
    private static let slack: Int128 = 1_024

    package private(set) var stakes: [ReplicaID: Stake]
    package let amount: UInt64
    /// Spending in the stakes that was refunded to all nodes together. It acts like a rise of the amount.
    private let refunded: Int128
    /// The worth of a fraction: `rate.parts` may spend `rate.amount`.
    private let rate: (amount: Int128, parts: Int128)

    /// Parts that no stake holds count as held by a node that has spent nothing.
    package init(_ stakes: [ReplicaID: Stake], amount: UInt64, refunded: UInt64 = 0) {
        self.stakes = stakes.mapValues { Stake(parts: max(0, $0.parts), spent: max(0, $0.spent)) }
        self.amount = amount
        var within = Array(self.stakes.values)
        self.refunded = min(Int128(refunded), within.reduce(0) { $0 + Int128($1.spent) })
        var rate = (amount: Int128(amount), parts: max(Int128(Self.whole), within.reduce(0) { $0 + Int128($1.parts) }))
        rate.amount += self.refunded
        while let over = within.firstIndex(where: { $0.spent > Self.worth(of: $0.parts, at: rate) }) {
            let stake = within.remove(at: over)
            rate = (max(0, rate.amount - Int128(stake.spent)), rate.parts - Int128(stake.parts))
        }
        self.rate = rate
    }

    private static func worth(of parts: Int64, at rate: (amount: Int128, parts: Int128)) -> Int64 {
        guard parts > 0, rate.parts > 0 else { return 0 }
        return Int64(min(rate.amount, (Int128(parts) + slack) * rate.amount / rate.parts))
    }

    package static func == (a: Shares, b: Shares) -> Bool {
        a.stakes == b.stakes && a.amount == b.amount && a.refunded == b.refunded
    }

    /// The total that all nodes have spent or reserved.
    package var spent: UInt64 { UInt64(clamping: stakes.values.reduce(-refunded) { $0 + Int128($1.spent) }) }

    package var left: UInt64 { amount - min(amount, spent) }

    /// The amount that a node may still spend without its peers.
    package func free(at node: ReplicaID) -> UInt64 {
        stakes[node].map { min(left, UInt64(max(0, Self.worth(of: $0.parts, at: rate) - $0.spent))) } ?? 0
    }

    /// The division in which `free(among: peers)` is the amount that `node` can obtain.
    ///
    /// That is this one, unless the node has spent more than its fraction is worth. Gifts then first cover its excess,
    /// which raises the worth of all other fractions, also of those that are out of its reach.
    package func gathered(at node: ReplicaID, from peers: Set<ReplicaID>) -> Shares {
        guard var pool = stakes[node], pool.spent > Self.worth(of: pool.parts, at: rate) else { return self }
        var others = stakes.filter { $0.key != node }
        for (peer, stake) in others where peers.contains(peer) && unusedParts(at: peer) > 0 {
            pool += stake
            others[peer] = nil
        }
        others[node] = pool
        guard others.count < stakes.count else { return self }
        return Shares(others, amount: amount, refunded: UInt64(refunded)).gathered(at: node, from: peers)
    }

    /// The amount that these nodes could spend if they moved all their unused parts to one that has not overspent.
    package func free(among nodes: Set<ReplicaID>) -> UInt64 {
        let parts = nodes.reduce(Int128(0)) { $0 + Int128(unusedParts(at: $1)) }
        return min(left, UInt64(Self.worth(of: Int64(clamping: parts), at: rate)))
    }

    /// The parts that a node gives to a peer which lacks `wanted` units: that much and half of the rest, so that the peer
    /// need not ask again soon.
    package func gift(from node: ReplicaID, wanted: UInt64) -> Int64 {
        let unused = unusedParts(at: node)
        let needed = min(unused, parts(worth: Int64(clamping: wanted)))
        return needed + (unused - needed) / 2
    }

    /// Whether a peer that needs `total` units already holds them, and as much as `node`. It then asks only because
    /// it has not received an earlier gift yet, and each repetition would halve the share of `node` again.
    package func isSupplied(_ peer: ReplicaID, needing total: UInt64, by node: ReplicaID) -> Bool {
        free(at: peer) >= max(total, free(at: node))
    }

    private func unusedParts(at node: ReplicaID) -> Int64 {
        stakes[node].map { max(0, $0.parts - parts(worth: $0.spent)) } ?? 0
    }

    /// The fewest parts that are worth an amount.
    private func parts(worth amount: Int64) -> Int64 {
        guard rate.amount > 0 else { return amount > 0 ? .max : 0 }
        return Int64(clamping: (Int128(min(amount, 1 << 60)) * rate.parts + rate.amount - 1) / rate.amount)
    }
}
