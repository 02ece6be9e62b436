import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// The requests that have set one budget, and the provider's bills under it.
///
/// Two invariants limit the bills of a period to the highest amount that the budget has had. The first counts the bills whose
/// reservations had reached the calling node, and only a hole in a log excuses it. The second counts all bills, except those
/// that a fault has hidden from a node which then got the same share. Both allow for `tokensRefundedTwice`.
final class BudgetHistory {
    /// A write, with the entries that its machine had applied by then.
    struct Write {
        let source: Acknowledgement, read: VersionVector
    }

    struct Bill {
        let tokens: Int
        /// The periods for which the node may have counted the call.
        let periods: Set<UInt64>
        let reservation: Write, member: ReplicaID
        /// The entries that the machine had applied before the call was sent.
        let known: VersionVector
        let foundings: Int
        /// Whether no other machine was a member. A restore of its disk then needs no `--new-cluster`.
        let wasAlone: Bool
        /// The indices of the `Cluster.rewinds` whose lost entries the machine lacked.
        var rewinds: [Int] = []
        /// Whether the operator has released the lost shares after the machine had lost its data.
        var isReleased = false
    }

    let agent: String
    let isDaily: Bool
    /// The highest amount that any node was sent.
    var highest: Int { amounts.max() ?? 0 }
    var amounts: Set<Int> = []
    var acknowledgements: [Write] = [], creations: [Write] = []
    /// Whether a call has run at a node that may not have had the budget. Its cost is then in the costs only.
    var hasUncoveredCalls = false
    /// Each attempt that the gateway was offered, and the machine to which its client had sent it.
    var offers: [(call: SimulatedGateway.Call, isBudgeted: Bool, source: Acknowledgement)] = []
    private(set) var bills: [Bill] = []
    private unowned let cluster: Cluster
    let createdAt: UInt64

    init(agent: String, isDaily: Bool, _ cluster: Cluster) {
        (self.agent, self.isDaily, self.cluster, createdAt) = (agent, isDaily, cluster, cluster.now)
    }

    var path: URLText { "/api/budgets/agent/\(agent)" }

    /// Whether a node has acknowledged the budget, has received it from a peer, or shows it to clients.
    func isKnown(at node: Node) -> Bool {
        let (read, hasHoles) = (node.read, cluster.hadHoles)
        return acknowledgements.contains {
            $0.source.node == node.index && $0.source.history == node.history || !hasHoles && read.covers($0.read)
        } || node.look(.get(path), at: cluster.now).status == 200
    }

    /// The periods that a node may take for the current one.
    func periods(at node: Node) -> Set<UInt64> { isDaily ? cluster.possibleDays(at: node) : [0] }

    private func largestReservation(of call: SimulatedGateway.Call) -> Int {
        min(highest, call.promptTokens + call.maximumTokens)
    }

    /// The spending whose costs may be in a hole: that of machines which have lost data since. A later write to the
    /// ledger repeats its node's total, so the spending can outlive the costs.
    var tokensInHoles: Int {
        cluster.hadHoles
            ? offers.filter { !cluster.survives($0.source) }.reduce(0) { $0 + largestReservation(of: $1.call) } : 0
    }

    /// The unused reservations of the calls that were open on a disk when it was cloned. The original refunds them, and so does
    /// the clone if the gateway repeats its reports.
    var tokensRefundedTwice: Int {
        cluster.gateway.bills.reduce(0) { sum, bill in
            guard bill.call.agent == agent, let clonedAt = cluster.nodes[bill.source.node].clonedAt,
                (bill.began...bill.ends + SimulatedGateway.reportKeptUs).contains(clonedAt)
            else { return sum }
            return sum + max(0, largestReservation(of: bill.call) - bill.tokens)
        }
    }

    /// The most that the calls may cost. A call whose usage the gateway knows costs only that, even if its node has
    /// crashed, unless a disk has lost or refused the report, or a clock has ended the wait for it.
    var mostSpent: Int {
        let mayLackReports =
            cluster.jumped.at >= createdAt || cluster.statistics[.farClocks] + cluster.statistics[.fullDisks] > 0
            || cluster.nodes.contains(where: \.diskDamage.wasEverDamaged)
        return offers.reduce(0) { sum, offer in
            let (call, whole) = (offer.call, largestReservation(of: offer.call))
            guard offer.isBudgeted, !mayLackReports, cluster.survives(offer.source) else { return sum + whole }
            switch call.ending {
            case .overloaded: return sum
            case .complete: return sum + call.promptTokens + min(call.outputTokens, call.maximumTokens)
            case .withoutUsage, .stopped: return sum + whole
            }
        }
    }

    func noteRelease() {
        for index in bills.indices where !cluster.survives(bills[index].reservation.source) {
            bills[index].isReleased = true
        }
    }

    func add(_ new: Bill) throws(Violation) {
        var new = new
        new.rewinds = cluster.rewinds.indices.filter { cluster.rewinds[$0].hides(from: new.known, since: createdAt) }
        if !cluster.hadHoles {
            let seen = bills.filter { $0.periods.isSubset(of: new.periods) && new.known.covers($0.reservation.read) }
            try expect(sum(seen) + new.tokens, within: new.periods, "a node counts all spending that it has received")
        }
        bills.removeAll { isForgotten($0, by: new) }
        bills.append(new)
        for periods in Set(bills.map(\.periods)).sorted(by: { $0.count < $1.count })
        where new.periods.isSubset(of: periods) {
            let counted = bills.filter { $0.periods.isSubset(of: periods) }
            let repeated = min(
                sum(counted.filter { !$0.rewinds.isEmpty }), highest * Set(counted.flatMap(\.rewinds)).count)
            try expect(sum(counted) - repeated, within: periods, "no more than a budget is spent")
        }
    }

    private func sum(_ bills: [Bill]) -> Int { bills.reduce(0) { $0 + $1.tokens } }

    private func expect(_ tokens: Int, within periods: Set<UInt64>, _ invariant: String) throws(Violation) {
        guard tokens > highest * periods.count + tokensRefundedTwice else { return }
        throw Violation(invariant, "\(tokens) of \(highest) by \(agent) in the periods \(periods.sorted())")
    }

    /// Whether the machine of a bill has lost its data, the machine of a later one had no copy of the reservation, and the
    /// operator has put the share back into use: by a removal, a release, a restore of the cluster, or a new creation.
    private func isForgotten(_ bill: Bill, by later: Bill) -> Bool {
        let read = bill.reservation.read
        guard !cluster.survives(bill.reservation.source), cluster.hadHoles || !later.known.covers(read) else {
            return false
        }
        return cluster.wasWrittenOff(read, of: bill.member) || bill.isReleased || bill.wasAlone
            || later.foundings > bill.foundings || creations.count > 1 && creations.contains { !read.covers($0.read) }
    }
}
