import CRDT
import Engine
import Gossip
import JSON
import Kit
import ModelAPI

/// Prices, the counts of model calls, and budgets that hold during partitions (docs/internals/models.md).
///
/// Before a provider is called, the most that the call can cost is reserved from this node's share of each budget that
/// covers it (`Shares`). If that share is too small, the node requests more from its peers. The unused part is refunded
/// when the call ends. A reservation that is never settled, for example after a crash, stays spent.
package struct Spending: Service {
    package static let declarations = Declarations(
        containerKinds: [.spend, .earlierSpend],
        limits: [
            CountLimit("budgets", 10_000, of: [.budget], remedy: "delete some"),
            CountLimit("prices", 10_000, of: [.price], remedy: "delete some with DELETE /api/prices/{model}"),
        ], managementKinds: [.budget, .budgetSlots, .ledger, .price])

    /// The topic on which nodes publish each model call.
    package static let topic = "hypha.model_calls"

    package static let reconcilers = [
        Reconciler<Self>(\.slotChecks, decide: { (service, _, _, tx) in try service.checkSlots(&tx) }),
        Reconciler<Self>(\.ledgers, decide: { (service, key, _, tx) in try service.checkLedger(key, &tx) }),
        Reconciler<Self>(\.days, decide: { (service, day, _, tx) in try service.checkDay(day, &tx) }),
    ]

    /// The pause before peers are asked again for shares of the same ledger.
    private static let requestIntervalMs: UInt64 = 100
    /// How long a ledger is kept after its period, for nodes whose clocks are behind.
    private static let ledgerKeptMs: UInt64 = 2 * 86_400_000

    private var slotChecks = ReconcileQueue(.budgetSlots), ledgers = ReconcileQueue(.ledger)
    var days = ReconcileQueue(.spend)
    private var cachedSlots: (version: UInt64?, slots: Slots)?
    /// The value of `Slots.released` for which the ledgers were last checked.
    private var checkedRelease: Set<ReplicaID> = []
    /// The sum of this node's unsettled reservations, by ledger.
    private var running: [Name: Charge] = [:]
    private var lastRequests: [Name: Instant] = [:]
    private var counters = (reserved: 0, transfers: 0)

    package init() {}

    mutating func slots(_ tx: borrowing Transaction) throws(NodeError) -> Slots {
        let version = tx.documents.version(of: DocumentKind.budgetSlots.name(Slots.key))
        let slots = if let cachedSlots, cachedSlots.version == version { cachedSlots.slots } else { try Slots(tx) }
        cachedSlots = (version, slots)
        return slots
    }

    mutating func ledger(of allowance: Allowance, _ tx: borrowing Transaction) throws(NodeError) -> Ledger {
        try Ledger(allowance.key, opening: (slots(tx), allowance.beganMs), tx)
    }

    // MARK: - Reserving

    /// The amounts that a running call holds in some ledgers.
    package struct Reservation: Sendable {
        fileprivate let ledgers: [Name]
        fileprivate let charge: Charge
    }

    package enum Verdict: Sendable {
        /// `outputTokens` is the length that was reserved for each choice.
        case reserved(Reservation, outputTokens: Int)
        /// Peers were asked for shares. The error applies if they do not respond.
        case awaitingPeers(NodeError)
        /// Running calls hold the rest, and may refund a part of it.
        case awaitingRefunds(NodeError)
        case refused(NodeError)
    }

    /// A cap below this would cut off nearly every response, so the call is refused instead.
    package static let shortestCap = 16
    /// A call waits for refunds rather than run with a cap below this.
    private static let comfortableCap = 1_024

    /// Reserves a call in all of its budgets, or in none. If the request has no limit on its length, the reserved length
    /// shrinks as the budgets run out.
    package mutating func reserve(
        _ estimate: GatewayFrame.Estimate, at price: Price?, from allowances: [Allowance], _ tx: inout Transaction
    ) throws(NodeError) -> Verdict {
        if let stop = allowances.lazy.compactMap(\.stop).first { return .refused(stop) }
        try tx.cluster.checkWritable()
        guard try Slots.createIfMissing(&tx) else {
            return .awaitingPeers(
                .unavailable(
                    "this node has no share of any budget yet, and needs a majority of the cluster to get one; retry, or "
                        + "use another node"))
        }
        func charge(_ length: Int) -> Charge {
            Charge(TokenUsage(promptTokens: estimate.inputTokens, completionTokens: length * estimate.choices), price)
        }
        var ledgers: [Ledger] = []
        var limits: [(allowance: Allowance, unit: Unit, shares: Shares)] = []
        for allowance in allowances {
            let ledger = try ledger(of: allowance, tx)
            ledgers.append(ledger)
            limits += allowance.budget.limits.map { (allowance, $0.unit, ledger.shares($0.unit, amount: $0.amount)) }
        }
        let (me, present) = (tx.cluster.me, tx.cluster.presentNodes)
        let reachable = limits.map { $0.shares.free(among: present) }
        func firstShort(_ length: Int) -> Int? {
            limits.indices.first { reachable[$0] < charge(length)[limits[$0].unit] }
        }
        /// Whether the call would fit if all running calls were refunded.
        func mayFitLater(_ length: Int) throws(NodeError) -> Bool {
            for (free, (allowance, unit, shares)) in zip(reachable, limits) {
                let reserved = try Ledger.running(in: allowance.key, at: present, tx)[unit]
                if min(free + reserved, shares.amount) < charge(length)[unit] { return false }
            }
            return true
        }

        var length = estimate.outputTokens
        while estimate.needsCap, length > Self.shortestCap, firstShort(length) != nil {
            if length <= Self.comfortableCap, try mayFitLater(length) { break }
            length = max(Self.shortestCap, length / 2)
        }
        let wanted = charge(length)
        if let short = firstShort(length) {
            let (allowance, unit, _) = limits[short]
            guard try mayFitLater(length) else {
                return .refused(try shortage(of: wanted[unit], unit, in: allowance, tx))
            }
            return .awaitingRefunds(
                NodeError(
                    .rateLimited,
                    "running calls have reserved the rest of the budget of \(allowance.scope); retry when they have ended",
                    retrySeconds: 5))
        }
        let lacking = limits.filter { $0.shares.free(at: me) < wanted[$0.unit] }
        if let first = lacking.first {
            requestShares(lacking.map { ($0.allowance, $0.unit, $0.shares, wanted[$0.unit]) }, &tx)
            return .awaitingPeers(
                .unavailable(
                    "the nodes that hold the rest of the budget of \(first.allowance.scope) do not respond; retry, or use another node"
                ))
        }
        let totals = ledgers.map { (running[$0.key] ?? Charge()) + wanted }
        try tx.atomically { tx in
            for (var ledger, total) in zip(ledgers, totals) {
                for unit in Unit.allCases { ledger.spend(Int64(wanted[unit]), unit) }
                try ledger.write(running: total, &tx)
            }
        }
        for (ledger, total) in zip(ledgers, totals) where total != Charge() { running[ledger.key] = total }
        counters.reserved += 1
        return .reserved(Reservation(ledgers: ledgers.map(\.key), charge: wanted), outputTokens: length)
    }

    /// The reason why the nodes that are present cannot provide an amount.
    private mutating func shortage(
        of wanted: UInt64, _ unit: Unit, in allowance: Allowance, _ tx: borrowing Transaction
    ) throws(NodeError) -> NodeError {
        let reserved = try Ledger.running(in: allowance.key, at: tx.cluster.presentNodes, tx)[unit]
        let remainder = try Remainder(of: allowance.budget, in: ledger(of: allowance, tx), slots(tx), tx)
        return remainder.shortage(of: wanted, unit, reserved: reserved, in: allowance.scope)
    }

    /// Replaces a reservation with the call's real usage. Pass nil if that is unknown: the provider may then have billed
    /// all that was reserved, so nothing is refunded.
    package mutating func settle(
        _ reservation: Reservation, used: TokenUsage?, at price: Price?, _ tx: inout Transaction
    ) throws(NodeError) {
        for key in reservation.ledgers {
            let rest = (running[key] ?? Charge()) - reservation.charge
            running[key] = rest == Charge() ? nil : rest
        }
        let charge = used.map { Charge($0, price) } ?? reservation.charge
        for key in reservation.ledgers where tx.documents.exists(DocumentKind.ledger.name(key)) {
            var ledger = try Ledger(key, tx)
            for unit in Unit.allCases { ledger.spend(Int64(charge[unit]) - Int64(reservation.charge[unit]), unit) }
            try ledger.write(running: running[key] ?? Charge(), &tx)
        }
    }

    // MARK: - Moving shares

    /// A frame that requests a part of a peer's share. The peer responds by writing to the ledger.
    private struct SharesWanted: JSONRecord {
        static let frame = Frame.FrameType(rawValue: 27)

        var ledger: Name = "", beganMs: UInt64 = 0, unit = Unit.tokens, amount: UInt64 = 0

        static let fields: [JSONField<Self>] = [
            .required("ledger", \.ledger, .anyName), .required("began", \.beganMs, .count),
            .required("unit", \.unit, .choice), .required("amount", \.amount, .count),
        ]
    }

    /// Asks the peers with the largest shares, as many as it takes. If an earlier request had no effect, it asks all.
    private mutating func requestShares(
        _ wants: [(allowance: Allowance, unit: Unit, shares: Shares, amount: UInt64)], _ tx: inout Transaction
    ) {
        let (me, now) = (tx.cluster.me, tx.now)
        let earlier = lastRequests.filter { now.milliseconds(since: $0.value) < 10 * Self.requestIntervalMs }
        lastRequests = earlier
        for (allowance, unit, shares, amount) in wants {
            let last = earlier[allowance.key]
            guard last.map({ now.milliseconds(since: $0) >= Self.requestIntervalMs }) ?? true else { continue }
            lastRequests[allowance.key] = now
            let missing = amount - shares.free(at: me)
            let request = SharesWanted(ledger: allowance.key, beganMs: allowance.beganMs, unit: unit, amount: missing)
            var asked: Set = [me]
            for peer in tx.cluster.presentNodes.sorted(by: { (shares.free(at: $1), $0) < (shares.free(at: $0), $1) })
            where peer != me && (last != nil || shares.free(among: asked) < amount) {
                if tx.cluster.send(SharesWanted.frame, to: peer, { $0 += request.encoded() }) { asked.insert(peer) }
            }
        }
    }

    private mutating func give(_ request: SharesWanted, to peer: ReplicaID, _ tx: inout Transaction) throws(NodeError) {
        guard tx.cluster.allows(.coordinate), let (period, key) = request.ledger.splitAtSlash,
            let scope = BudgetScope(key: key)
        else { return }
        let execution = period.text.dropping(prefix: "execution ").map {
            ExecutionReference(id: Name($0), workflow: scope.name, createdMs: request.beganMs)
        }
        guard let allowance = try Allowance(scope, execution: execution, tx), allowance.key == request.ledger,
            let amount = allowance.budget.limit(request.unit)
        else { return }
        var ledger = try ledger(of: allowance, tx)
        let parts = ledger.shares(request.unit, amount: amount).gift(from: tx.cluster.me, wanted: request.amount)
        guard parts > 0 else { return }
        ledger.give(parts: parts, request.unit, to: peer)
        try ledger.write(&tx)
        counters.transfers += 1
    }

    /// Gives all that this node holds to peers before it stops, so that they can spend it meanwhile.
    private func handOver(_ tx: inout Transaction) throws(NodeError) {
        let me = tx.cluster.me
        let peers = tx.cluster.availability.available.subtracting([me]).sorted()
        guard !peers.isEmpty else { return }
        try Slots(tx).handOver(to: peers, &tx)
        for key in tx.keys(of: .ledger).sorted() {
            var ledger = try Ledger(key, tx)
            guard ledger.holders.contains(me) else { continue }
            ledger.moveStake(of: me, to: peers[0])
            try ledger.write(&tx)
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        do throws(NodeError) {
            switch occurrence {
            case .frame(SharesWanted.frame, let peer, let bytes):
                try give(SharesWanted.jsonType.read(stored: bytes, at: "a peer's request for shares"), to: peer, &tx)
            case .stopping: try handOver(&tx)
            default: break
            }
        } catch {
            tx.report(error, while: "moving shares of budgets to a peer")
        }
    }

    // MARK: - Reconciling

    private mutating func checkSlots(_ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let slots = try Slots(tx)
        if slots.areFromBackup(tx) { try slots.release(&tx) }
        if slots.released != checkedRelease {
            checkedRelease = slots.released
            for key in tx.keys(of: .ledger).sorted() { ledgers.recheck(key) }
        }
        return NextCheck(atMs: try slots.rebalance(&tx) ? tx.nowMs + 1_000 : nil, isLive: true)
    }

    /// Deletes a ledger that is no longer used, and inherits the stakes of nodes that were removed or released.
    private mutating func checkLedger(_ key: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let document = DocumentKind.ledger.name(key)
        guard tx.documents.exists(document), let (period, budget) = key.splitAtSlash else { return .onChange }
        var dueMs = Allowance.interval(of: period).map { $0.upperBound + Self.ledgerKeptMs }
        var isUnused = !tx.documents.exists(DocumentKind.budget.name(budget))
        if let id = period.text.dropping(prefix: "execution ") {
            isUnused = isUnused || !tx.documents.exists(DocumentKind.execution.name(Name(id)))
            dueMs = tx.nowMs + 3_600_000
        } else if let endMs = dueMs, endMs <= tx.nowMs {
            dueMs = tx.cluster.clockDoubtMs
            isUnused = isUnused || dueMs == nil
        }
        if isUnused, tx.cluster.coordinator(of: document, preferred: nil) == tx.cluster.me {
            try tx.put(document, [.remove])
            return .onChange
        }
        var ledger = try Ledger(key, tx)
        // The calls of this node's earlier process will never be refunded.
        if running[key] == nil, try Ledger.running(in: key, at: [tx.cluster.me], tx) != Charge() {
            try ledger.write(running: Charge(), &tx)
        }
        let (roster, released) = (tx.cluster.availability.roster, try slots(tx).released)
        let departed = ledger.holders.filter {
            !roster.contains($0) && (tx.cluster.isRemoved($0) || released.contains($0))
        }
        guard !departed.isEmpty else { return NextCheck(atMs: dueMs, isLive: true) }
        let gone = tx.inherited(from: departed)
        for node in gone { ledger.moveStake(of: node, to: tx.cluster.me) }
        if !gone.isEmpty { try ledger.write(&tx) }
        return NextCheck(atMs: tx.nowMs + 1_000, isLive: true)
    }

    package func measure(into out: inout MetricsWriter) {
        out.counter(
            "budget_reserved_total", "Model calls for which this node reserved part of a budget.", counters.reserved)
        out.counter("budget_transfers_total", "Shares of budgets that this node gave to peers.", counters.transfers)
    }
}
