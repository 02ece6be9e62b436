import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit

/// Prices, the counts of model calls, and budgets that hold during partitions (docs/internals/models.md).
///
/// Before a provider is called, the most that the call can cost is reserved from this node's share of each budget that
/// covers it (`Shares`). If that share is too small, the node requests more from its peers. The unused part is refunded
/// when the call ends. After a crash, the reservation is settled from its `Hold`.
package struct Spending: Service, ~Copyable {
    package static let declarations = Declarations(
        containerKinds: [.spend, .earlierSpend],
        limits: [SettingKind.budgets.limit, SettingKind.prices.limit],
        managementKinds: [.budget, .lockedBudget, .budgetSlots, .ledger, .price, .lockedPrice])

    /// The topic on which nodes publish each model call.
    package static let topic = "hypha.model_calls"

    package static let reconcilers = [
        Reconciler<Self>(queue: { $1(&$0.slotChecks) }, decide: { (service, _, _, tx) in try service.checkSlots(&tx) }),
        Reconciler<Self>(
            queue: { $1(&$0.ledgers) },
            decide: { (service, key, dueMs, tx) in
                dueMs == nil && service.isChecked(key, tx) ? .unchanged : try service.checkLedger(key, &tx)
            }),
        Reconciler<Self>(queue: { $1(&$0.days) }, decide: { (service, day, _, tx) in try service.checkDay(day, &tx) }),
        Reconciler<Self>(
            queue: { $1(&$0.prices) },
            index: { (service, model, tx) in .settled(try service.clusterPrices.load(model, tx)) },
            decide: { (_, _: Void, _, _) in .onChange }),
    ]

    /// The pause before peers are asked again for shares of the same ledger.
    private static let requestIntervalMs: UInt64 = 100
    /// How long a ledger is kept after its period, for nodes whose clocks are behind.
    private static let ledgerKeptMs: UInt64 = 2 * 86_400_000

    private var slotChecks = ReconcileQueue(.budgetSlots), ledgers = ReconcileQueue(.ledger)
    var days = ReconcileQueue(.spend)
    private var prices = ReconcileQueue(.price)
    package var clusterPrices = ClusterPrices() { didSet { terms = TermsCache() } }
    var terms = TermsCache(), counts = DecodedFields<SpendCount>()
    var entries = DecodedFields<Ledger.Entry>()
    /// The versions of ledgers for which `checkLedger` has nothing to do until their timer fires.
    private var checkedVersions: [Name: UInt64] = [:]
    private var cachedSlots: (version: UInt64?, slots: Slots)?
    /// The value of `Slots.released` for which the ledgers were last checked.
    private var checkedRelease: Set<ReplicaID> = []
    /// The sum of this node's unsettled reservations, by ledger.
    private var running: [Name: Charge] = [:]
    /// Ledgers count whole millionths of a dollar. This is the fraction that rounding up has added to each.
    private var roundedUp: [Name: Double] = [:]
    private var lastRequests: [Name: Instant] = [:], lastTickets: [Name: Instant] = [:]
    private var queue = ShareQueue()
    private var counters = (reserved: 0, transfers: 0)

    package init() {}

    mutating func slots(_ tx: borrowing Transaction) throws(NodeError) -> Slots {
        let version = tx.documents.version(of: DocumentKind.budgetSlots.name(Slots.key))
        let slots = if let cachedSlots, cachedSlots.version == version { cachedSlots.slots } else { try Slots(tx) }
        cachedSlots = (version, slots)
        return slots
    }

    mutating func ledger(of allowance: Allowance, _ tx: borrowing Transaction) throws(NodeError) -> Ledger {
        try Ledger(allowance.key, opening: (slots(tx), allowance.beganMs), &entries, tx)
    }

    // MARK: - Reserving

    /// The amounts that a running call holds in some ledgers.
    package struct Reservation: Sendable {
        fileprivate let allowances: [Allowance]
        fileprivate var charge: Charge
        package fileprivate(set) var tokens: TokenUsage
        package let price: Price?

        package var hold: Hold { Hold(charge, in: allowances.map(\.key)) }

        /// Whether one of its budgets has been set to 0.
        package func isStopped(_ tx: borrowing Transaction) -> Bool {
            allowances.contains { (try? $0.document.read(Budget.stored, tx))?.isStop == true }
        }
    }

    package enum Urgency: Sendable {
        /// The call can wait for refunds and for the shares of peers. It has waited since this time on the wall clock.
        case waiting(sinceMs: UInt64)
        /// The call can wait only for the shares of peers. That many calls are waiting at this node, including it.
        case overdue(sinceMs: UInt64, waiting: Int)
        /// The call runs from this node's free share, or not at all.
        case immediate(waiting: Int)
    }

    private typealias Limit = (allowance: Allowance, unit: Unit, shares: Shares)

    /// The amount that a waiting call lacks in one ledger.
    package struct Shortfall: Sendable {
        fileprivate let ledger: Name, unit: Unit, amount: UInt64

        package func isCovered(by reservations: [Reservation]) -> Bool {
            let held = reservations.filter { $0.allowances.contains { $0.key == ledger } }
            return held.reduce(Charge()) { $0 + $1.charge }[unit] >= amount
        }
    }

    package enum Verdict: Sendable {
        /// `cap` is the length limit to add to the request.
        case reserved(Reservation, cap: Int?)
        /// Peers were asked for shares. The error applies if they do not respond.
        case awaitingPeers(NodeError)
        /// Running calls hold the rest, and may refund a part of it.
        case awaitingRefunds(NodeError, Shortfall)
        case refused(NodeError)
    }

    /// Reserves a call in all of its budgets, or in none. `LengthCap` chooses the length if the request has no limit.
    package mutating func reserve(
        _ estimate: GatewayFrame.Estimate, at price: Price?, from allowances: [Allowance], _ urgency: Urgency,
        _ tx: inout Transaction
    ) throws(NodeError) -> Verdict {
        if let stop = allowances.lazy.compactMap(\.stop).first { return .refused(stop) }
        try tx.cluster.checkWritable()
        if try slots(tx).all.isEmpty, try !Slots.createIfMissing(&tx) {
            return .awaitingPeers(
                .unavailable(
                    "this node has no share of any budget yet, and needs a majority of the cluster to get one; retry, or "
                        + "use another node"))
        }
        func charge(_ length: Int) -> Charge { Charge(estimate.tokens(length: length), price) }
        var ledgers: [Ledger] = []
        var limits: [Limit] = []
        for allowance in allowances {
            let ledger = try ledger(of: allowance, tx)
            ledgers.append(ledger)
            limits += allowance.budget.limits.map { (allowance, $0.unit, ledger.shares($0.unit, amount: $0.amount)) }
        }
        let (me, present, now) = (tx.cluster.me, tx.cluster.presentNodes, tx.now)
        func firstShort(_ length: Int, in amounts: [UInt64]) -> Int? {
            limits.indices.first { amounts[$0] < charge(length)[limits[$0].unit] }
        }
        func longest(in amounts: [UInt64]) -> Int {
            LengthCap.longest(upTo: estimate.outputTokens) { firstShort($0, in: amounts) == nil }
        }
        // `left` includes the reservations of running calls.
        var free = limits.map { $0.shares.free(at: me) }
        var (left, sinceMs) = (free, UInt64(0))
        switch urgency {
        case .immediate: break
        case .waiting(let ms), .overdue(let ms, _):
            (free, sinceMs) = (limits.map { $0.shares.gathered(at: me, from: present).free(among: present) }, ms)
            for (index, (allowance, unit, shares)) in limits.enumerated() {
                let reserved = try Ledger.running(in: allowance.key, at: present, tx)[unit]
                let settled = shares.spent - min(shares.spent, reserved)
                left[index] = min(free[index] + reserved, shares.amount - min(shares.amount, settled))
            }
        }
        var length = estimate.outputTokens
        if estimate.needsCap {
            length =
                switch urgency {
                case .waiting: LengthCap.length(maximum: length, left: longest(in: left), free: longest(in: free))
                case .overdue(_, let waiting):
                    LengthCap.part(maximum: length, free: longest(in: free), calls: waiting * present.count)
                case .immediate(let waiting): LengthCap.part(maximum: length, free: longest(in: free), calls: waiting)
                }
        }
        let mayOverrun = estimate.uncappedTokens.flatMap { firstShort($0, in: left) } != nil
        let wanted = charge(length)
        if let short = firstShort(length, in: left) {
            let (allowance, unit, _) = limits[short]
            return .refused(try shortage(of: wanted[unit], unit, in: allowance, basis: estimate.basis, tx))
        }
        let requests = limits.map { SharesWanted($0, total: wanted[$0.unit], sinceMs: sinceMs) }
        for (index, request) in requests.enumerated() {
            free[index] -= min(
                free[index], queue.amount(before: request.ticket(of: me), wanting: request.total, now: now))
        }
        if let short = firstShort(length, in: free) {
            let (allowance, unit, _) = limits[short]
            lastTickets = lastTickets.filter { now.milliseconds(since: $0.value) < Self.requestIntervalMs }
            if lastTickets[allowance.key] == nil {
                lastTickets[allowance.key] = now
                announce(requests[short], &tx)
            }
            return .awaitingRefunds(
                NodeError(
                    .rateLimited,
                    "running calls have reserved the rest of \(allowance); retry when they have ended",
                    retrySeconds: 5),
                Shortfall(ledger: allowance.key, unit: unit, amount: wanted[unit] - free[short]))
        }
        let lacking = limits.filter { $0.shares.free(at: me) < wanted[$0.unit] }
        if let first = lacking.first {
            requestShares(lacking, for: wanted, sinceMs: sinceMs, &tx)
            return .awaitingPeers(
                .unavailable(
                    "the nodes that hold the rest of \(first.allowance) do not respond; retry, or use another node"
                ))
        }
        let totals = ledgers.map { (running[$0.key] ?? Charge()) + wanted }
        try tx.atomically { tx in
            for (var ledger, total) in zip(ledgers, totals) {
                for unit in Unit.allCases { ledger.spend(Int64(wanted[unit]), unit) }
                try writeSpending(ledger, running: total, &tx)
            }
        }
        for (ledger, total) in zip(ledgers, totals) where total != Charge() { running[ledger.key] = total }
        counters.reserved += 1
        for var request in requests where queue.contains(request.ticket(of: me)) {
            request.total = 0
            announce(request, &tx)
        }
        let reservation = Reservation(
            allowances: allowances, charge: wanted, tokens: estimate.tokens(length: length), price: price)
        return .reserved(reservation, cap: length < estimate.outputTokens || mayOverrun ? length : nil)
    }

    /// Adds to the reservation of a running call. Returns nil if this node's free share cannot pay, because a stream cannot
    /// wait for more.
    package mutating func extend(
        _ reservation: Reservation, by tokens: TokenUsage, _ tx: inout Transaction
    ) throws(NodeError) -> Reservation? {
        var (estimate, extended) = (GatewayFrame.Estimate(), reservation)
        (estimate.inputTokens, estimate.outputTokens) = (tokens.promptTokens, tokens.completionTokens)
        let verdict = try reserve(
            estimate, at: reservation.price, from: reservation.allowances, .immediate(waiting: 1), &tx)
        guard case .reserved(let added, _) = verdict else { return nil }
        extended.charge = reservation.charge + added.charge
        extended.tokens.promptTokens += added.tokens.promptTokens
        extended.tokens.completionTokens += added.tokens.completionTokens
        return extended
    }

    /// The reason why the nodes that are present cannot provide an amount.
    private mutating func shortage(
        of wanted: UInt64, _ unit: Unit, in allowance: Allowance, basis: GatewayFrame.Estimate.Basis,
        _ tx: borrowing Transaction
    ) throws(NodeError) -> NodeError {
        let reserved = try Ledger.running(in: allowance.key, at: tx.cluster.presentNodes, tx)[unit]
        let remainder = try Remainder(of: allowance.budget, in: ledger(of: allowance, tx), slots(tx), tx)
        return remainder.shortage(of: wanted, unit, reserved: reserved, in: allowance, basis: basis)
    }

    /// Replaces a reservation with the call's usage, which may also be higher.
    package mutating func settle(
        _ reservation: Reservation, used: [CallPart], _ tx: inout Transaction
    ) throws(NodeError) {
        for key in reservation.allowances.map(\.key) {
            let rest = (running[key] ?? Charge()) - reservation.charge
            running[key] = rest == Charge() ? nil : rest
        }
        let exact = used.microdollars
        for key in reservation.allowances.map(\.key) where tx.documents.exists(DocumentKind.ledger.name(key)) {
            var ledger = try Ledger(key, &entries, tx)
            let due = exact - (roundedUp[key] ?? 0)
            let charge = Charge(tokens: UInt64(used.tokens), microdollars: UInt64(max(0, due.rounded(.up))))
            roundedUp[key] = Double(charge.microdollars) - due
            for unit in Unit.allCases { ledger.spend(Int64(charge[unit]) - Int64(reservation.charge[unit]), unit) }
            try writeSpending(ledger, running: running[key] ?? Charge(), &tx)
        }
    }

    /// Writes a reservation or a refund. Neither changes what `checkLedger` has decided.
    private mutating func writeSpending(_ ledger: Ledger, running: Charge, _ tx: inout Transaction) throws(NodeError) {
        let wasChecked = isChecked(ledger.key, tx)
        try ledger.write(running: running, &entries, &tx)
        if wasChecked { checkedVersions[ledger.key] = tx.documents.version(of: ledger.document) }
    }

    // MARK: - Moving shares

    /// A frame that requests a part of a peer's share. The peer responds by writing to the ledger. With an `amount`
    /// of 0, it only updates the peer's `ShareQueue`.
    private struct SharesWanted: JSONRecord {
        var ledger: Name = "", beganMs: UInt64 = 0, unit = Unit.tokens, amount: UInt64 = 0
        /// All that the call needs, and when it began to wait.
        var total: UInt64 = 0, sinceMs: UInt64 = 0

        static let fields: [JSONField<Self>] = [
            .required("ledger", \.ledger, .anyName), .required("began", \.beganMs, .count),
            .required("unit", \.unit, .choice), .required("amount", \.amount, .count),
            .field("total", \.total, .count), .field("since", \.sinceMs, .count),
        ]

        init() {}

        init(_ limit: Limit, total: UInt64, sinceMs: UInt64) {
            (ledger, beganMs, unit) = (limit.allowance.key, limit.allowance.beganMs, limit.unit)
            (self.total, self.sinceMs) = (total, sinceMs)
        }

        func ticket(of node: ReplicaID) -> ShareQueue.Ticket {
            ShareQueue.Ticket(ledger: ledger, unit: unit, node: node, sinceMs: sinceMs)
        }
    }

    private mutating func announce(_ request: SharesWanted, _ tx: inout Transaction) {
        let me = tx.cluster.me
        queue.note(request.ticket(of: me), amount: request.total, now: tx.now)
        for peer in tx.cluster.presentNodes.sorted() where peer != me {
            _ = tx.cluster.send(.budgetShares, to: peer) { $0 += request.encoded() }
        }
    }

    /// Asks the peers with the largest shares, as many as it takes. If an earlier request had no effect, it asks all.
    private mutating func requestShares(
        _ limits: [Limit], for wanted: Charge, sinceMs: UInt64, _ tx: inout Transaction
    ) {
        let (me, now) = (tx.cluster.me, tx.now)
        let earlier = lastRequests.filter { now.milliseconds(since: $0.value) < 10 * Self.requestIntervalMs }
        lastRequests = earlier
        for (allowance, unit, shares) in limits {
            let last = earlier[allowance.key]
            guard last.map({ now.milliseconds(since: $0) >= Self.requestIntervalMs }) ?? true else { continue }
            lastRequests[allowance.key] = now
            var request = SharesWanted((allowance, unit, shares), total: wanted[unit], sinceMs: sinceMs)
            announce(request, &tx)
            request.amount = request.total - shares.free(at: me)
            var asked: Set = [me]
            for peer in tx.cluster.presentNodes.sorted(by: { (shares.free(at: $1), $0) < (shares.free(at: $0), $1) })
            where peer != me && (last != nil || shares.free(among: asked) < request.total) {
                if tx.cluster.send(.budgetShares, to: peer, { $0 += request.encoded() }) { asked.insert(peer) }
            }
        }
    }

    private mutating func give(_ request: SharesWanted, to peer: ReplicaID, _ tx: inout Transaction) throws(NodeError) {
        let ticket = request.ticket(of: peer)
        queue.note(ticket, amount: request.total, now: tx.now)
        guard request.amount > 0,
            queue.amount(before: ticket, wanting: request.total, at: tx.cluster.me, now: tx.now) == 0
        else { return }
        guard tx.cluster.allows(.coordinate), let (period, key) = request.ledger.splitAtSlash,
            case let document = SettingDocument(.budgets, key: key), let scope = BudgetScope(key: document.subject)
        else { return }
        let execution = period.text.dropping(prefix: "execution ").map {
            ExecutionReference(id: Name($0), workflow: scope.name, createdMs: request.beganMs)
        }
        guard let allowance = try Allowance(document, execution: execution, tx), allowance.key == request.ledger,
            let amount = allowance.budget.limit(request.unit)
        else { return }
        var ledger = try ledger(of: allowance, tx)
        let shares = ledger.shares(request.unit, amount: amount)
        let parts = shares.gift(from: tx.cluster.me, wanted: request.amount)
        guard parts > 0, !shares.isSupplied(peer, needing: request.total, by: tx.cluster.me) else { return }
        ledger.give(parts: parts, request.unit, to: peer)
        try ledger.write(&entries, &tx)
        counters.transfers += 1
    }

    /// Gives all that this node holds to peers before it stops, so that they can spend it meanwhile. Settle its
    /// reservations first, because a node without a stake can refund nothing.
    package mutating func handOver(_ tx: inout Transaction) throws(NodeError) {
        let me = tx.cluster.me
        // A peer that has just been killed still counts as available, but its link has closed.
        let available = tx.cluster.availability.available.subtracting([me])
        let linked = available.intersection(tx.cluster.linkedPeers)
        let peers = (linked.isEmpty ? available : linked).sorted()
        guard !peers.isEmpty else { return }
        try Slots(tx).handOver(to: peers, &tx)
        for key in tx.keys(of: .ledger).sorted() {
            var ledger = try Ledger(key, &entries, tx)
            guard ledger.holders.contains(me) else { continue }
            ledger.moveStake(of: me, to: peers[0])
            try ledger.write(&entries, &tx)
        }
    }

    package static let interests = Interests(
        documents: [.budget, .lockedBudget, .budgetSlots, .price, .lockedPrice], frames: [.budgetShares])

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        do throws(NodeError) {
            switch occurrence {
            case .frame(.budgetShares, let peer, let bytes):
                try give(SharesWanted.jsonType.read(stored: bytes, at: "a peer's request for shares"), to: peer, &tx)
            case .membersChanged: checkedVersions = [:]
            default: break
            }
        } catch {
            tx.report(error, while: "moving shares of budgets to a peer")
        }
    }

    // MARK: - Reconciling

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.budget, _), .document(.lockedBudget, _), .document(.budgetSlots, _), .everything:
            (terms, checkedVersions) = (TermsCache(), [:])
        case .document(.price, _), .document(.lockedPrice, _): terms = TermsCache()
        case .document, .event: break
        }
    }

    private func isChecked(_ key: Name, _ tx: borrowing Transaction) -> Bool {
        checkedVersions[key].map { $0 == tx.documents.version(of: DocumentKind.ledger.name(key)) } ?? false
    }

    private mutating func checkSlots(_ tx: inout Transaction) throws(NodeError) -> NextCheck {
        if tx.documents.exists(DocumentKind.budgetSlots.name(Slots.key)), try !Slots.createIfMissing(&tx) {
            return NextCheck(atMs: tx.nowMs + 1_000, isLive: true)
        }
        let slots = try Slots(tx)
        if slots.areFromBackup(tx) { try slots.release(&tx) }
        if slots.released != checkedRelease {
            // `apply` reports this node's own change of the slots only after the ledgers have had their turn.
            (checkedRelease, checkedVersions) = (slots.released, [:])
            for key in tx.keys(of: .ledger).sorted() { ledgers.recheck(key) }
        }
        return NextCheck(atMs: try slots.rebalance(&tx) ? tx.nowMs + 1_000 : nil, isLive: true)
    }

    /// Deletes a ledger that is no longer used, and inherits the stakes of nodes that were removed or released.
    private mutating func checkLedger(_ key: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let document = DocumentKind.ledger.name(key)
        checkedVersions[key] = nil
        guard tx.documents.exists(document), let (period, budget) = key.splitAtSlash else {
            roundedUp[key] = nil
            return .onChange
        }
        var dueMs = Allowance.interval(of: period).map { $0.upperBound + Self.ledgerKeptMs }
        var isUnused = !SettingDocument(.budgets, key: budget).exists(tx)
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
        var ledger = try Ledger(key, &entries, tx)
        // The calls of this node's earlier process are not worth waiting for.
        if running[key] == nil, try Ledger.running(in: key, at: [tx.cluster.me], tx) != Charge() {
            try ledger.write(running: Charge(), &entries, &tx)
        }
        let (roster, released) = (tx.cluster.availability.roster, try slots(tx).released)
        let departed = ledger.holders.filter {
            !roster.contains($0) && (tx.cluster.isRemoved($0) || released.contains($0))
        }
        guard !departed.isEmpty else {
            if !isUnused { checkedVersions[key] = tx.documents.version(of: document) }
            return NextCheck(atMs: dueMs, isLive: true)
        }
        let gone = tx.inherited(from: departed, notNew: released)
        for node in gone { ledger.moveStake(of: node, to: tx.cluster.me) }
        if !gone.isEmpty { try ledger.write(&entries, &tx) }
        return NextCheck(atMs: tx.nowMs + 1_000, isLive: true)
    }

    package func measure(into out: inout MetricsWriter) {
        out.counter(
            "budget_reserved_total", "Model calls for which this node reserved part of a budget.", counters.reserved)
        out.counter("budget_transfers_total", "Shares of budgets that this node gave to peers.", counters.transfers)
    }
}
