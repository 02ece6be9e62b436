import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension DocumentKind {
    /// The grants and transfers with one id that a client chose (`PaymentRecord`). It is deleted after 30 days.
    static let payment = DocumentKind(rawValue: "payment")
}

/// The arguments of a grant or transfer, which a repeated request must match.
struct PaymentTerms: JSONRecord, Equatable {
    /// Nil for a grant.
    var payer: Name?
    var payee: Name = "", amount = 0, note: String?

    static let fields: [JSONField<Self>] = [
        .ifSet("payer", \.payer, .anyName), .required("payee", \.payee, .anyName),
        .required("amount", \.amount, .integer(Accounts.amounts)), .ifSet("note", \.note, .text),
    ]

    var summary: String { payer.map { "\(amount) from \($0) to \(payee)" } ?? "\(amount) granted to \(payee)" }
}

/// The payments that nodes have made under one id.
///
/// There are several if the id had two coordinators, as on both sides of a partition. The first one counts, and the
/// others are duplicates. A further copy never turns a duplicate into the first one, so a node can act on any subset.
///
/// Only the node that made a duplicate reverses it, and it records that together with the movement of the credits. So
/// no partition or crash can repeat a reversal. If that node leaves the roster, the duty passes to one heir, under the
/// same conditions as its shares (`ClusterState.succession`).
struct PaymentRecord {
    struct Copy: JSONRecord {
        var node = ReplicaID(0), terms = PaymentTerms()

        static let fields: [JSONField<Self>] = [.required("node", \.node, .replica), .inline(\.terms)]
    }

    /// By the log that has written the payment.
    static let copies = Table(.payment, "copy", Copy.jsonType)
    /// By the key of a duplicate: the credits that were taken back.
    static let reversals = Table<Int>(.payment, "reversal", .count)

    let first: Table<Copy>.Entry
    let duplicates: [(copy: Table<Copy>.Entry, reversal: Table<Int>.Entry?)]

    /// Nil if the id is unknown.
    init?(_ id: Name, _ tx: borrowing Transaction) throws(NodeError) {
        let copies = try Self.copies.entries(of: id, tx).sorted { $0.field.stamp < $1.field.stamp }
        guard let first = copies.first else { return nil }
        let surplus = copies.dropFirst()
        let reversals = surplus.isEmpty ? [] : try Self.reversals.entries(of: id, tx)
        self.first = first
        duplicates = surplus.map { copy in (copy, reversals.first { $0.key == copy.key }) }
    }
}

/// The next step in the reversal of a duplicate payment.
enum ReversalStep: Equatable {
    /// The payee has too few credits, but the reversal of a payment that it made may be about to return some.
    case awaitCredits
    /// Other nodes hold this many of the credits that are needed.
    case fetchShare(Int)
    /// Take this many credits back, and write off the rest.
    case take(Int)

    /// How long a reversal waits for a payee that has too few credits.
    static let patienceMs: UInt64 = 2_000

    /// `share` is the part of the payee's balance that this node may spend.
    init(amount: Int, balance: Int, share: Int, waitedMs: UInt64) {
        let available = min(amount, max(0, balance))
        if share < available {
            self = .fetchShare(available - share)
        } else if available < amount, waitedMs < Self.patienceMs {
            self = .awaitCredits
        } else {
            self = .take(available)
        }
    }
}

/// Makes one id move credits once: a repeated request has no effect, and a duplicate that a merge reveals is reversed.
extension Accounts {
    /// How long the id of a grant or transfer is remembered: 30 days.
    private static let paymentKeptMs: UInt64 = 30 * 86_400_000
    /// The delays before checking again a reversal that this node has to make, and one that another node has to.
    private static let ownRetryMs: UInt64 = 500, othersRetryMs: UInt64 = 10_000

    /// Whether a request with this id was already executed. Throws 409 if the id was used for something else.
    static func isKnown(_ id: UUID?, _ terms: PaymentTerms, _ tx: borrowing Transaction) throws(NodeError) -> Bool {
        guard let id, let known = try PaymentRecord(Name(id.text), tx) else { return false }
        guard known.first.value.terms == terms else {
            throw .conflict("the id \(id.text) is already in use; give each transfer a unique id")
        }
        return true
    }

    /// Records a client's id. Call it in the request that moves the credits, so that peers apply both or neither.
    static func remember(_ id: UUID?, _ terms: PaymentTerms, _ tx: inout Transaction) throws(NodeError) {
        guard let id else { return }
        let copy = PaymentRecord.Copy(node: tx.cluster.me, terms: terms)
        try tx.set(PaymentRecord.copies["\(tx.cluster.myLog)"], in: Name(id.text), to: copy)
    }

    /// Reports and reverses the duplicates of a payment. When none is left, its coordinator deletes the expired record.
    mutating func checkPayment(_ id: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let (name, sinceMs) = (DocumentKind.payment.name(id), reversingSinceMs.removeValue(forKey: id) ?? tx.nowMs)
        guard let record = try PaymentRecord(id, tx) else { return .onChange }
        let isReported = Self.report(record, id, &tx)
        let open = record.duplicates.filter { $0.reversal == nil }.map(\.copy)
        if !open.isEmpty {
            guard let own = open.first(where: { Self.mustReverse($0.value, in: name, tx) }) else {
                return NextCheck(atMs: tx.nowMs + Self.othersRetryMs, isLive: true)
            }
            do throws(NodeError) {
                try advanceReversal(of: own, id, waitedMs: tx.nowMs - min(sinceMs, tx.nowMs), &tx)
            } catch {
                if error.category != .notReady { tx.report(error, while: "reversing payment \(id.shown)") }
                return NextCheck(atMs: tx.nowMs + Self.othersRetryMs, isLive: true)
            }
            reversingSinceMs[id] = sinceMs
            return NextCheck(atMs: tx.nowMs + Self.ownRetryMs, isLive: true)
        }
        guard isReported else { return NextCheck(atMs: tx.nowMs + Self.othersRetryMs, isLive: true) }
        let dueMs = record.first.field.wallMs + Self.paymentKeptMs
        let untilMs = payments.keptUntilMs(id, dueMs: dueMs, keptMs: Self.paymentKeptMs, tx)
        // Every node keeps a timer, so a new coordinator takes over without a pass over all payments.
        guard untilMs == nil, tx.cluster.coordinator(of: name, preferred: nil) == tx.cluster.me
        else { return NextCheck(atMs: untilMs ?? dueMs, isLive: false) }
        try tx.cluster.forgetFinished(name)
        return .onChange
    }

    /// Reports the new duplicates, if this node coordinates the payment. Returns whether all are reported.
    private static func report(_ record: PaymentRecord, _ id: Name, _ tx: inout Transaction) -> Bool {
        let name = DocumentKind.payment.name(id)
        for (copy, _) in record.duplicates where !tx.isReported(copy.key.text, in: name) {
            guard tx.cluster.coordinator(of: name, preferred: nil) == tx.cluster.me else { return false }
            let conflict = Conflict(
                kind: .doublePayment, subject: id.text, detail: copy.value.terms.payee.text,
                kept: record.first.value.terms.summary, lost: copy.value.terms.summary)
            do throws(NodeError) { try tx.report(conflict, in: name, as: copy.key.text) } catch {
                if error.category != .notReady { tx.report(error, while: "reporting payment \(id.shown)") }
                return false
            }
        }
        return true
    }

    private static func mustReverse(_ copy: PaymentRecord.Copy, in name: String, _ tx: borrowing Transaction) -> Bool {
        let me = tx.cluster.me
        guard copy.node != me else { return true }
        return tx.cluster.succession(of: [copy.node], in: name, needsRemoval: false).map {
            !$0.gone.isEmpty && $0.heir == me
        } ?? false
    }

    private mutating func advanceReversal(
        of copy: Table<PaymentRecord.Copy>.Entry, _ id: Name, waitedMs: UInt64, _ tx: inout Transaction
    ) throws(NodeError) {
        let terms = copy.value.terms
        let (account, credits) = (DocumentKind.account.name(terms.payee), try Self.credits(of: terms.payee, tx))
        let step = ReversalStep(
            amount: terms.amount, balance: Int(try Self.balance(credits, of: account, tx)),
            share: Int(clamping: credits.share(of: tx.cluster.me)), waitedMs: waitedMs)
        switch step {
        case .awaitCredits: break
        case .fetchShare(let missing): try ShareRequest(account, [("credits", UInt64(missing))]).askRichestPeer(&tx)
        case .take(let amount):
            try tx.atomically { tx in
                try tx.set(PaymentRecord.reversals[copy.key], in: id, to: amount)
                try Self.takeBack(amount, of: terms, id: UUID(id.text), &tx)
            }
            reversed += 1
            tx.log(
                .warning,
                "payment \(id.shown) was made twice; \(amount) of its \(terms.amount) credits were taken back from "
                    + terms.payee.shown)
        }
    }

    /// Checks one payment and one account, chosen by the time. Listing them scans all documents, so most calls skip it.
    package func checkInvariants(_ tx: borrowing Transaction) {
        let (turn, phase) = Int(clamping: tx.now.microseconds / 1_000).quotientAndRemainder(dividingBy: 64)
        guard phase == 0 else { return }
        let (ids, agents) = (tx.keys(of: .payment).sorted(), tx.keys(of: .account).sorted())
        if !ids.isEmpty, let record = try? PaymentRecord(ids[turn % ids.count], tx) {
            for case (let copy, let reversal?) in record.duplicates {
                precondition(
                    reversal.value <= copy.value.terms.amount,
                    "payment \(ids[turn % ids.count]): \(reversal.value) of \(copy.value.terms.amount) were reversed")
            }
        }
        guard !agents.isEmpty else { return }
        let account = DocumentKind.account.name(agents[turn % agents.count])
        guard let credits = try? tx.documents.counter("credits", of: account) else { return }
        // A node writes each of these counters in the same put as the credits.
        for (node, slot) in (try? tx.documents.counter(Self.grantedName, of: account))?.slots ?? [:] {
            precondition(
                slot.added <= credits[node].added && slot.spent <= credits[node].spent,
                "\(account): \(node) has granted \(slot), and its credits are \(credits[node])")
        }
        for (node, slot) in (try? tx.documents.counter(Self.reservedName, of: account))?.slots ?? [:] {
            precondition(
                slot.added <= credits[node].spent,
                "\(account): \(node) has reserved \(slot.added) credits, and spent \(credits[node].spent)")
        }
    }
}
