import CRDT

/// The rumors that are still to be sent: at most one per member. Those sent least often go first, and of these the
/// newest (SWIM section 4.1).
///
/// The queue holds ids only. The report is read from the member table when it is sent, so it is never out of date.
struct RumorQueue: Sendable {
    struct Item: Sendable {
        let replica: ReplicaID
        /// The accuser that the rumor names. Each confirmation of a suspicion is a new rumor.
        let accuser: ReplicaID
        /// The insertion number, which breaks ties in favour of the newest rumor.
        let order: UInt64
    }

    /// `levels[n]` holds the rumors that have been sent n times, oldest first.
    private var levels: [[Item]] = []
    /// The `Item.order` of each member's queued rumor.
    private var orders: [ReplicaID: UInt64] = [:]
    private var nextOrder: UInt64 = 0

    var count: Int { orders.count }
    var isEmpty: Bool { orders.isEmpty }

    /// Adds a rumor, and removes the older one about the same member.
    mutating func add(_ replica: ReplicaID, accuser: ReplicaID) {
        remove(replica)
        orders[replica] = nextOrder
        insert(Item(replica: replica, accuser: accuser, order: nextOrder), level: 0)
        nextOrder += 1
    }

    mutating func remove(_ replica: ReplicaID) {
        guard let order = orders.removeValue(forKey: replica) else { return }
        for level in levels.indices {
            let at = levels[level].partitionPoint { $0.order >= order }
            if at < levels[level].count, levels[level][at].order == order { return remove(at, level: level) }
        }
    }

    /// Offers the rumors to `take` in priority order, until it has rejected `refusals` of them. An accepted rumor
    /// counts as sent, and is dropped after `limit` transmissions.
    mutating func send(limit: Int, refusals: Int = .max, _ take: (Item) -> Bool) {
        var sent: [(item: Item, level: Int)] = []
        var refused = 0
        offering: for level in levels.indices {
            for at in levels[level].indices.reversed() {
                guard refused < refusals else { break offering }
                if take(levels[level][at]) {
                    sent.append((levels[level][at], level + 1))
                    remove(at, level: level)
                } else {
                    refused += 1
                }
            }
        }
        for (item, level) in sent.reversed() { insert(item, level: level) }
        while levels.count > limit { for item in levels.removeLast() { orders[item.replica] = nil } }
    }

    private mutating func insert(_ item: Item, level: Int) {
        while levels.count <= level { levels.append([]) }
        levels[level].insert(item, at: levels[level].partitionPoint { $0.order > item.order })
    }

    private mutating func remove(_ at: Int, level: Int) {
        levels[level].remove(at: at)
        // Free the array of an empty level. A burst of rumors passes through every level, and would otherwise leave its
        // capacity allocated in each.
        if levels[level].isEmpty { levels[level] = [] }
    }

    /// How often each rumor is sent in a cluster of `members`: `factor` × log10(n + 1), rounded up. That reaches every
    /// member with high probability (SWIM section 5).
    static func limit(members: Int, factor: Double) -> Int {
        // Subtract an epsilon, so that a rounding error just above an integer does not add a transmission.
        let times = factor * log10(Double(members + 1)) - 1e-9
        return max(1, Int(times) + (times > Double(Int(times)) ? 1 : 0))
    }

    /// Traps if the levels and their index differ in size (`Cluster.checkInvariants`).
    func checkInvariants() {
        let queued = levels.reduce(0) { $0 + $1.count }
        precondition(queued == orders.count, "\(queued) rumors are queued, \(orders.count) are indexed")
    }
}

/// The base-10 logarithm of a positive, finite number. It does not use libm, so that results are bit-identical on every
/// machine.
///
/// Uses ln m = 2 artanh((m − 1) / (m + 1)) for the significand 1 ≤ m < 2. The last term of the series is below 2⁻⁵³.
package func log10(_ x: Double) -> Double {
    precondition(x > 0 && x.isFinite, "no logarithm of \(x)")
    let s = (x.significand - 1) / (x.significand + 1)
    var power = s
    var series = 0.0
    for k in 0..<20 {
        series += power / Double(2 * k + 1)
        power *= s * s
    }
    let ln2 = 0.693_147_180_559_945_3
    let ln10 = 2.302_585_092_994_045_7
    return (Double(x.exponent) * ln2 + 2 * series) / ln10
}
