import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension DocumentKind {
    /// An agent's account, by agent id. It holds the `BoundedCounter` named `credits`.
    static let account = DocumentKind(rawValue: "account")
}

/// Accounts (docs/reference/agents.md): agents earn and spend credits. An account is a `BoundedCounter`, so it never
/// falls below zero, even if several sides of a partition spend from it.
///
/// The debit and the credit of a transfer are written together, so credits are conserved. Only grants by operators
/// create credits, and only the reversal of a duplicate grant destroys them.
package struct Accounts: Service, ~Copyable {
    package static let declarations = Declarations(
        containerKinds: [.account], reports: [Report(topic, on: .agent)])
    package static let reconcilers = [
        Reconciler<Self>(
            queue: { $1(&$0.documents) },
            index: { (accounts, agent, tx) -> Reconciler<Self>.Finding<Name> in
                try accounts.checkBalance(of: agent, tx)
                return .undecided(agent)
            },
            decide: { accounts, agent, _, tx in
                try RetiredMark.reconcile(agent, in: &accounts.documents, &tx) { try isEmpty(agent, $0) }
            }),
        Reconciler<Self>(queue: { $1(&$0.payments) }, decide: { try $0.checkPayment($1, &$3) }),
    ]
    /// The topic on which nodes publish credits and debits. The correlation id of each event is the agent's name.
    static let topic = "hypha.accounts"
    /// The counter of credits granted by operators, less reversals. Its total equals all balances plus the rewards
    /// reserved for tasks.
    static let grantedName = "granted"
    /// The counters of the rewards that an agent has reserved, and of those that were paid out or refunded.
    static let reservedName = "reserved", releasedName = "released"
    /// The valid amounts for one operation.
    package static let amounts = 1...1_000_000_000
    /// The limit on an account's lifetime earnings. JSON parsers keep integers exact only below 2^53.
    private static let maximumEarned: UInt64 = 1 << 52

    private var documents = ReconcileQueue(.account)
    var payments = ReconcileQueue(.payment)
    private var overdrawn: Set<Name> = []
    /// When this node first tried each reversal that it has yet to make, in milliseconds since the Unix epoch.
    var reversingSinceMs: [Name: UInt64] = [:]
    private var moved = 0, refused = 0
    var reversed = 0

    package init() {}

    static func credits(of agent: Name, _ tx: borrowing Transaction) throws(NodeError) -> BoundedCounter {
        try BoundedCounter("credits", of: DocumentKind.account.name(agent), tx) ?? BoundedCounter()
    }

    /// Returns an account's balance: its credits minus any task rewards that were released twice.
    ///
    /// A node that was restored from a disk image or removed from the cluster can release a reward a second time. The
    /// excess of released over reserved credits is then charged to the account, since the task may no longer exist. It
    /// shows only once it exceeds the rewards that are still reserved.
    static func balance(
        _ credits: BoundedCounter, of account: String, _ tx: borrowing Transaction
    ) throws(NodeError) -> Int64 {
        let released = try tx.documents.counter(releasedName, of: account)?.value ?? 0
        let reserved = try tx.documents.counter(reservedName, of: account)?.value ?? 0
        return credits.value - max(0, released - reserved)
    }

    /// Returns the document changes that add `amount` to one of the account's totals. They have no shares, so any node
    /// may subtract from them.
    private static func count(
        _ amount: Int, in name: String, of account: String, _ tx: borrowing Transaction
    ) throws(NodeError) -> [DocumentMap.Change] {
        var slot = try tx.documents.counter(name, of: account)?[tx.cluster.me] ?? BoundedCounter.Slot()
        if amount < 0 { slot.spent += UInt64(-amount) } else { slot.added += UInt64(amount) }
        return try BoundedCounter([tx.cluster.me: slot]).changes(name, in: account, tx)
    }

    /// Records that an agent's reserved credits were paid out or refunded.
    package static func release(
        _ amount: Int, of agent: Name, _ tx: inout Transaction
    ) throws(NodeError) {
        let name = DocumentKind.account.name(agent)
        try tx.putOrCreate(name, count(amount, in: releasedName, of: name, tx))
    }

    // MARK: - Moving credits

    /// Why credits were moved.
    package struct Reason: JSONRecord, Equatable {
        package enum Kind: String, CaseIterable, Sendable { case grant, transfer, reserved, returned, reward, reversal }

        fileprivate var kind = Kind.grant
        fileprivate var other: Name?, task: Name?, note: String?
        fileprivate var payment: UUID?, unrecovered = 0

        package static let fields: [JSONField<Self>] = [
            .required("reason", \.kind, .choice),
            .field("other", \.other, .optional(.anyName), "The other agent.").omittingNull,
            .field("task", \.task, .optional(.anyName)).omittingNull,
            .field("note", \.note, .optional(.text)).omittingNull,
            .field("payment_id", \.payment, .optional(.uuid), "The `id` of the grant or transfer.").omittingNull,
            .field("unrecovered", \.unrecovered, .count, "For a reversal: the credits that the payee no longer had.")
                .omitting(json: "0"),
        ]

        package init() {}

        package init(_ kind: Kind, other: Name? = nil, task: Name? = nil) {
            (self.kind, self.other, self.task) = (kind, other, task)
        }

        fileprivate init(_ kind: Kind, other: Name?, _ terms: PaymentTerms, id: UUID?, unrecovered: Int = 0) {
            (self.kind, self.other, note, payment, self.unrecovered) = (kind, other, terms.note, id, unrecovered)
        }

        /// Whether the movement changes the sum of all credits.
        fileprivate var changesGranted: Bool { kind == .grant || kind == .reversal && other == nil }
    }

    struct Entry: JSONRecord {
        var amount = 0, balance: Int64 = 0, reason = Reason()

        static let fields: [JSONField<Self>] = [
            .required("amount", \.amount, .integer, "Negative for an expense."),
            .required("balance", \.balance, .integer, "As known to the node that wrote the entry."), .inline(\.reason),
        ]
    }

    /// The `data` of an event on `topic`.
    struct Movement: JSONRecord {
        var agent: Name = "", entry = Entry()

        static let fields: [JSONField<Self>] = [
            .required("agent_id", \.agent, .anyName), .inline(\.entry),
        ]
    }

    /// Parses a credit or debit event. Returns nil if `reader` may not see it, or if it is not on
    /// `topic`. Clients cannot publish on that topic, so they cannot forge an entry.
    static func movement(
        in found: FoundEvent, for reader: Caller, _ tx: borrowing Transaction
    ) throws(NodeError) -> (id: UUID, atMs: UInt64, movement: Movement)? {
        guard let event = tx.events.read(found, for: reader, { EventKind(of: $0) == .bus ? tx.meter.parse($0) : nil }),
            event["topic"]?.string == topic,
            let id = event["id"]?.string.flatMap({ UUID($0) }),
            let atMs = event["timestamp"]?.string.flatMap(ISOTime.milliseconds)
        else { return nil }
        do { return (id, atMs, try Movement(json: event["data"] ?? .null, .stored)) } catch {
            throw .unreadable("event \(id.text)", error.problem)
        }
    }

    /// Builds the result for a debit that exceeds this node's share, the part of the balance that it may spend without
    /// coordination. The result asks peers for more, and has the error to return if they do not provide it.
    package static func lacking<Body>(
        _ amount: Int, of agent: Name, _ tx: borrowing Transaction
    ) throws(NodeError) -> Spent<Body> {
        let counter = try credits(of: agent, tx)
        let names = tx.cluster.names(of: counter.holders.filter { $0 != tx.cluster.me })
        let refusal = NodeError.conflict(
            "\(agent.shown) has \(counter.value) credits and needs \(amount), but this side of the cluster may spend "
                + "only \(counter.share(of: tx.cluster.me)). The rest is held by \(names), which is not reachable; "
                + "send the request there, wait for it, or run `hypha member remove` if it will not return")
        return .lacking(ShareRequest(DocumentKind.account.name(agent), [("credits", UInt64(amount))]), refusal: refusal)
    }

    /// Debits an account from this node's share, the part of the balance that it may spend without coordination.
    /// Returns false if the share is too small; the request can then wait for more from peers (see `lacking`). Throws
    /// if the total balance is too low.
    package static func take(
        _ amount: Int, from agent: Name, _ reason: Reason, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        var counter = try credits(of: agent, tx)
        let balance = try balance(counter, of: DocumentKind.account.name(agent), tx)
        guard balance >= amount else {
            throw .conflict("\(agent.shown) has \(balance) credits, and \(amount) are needed")
        }
        guard counter.spend(UInt64(amount), by: tx.cluster.me) else { return false }
        try write(counter, of: agent, -amount, reason, &tx)
        return true
    }

    /// Throws if the amount would take the account's lifetime earnings above `maximumEarned`.
    private static func checkMayEarn(_ amount: Int, _ agent: Name, _ tx: borrowing Transaction) throws(NodeError) {
        let earned =
            try tx.documents.counter("credits", of: DocumentKind.account.name(agent))?[tx.cluster.me].added ?? 0
        guard earned + UInt64(amount) <= maximumEarned else {
            throw .conflict(
                "\(agent.shown) has earned \(earned) credits at this node, and the limit is \(maximumEarned)")
        }
    }

    /// Adds credits to an account.
    package static func add(
        _ amount: Int, to agent: Name, _ reason: Reason, _ tx: inout Transaction
    ) throws(NodeError) {
        var counter = try credits(of: agent, tx)
        counter.add(UInt64(amount), by: tx.cluster.me)
        try write(counter, of: agent, amount, reason, &tx)
    }

    /// Returns `amount` of a duplicate payment from its payee to its payer. This node's share must cover it. Both
    /// statements get an entry, even if the amount is 0.
    static func takeBack(_ amount: Int, of terms: PaymentTerms, id: UUID?, _ tx: inout Transaction) throws(NodeError) {
        func reason(other: Name?) -> Reason {
            Reason(.reversal, other: other, terms, id: id, unrecovered: terms.amount - amount)
        }
        var counter = try credits(of: terms.payee, tx)
        let isCovered = counter.spend(UInt64(amount), by: tx.cluster.me)
        precondition(isCovered, "\(amount) credits exceed the share of \(counter.share(of: tx.cluster.me))")
        try write(counter, of: terms.payee, -amount, reason(other: terms.payer), &tx)
        if let payer = terms.payer { try add(amount, to: payer, reason(other: terms.payee), &tx) }
    }

    private static func write(
        _ counter: BoundedCounter, of agent: Name, _ amount: Int, _ reason: Reason,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let name = DocumentKind.account.name(agent)
        var changes = try counter.changes("credits", in: name, tx)
        if reason.changesGranted { changes += try count(amount, in: grantedName, of: name, tx) }
        if reason.kind == .reserved { changes += try count(-amount, in: reservedName, of: name, tx) }
        try tx.putOrCreate(name, changes)
        let entry = Entry(amount: amount, balance: try balance(counter, of: name, tx), reason: reason)
        try tx.publish(
            topic: topic, amount > 0 ? "CreditsEarned" : "CreditsSpent", source: agent, correlation: agent,
            Movement(agent: agent, entry: entry))
    }

    // MARK: - Requests

    mutating func grant(_ grant: Payment, _ tx: inout Transaction) throws(NodeError) -> Response<Account> {
        guard tx.caller.agent == nil else {
            throw .forbidden("only operators may grant credits, and the request comes from an agent (Hypha-Agent)")
        }
        let terms = PaymentTerms(payee: grant.agent, amount: grant.amount, note: grant.note)
        if try !Self.isKnown(grant.id, terms, tx) {
            try tx.agents.check(grant.agent)
            try Self.checkMayEarn(grant.amount, grant.agent, tx)
            try Self.add(grant.amount, to: grant.agent, Reason(.grant, other: nil, terms, id: grant.id), &tx)
            try Self.remember(grant.id, terms, &tx)
            tx.audit("credits.granted", ["agent_id": .name(grant.agent), "amount": .number(grant.amount)] as JSONValue)
            moved += 1
        }
        return .ok(try Account(of: grant.agent, tx))
    }

    mutating func transfer(_ transfer: Transfer, _ tx: inout Transaction) throws -> Response<Account> {
        let (from, to, amount, note) = (
            transfer.payment.agent, transfer.to, transfer.payment.amount, transfer.payment.note
        )
        if let asker = tx.caller.agent, asker != from {
            throw NodeError.forbidden("\(asker.shown) may not spend the credits of \(from.shown); only that agent may")
        }
        guard to != from else { throw NodeError.invalid(field: "to", "must differ from the paying agent") }
        let (id, terms) = (transfer.payment.id, PaymentTerms(payer: from, payee: to, amount: amount, note: note))
        return try .spending(&self, &tx, noteRefusal: { $0.refused += 1 }) { accounts, tx in
            if try !Self.isKnown(id, terms, tx) {
                for agent in [from, to] { try tx.agents.check(agent) }
                try Self.checkMayEarn(amount, to, tx)
                guard try Self.take(amount, from: from, Reason(.transfer, other: to, terms, id: id), &tx) else {
                    return try Self.lacking(amount, of: from, tx)
                }
                try Self.add(amount, to: to, Reason(.transfer, other: from, terms, id: id), &tx)
                try Self.remember(id, terms, &tx)
                // An agent's own payments are frequent, and its statement records them.
                if tx.caller.isAuditedAsOperator || tx.caller.isAuthenticated && tx.caller.subject != from.text {
                    let data: JSONValue = ["agent_id": .name(from), "to": .name(to), "amount": .number(amount)]
                    tx.audit("credits.transferred", data)
                }
                accounts.moved += 1
            }
            return .done(.ok(try Account(of: from, tx)))
        }
    }

    // MARK: - Peers

    package static let interests = Interests(documents: [.agent], frames: [.creditShares])

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .frame(.creditShares, let peer, let bytes):
            guard let wanted = try? ShareRequest(bytes.span.bytes),
                wanted.document.dropping(prefix: DocumentKind.account.prefix) != nil
            else { return }
            do { try wanted.give(to: peer, &tx) } catch {
                tx.report(error, while: "transferring a share of an account to a peer")
            }
        case .leaving: handOver(&tx)
        default: break
        }
    }

    /// Transfers this node's share of each account's credits to a peer, so that they can still be spent after this node
    /// has left the cluster.
    private func handOver(_ tx: inout Transaction) {
        guard let peer = tx.cluster.presentNodes.filter({ $0 != tx.cluster.me }).min() else { return }
        for key in tx.keys(of: .account) {
            let document = DocumentKind.account.name(key)
            do throws(NodeError) {
                guard var counter = try BoundedCounter("credits", of: document, tx) else { continue }
                let share = counter.share(of: tx.cluster.me)
                guard share > 0, counter.give(share, from: tx.cluster.me, to: peer) else { continue }
                let changes = try counter.changes("credits", in: document, tx)
                try tx.put(document, changes)
            } catch {
                if error.code == .unreadableValue { tx.report(error, while: "handing over \(document.shown)") }
            }
        }
    }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        if case .document(.agent, let agent) = change { RetiredMark.noteChange(of: agent, in: &documents, tx) }
    }

    /// Whether deleting an account would change no balance, no node's share and no reserved reward.
    private static func isEmpty(_ agent: Name, _ tx: borrowing Transaction) throws -> Bool {
        let name = DocumentKind.account.name(agent)
        let credits = try tx.documents.counter("credits", of: name) ?? BoundedCounter()
        let reserved = try tx.documents.counter(reservedName, of: name)?.value ?? 0
        let released = try tx.documents.counter(releasedName, of: name)?.value ?? 0
        return credits.value == 0 && credits.holders.isEmpty && reserved == released
    }

    /// Logs an account that has fallen below zero.
    private mutating func checkBalance(of agent: Name, _ tx: borrowing Transaction) throws {
        let name = DocumentKind.account.name(agent)
        let balance = try tx.documents.counter("credits", of: name).map { try Self.balance($0, of: name, tx) } ?? 0
        if balance >= 0 {
            overdrawn.remove(agent)
        } else if overdrawn.insert(agent).inserted {
            tx.log(
                .warning,
                "the account of \(agent.shown) is overdrawn by \(-balance) credits: a disk image, or a node that was "
                    + "removed or replaced, has spent them a second time")
        }
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("accounts_overdrawn", "Accounts with a negative balance.", overdrawn.count)
        out.counter("account_moves_total", "Grants and transfers carried out by this node.", moved)
        out.counter("account_reversals_total", "Duplicate payments that this node has reversed.", reversed)
        out.counter("account_refused_total", "Transfers refused because other nodes hold the credits.", refused)
    }
}
