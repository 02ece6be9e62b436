import CRDT
import Engine
import Gossip
import JSON
import Kit

extension DocumentKind {
    /// What an agent has, by agent id: the counter `credits` (`SharedCounters`).
    static let account = DocumentKind(rawValue: "account")
}

/// Accounts (docs/guides/accounts.md): agents earn credits and spend them. An account is a `BoundedCounter`, so it never falls below
/// zero, on however many sides of a partition it is spent.
///
/// What is taken from one account and what is added to another are written together, so credits are neither lost nor made. The only
/// ones that are made are those that operators grant.
package struct Accounts: Service {
    package typealias Request = AccountRequest

    package static let declarations = Declarations(reports: [Report(topic, on: .agent)])
    /// Where nodes publish what agents earn and spend. The events of one agent have its name as their correlation id.
    private static let topic = "AccountEvents"
    /// The counter of what operators gave: all balances together, and what tasks put aside, are as much.
    private static let grantedName = "granted"
    /// The counters of the rewards that an agent has put aside, and of those that were paid out or returned.
    private static let reservedName = "reserved", releasedName = "released"
    /// The most credits that move at once.
    package static let amounts = 1...1_000_000_000
    /// What an account has earned since it began, at the most: JSON readers keep whole numbers below 2^53.
    private static let mostEarned: UInt64 = 1 << 52

    /// A transfer that waits for a part of what the account has.
    private struct Transfer: Sendable {
        let from: String
        let to: String
        let amount: Int
        let note: String?
        let id: UUID

        var wanted: SharesWanted { Accounts.wanted(amount, of: from) }
    }

    private var waiting = ShareWaits<Transfer>()
    private var documents = ReconcileQueue(.account)
    private var overdrawn: Set<[UInt8]> = []
    private var counters = (moved: 0, refused: 0)

    package init() {}

    package mutating func answer(
        _ request: AccountRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .accounts(let after, let limit):
            let start = after.map { Array($0.utf8) } ?? []
            var names: [String] = []
            for key in tx.keys(of: .account) where names.count < limit && start.lexicographicallyPrecedes(key) {
                let agent = String(decoding: key, as: UTF8.self)
                if tx.may(.read, .agent, agent) { names.append(agent) }
            }
            reaction.reply(call.id, list: names) { agent, out in
                out += Self.view(of: agent, isWhole: false, tx).encoded()
                return true
            }
        case .account(let agent):
            try tx.agents.check(agent)
            reaction.reply(call.id, Self.view(of: agent, tx))
        case .statement(let agent, let before, let limit):
            try tx.agents.check(agent)
            try Self.showStatement(of: agent, before: before, limit: limit, call, &tx)
        case .grant(let agent): try grant(to: agent, call, body, &tx)
        case .transfer(let agent): try transfer(from: agent, call, body, &tx)
        }
    }

    /// The credits of an account, less its rewards that were paid twice.
    ///
    /// A disk image or a removed node can release a reward again. The debt stays in the account, which outlasts the task.
    /// Rewards that are still put aside cover it until they are released, too.
    private static func balance(_ credits: BoundedCounter, of account: String, _ tx: borrowing Transaction) -> Int64 {
        func sum(_ name: String) -> Int64 { tx.documents.counter(name, of: account)?.value ?? 0 }
        return credits.value - max(0, sum(releasedName) - sum(reservedName))
    }

    /// The change that adds to a counter that only grows.
    private static func count(_ amount: Int, in name: String, of account: String, _ tx: borrowing Transaction)
        -> DocumentMap.Change
    {
        var counter = tx.documents.counter(name, of: account) ?? BoundedCounter()
        counter.add(UInt64(amount), by: tx.cluster.me)
        return counter.change(name, in: account, tx)
    }

    /// Notes that credits which an agent had put aside are paid out or returned.
    package static func release(
        _ amount: Int, of agent: String, _ tx: inout Transaction
    ) throws(NodeError) {
        let name = DocumentKind.account.name(agent)
        try tx.putOrCreate(name, [count(amount, in: releasedName, of: name, tx)])
    }

    /// Without `isWhole`, all nodes that see the same members show the same.
    private static func view(of agent: String, isWhole: Bool = true, _ tx: borrowing Transaction) -> JSONValue {
        let name = DocumentKind.account.name(agent)
        let counter = BoundedCounter("credits", of: name, tx) ?? BoundedCounter()
        let granted = tx.documents.counter(grantedName, of: name)?.value ?? 0
        var members: [(key: String, value: JSONValue)] = [
            ("agent_id", .string(agent)), ("balance", .number(Int(balance(counter, of: name, tx)))),
            ("granted", .number(Int(granted))),
        ]
        if isWhole { members.append(("spendable_here", .number(Int(clamping: counter.share(of: tx.cluster.me))))) }
        let waiting = counter.holders.filter { $0 != tx.cluster.me && !tx.cluster.isPresent($0) }.map {
            (key: $0.description, value: JSONValue.number(Int(clamping: counter.share(of: $0))))
        }
        if !waiting.isEmpty { members.append(("waiting", .object(waiting))) }
        return .object(members)
    }

    private static func showStatement(
        of agent: String, before: String?, limit: Int, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        let name = JSONText.canonical(agent)
        let candidates = tx.events.index.candidates(trace: name.span.bytes)
        let found = tx.events.page(candidates, before: try tx.events.stamp(before: before), most: limit) { view, json in
            view.kind == .bus && json.extracting(view.address).isEqual(to: Array(topic.utf8))
                && json.extracting(view.correlation).isEqual(to: name)
        }
        reaction.reply(call.id, Reply(status: 200, more: found.next), list: found.positions) { position, out in
            guard let event = tx.events.read(at: position, for: tx.caller, tx.meter.parse),
                case .object(let data)? = event["data"]
            else { return false }
            let members = data.filter { $0.key != "eventType" && $0.key != "agentId" }
            out += JSONValue.object([("id", event["id"] ?? .null)] + members).encoded()
            return true
        }
    }

    // MARK: - Moving credits

    /// What an entry of a statement says.
    package struct Reason: Sendable {
        package enum Kind: String, CaseIterable, Sendable { case grant, transfer, reserved, returned, reward }

        let kind: Kind
        /// The other agent.
        var other: String?
        var task: String?
        var note: String?

        package init(_ kind: Kind, other: String? = nil, task: String? = nil, note: String? = nil) {
            (self.kind, self.other, self.task, self.note) = (kind, other, task, note)
        }
    }

    /// What a node needs to spend so much.
    package static func wanted(_ amount: Int, of agent: String) -> SharesWanted {
        SharesWanted(DocumentKind.account.name(agent), [("credits", UInt64(amount))])
    }

    /// Takes credits off an account, of what this node may spend. Returns false if that is too little: then a request can wait for
    /// more (`ShareWaits`). Throws if the whole account has too little.
    package static func take(
        _ amount: Int, from agent: String, _ reason: Reason, id: UUID? = nil, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        var counter = tx.counter("credits", of: DocumentKind.account.name(agent)) ?? BoundedCounter()
        let balance = balance(counter, of: DocumentKind.account.name(agent), tx)
        guard balance >= amount else {
            throw .conflict("\(agent.shown) has \(balance) credits, and this takes \(amount)")
        }
        guard counter.spend(UInt64(amount), by: tx.cluster.me) else { return false }
        try write(counter, of: agent, -amount, reason, id: id, &tx)
        return true
    }

    /// Refuses to add to an account that has earned as much as can be counted.
    private static func checkMayEarn(_ amount: Int, _ agent: String, _ tx: borrowing Transaction) throws(NodeError) {
        let earned =
            tx.documents.counter("credits", of: DocumentKind.account.name(agent))?[tx.cluster.me].added ?? 0
        guard earned + UInt64(amount) <= mostEarned else {
            throw .conflict("\(agent.shown) has earned \(earned) credits at this node, and \(mostEarned) is the most")
        }
    }

    /// Adds credits to an account.
    package static func add(
        _ amount: Int, to agent: String, _ reason: Reason, id: UUID? = nil, _ tx: inout Transaction
    ) throws(NodeError) {
        var counter = tx.counter("credits", of: DocumentKind.account.name(agent)) ?? BoundedCounter()
        counter.add(UInt64(amount), by: tx.cluster.me)
        try write(counter, of: agent, amount, reason, id: id, &tx)
    }

    private static func write(
        _ counter: BoundedCounter, of agent: String, _ amount: Int, _ reason: Reason, id: UUID?,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let name = DocumentKind.account.name(agent)
        var changes = [counter.change("credits", in: name, tx)]
        if reason.kind == .grant { changes.append(count(amount, in: grantedName, of: name, tx)) }
        if reason.kind == .reserved { changes.append(count(-amount, in: reservedName, of: name, tx)) }
        try tx.putOrCreate(name, changes)
        var fields: [(key: String, value: JSONValue)] = [
            ("agentId", .string(agent)), ("amount", .number(amount)),
            ("balance", .number(Int(balance(counter, of: name, tx)))),
            ("reason", .string(reason.kind.rawValue)),
        ]
        for (key, value) in [("other", reason.other), ("task", reason.task), ("note", reason.note)] {
            if let value { fields.append((key, .string(value))) }
        }
        try tx.publish(
            topic: topic, amount > 0 ? "CreditsEarned" : "CreditsSpent", source: agent, correlation: agent, id: id,
            fields)
    }

    // MARK: - Requests

    private mutating func grant(
        to agent: String, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        guard tx.caller.agent == nil else {
            throw NodeError(
                status: 403, message: "only operators grant credits, and the request comes from an agent (Hypha-Agent)")
        }
        let (amount, note, id) = try Self.read(try RequestBody(bytes))
        try tx.agents.check(agent)
        if try !isKnown(id, agent, amount, other: nil, tx) {
            try Self.checkMayEarn(amount, agent, tx)
            try Self.add(amount, to: agent, Reason(.grant, note: note), id: id, &tx)
            counters.moved += 1
        }
        reaction.reply(call.id, Self.view(of: agent, tx))
    }

    private mutating func transfer(
        from agent: String, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        if let asker = tx.caller.agent, !asker.isSame(as: agent) {
            throw NodeError(
                status: 403, message: "\(asker.shown) asks to spend what \(agent.shown) has; only that agent may")
        }
        let body = try RequestBody(bytes)
        let (amount, note, id) = try Self.read(body)
        let other = try body.requiredText("to")
        for name in [agent, other] { try tx.agents.check(name) }
        guard !other.isSame(as: agent) else { throw .invalid(field: "to", "names the account itself") }
        let transfer = Transfer(from: agent, to: other, amount: amount, note: note, id: id ?? tx.newID())
        guard try carryOut(transfer, &tx) else {
            return try waiting.add(call.id, transfer, for: transfer.wanted, &tx)
        }
        reaction.reply(call.id, Self.view(of: agent, tx))
    }

    private static func read(_ body: RequestBody) throws(NodeError) -> (amount: Int, note: String?, id: UUID?) {
        guard let amount = try body.number("amount", amounts) else {
            throw .invalid(field: "amount", "required, how many credits")
        }
        let text = try body.text("id")
        let id = text.flatMap { UUID($0) }
        guard text == nil || id != nil else { throw .invalid(field: "id", "expected a UUID") }
        return (amount, try body.text("note"), id)
    }

    /// Whether a request was carried out before under this id.
    private func isKnown(
        _ id: UUID?, _ agent: String, _ amount: Int, other: String?, _ tx: borrowing Transaction
    ) throws(NodeError) -> Bool {
        guard let id, let position = tx.events.position(of: id) else { return false }
        // Clients can publish events with any id and data, but not on this topic.
        let event: JSONValue? = tx.events.read(at: position, for: .node, tx.meter.parse)
        let isReport = tx.events.index.kind(at: position) == .bus && event?["topic"]?.string == Self.topic
        let data: JSONValue? = isReport ? event?["data"] : nil
        guard data?["agentId"]?.string?.isSame(as: agent) ?? false, data?["amount"]?.double == Double(amount),
            data?["other"]?.string == other
        else {
            throw .conflict("\(id.text) is the id of something else; give each transfer an id of its own")
        }
        return true
    }

    /// Moves the credits from one account to the other, if this node may spend so much and has not done so before.
    private mutating func carryOut(
        _ transfer: Transfer, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let (from, to, note) = (transfer.from, transfer.to, transfer.note)
        guard try !isKnown(transfer.id, from, -transfer.amount, other: to, tx) else { return true }
        try Self.checkMayEarn(transfer.amount, to, tx)
        tx.beginRequest()
        defer { tx.endRequest() }
        guard
            try Self.take(
                transfer.amount, from: from, Reason(.transfer, other: to, note: note), id: transfer.id, &tx)
        else { return false }
        try Self.add(transfer.amount, to: to, Reason(.transfer, other: from, note: note), &tx)
        counters.moved += 1
        return true
    }

    // MARK: - Waiting

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .frame(SharesWanted.frame, let peer, let bytes):
            guard let wanted = try? SharesWanted(bytes.span.bytes),
                wanted.document.hasPrefix(DocumentKind.account.prefix)
            else { return }
            do throws(NodeError) { try tx.give(wanted, to: peer) } catch {
                tx.log(.warning, "a peer gets nothing of an account: \(error.message)")
            }
        case .abandoned(let id): waiting.remove(id)
        case .leaving: handOver(&tx)
        case .stopping(let why):
            for transfer in waiting.takeAll() {
                tx.refuseDeferred(
                    transfer.id, NodeError(status: 503, message: "\(why), and nothing was moved; ask another node"))
            }
        default: break
        }
    }

    /// Gives what this node may spend to a peer, as it leaves.
    private func handOver(_ tx: inout Transaction) {
        guard let peer = tx.cluster.presentNodes.filter({ $0 != tx.cluster.me }).min() else { return }
        for key in tx.keys(of: .account) {
            let document = DocumentKind.account.name(key)
            guard var counter = BoundedCounter("credits", of: document, tx), counter.share(of: tx.cluster.me) > 0,
                counter.give(counter.share(of: tx.cluster.me), from: tx.cluster.me, to: peer)
            else { continue }
            let change = counter.change("credits", in: document, tx)
            _ = try? tx.put(document, [change])
        }
    }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) { documents.note(change) }

    /// Reports the accounts that have fallen below zero.
    private mutating func checkBalances(_ tx: inout Transaction) {
        while let (key, _) = documents.next(tx) {
            let name = DocumentKind.account.name(key)
            let balance = tx.documents.counter("credits", of: name).map { Self.balance($0, of: name, tx) } ?? 0
            if balance >= 0 {
                overdrawn.remove(key)
            } else if overdrawn.insert(key).inserted {
                tx.log(
                    .warning,
                    "the account of \(String(decoding: key, as: UTF8.self).shown) is overdrawn by \(-balance) credits: a disk "
                        + "image, or a node that was removed or replaced, has spent them a second time")
            }
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        checkBalances(&tx)
        for transfer in waiting.takeReady(tx.now) {
            do throws(NodeError) {
                if try carryOut(transfer.content, &tx) {
                    reaction.reply(transfer.id, Self.view(of: transfer.content.from, tx))
                    tx.complete(transfer.id, isWritten: true)
                } else if transfer.isLate(tx.now) {
                    counters.refused += 1
                    throw Self.unreachable(transfer.content.amount, of: transfer.content.from, tx)
                } else {
                    waiting.keep(transfer, for: transfer.content.wanted, &tx)
                }
            } catch {
                tx.refuseDeferred(transfer.id, error)
            }
        }
    }

    /// An account has enough, but nodes hold it that do not answer.
    package static func unreachable(_ amount: Int, of agent: String, _ tx: borrowing Transaction) -> NodeError {
        let counter = tx.counter("credits", of: DocumentKind.account.name(agent)) ?? BoundedCounter()
        let names = tx.cluster.names(of: counter.holders.filter { $0 != tx.cluster.me })
        return .conflict(
            "of the \(counter.value) credits of \(agent.shown), this side of the cluster may spend "
                + "\(counter.share(of: tx.cluster.me)), and this takes \(amount); the others are held by \(names), which is not "
                + "reachable: ask there, wait for it, or run `hypha members remove` if it is gone for good")
    }

    package var wake: Instant? { .earliest(waiting.wake, documents.wake) }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("account_waits", "Transfers that wait for credits that another node holds.", waiting.count)
        out.gauge("accounts_overdrawn", "Accounts with a negative balance.", overdrawn.count)
        out.counter("account_moves_total", "Grants and transfers carried out by this node.", counters.moved)
        out.counter("account_refused_total", "Transfers refused as other nodes hold the credits.", counters.refused)
    }
}
