import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Leasing, renewing and acknowledging messages. A lease is a take that only hides the messages, and does not
/// remove them. Renewals and acknowledgements need no coordinator, because their writes merge.
extension Mailboxes {
    /// Hides messages under a lease, or offers them again if it has no id.
    mutating func write(
        _ lease: MessageLeases.Lease, of messages: [Mailbox.Entry], for agent: Name, _ tx: inout Transaction
    ) throws(NodeError) {
        guard !messages.isEmpty else { return }
        let (all, entries) = (leases(of: agent, tx), Self.names(of: messages, tx))
        let waiting = Set(Self.names(of: index.waiting(for: agent, tx), tx))
        var own = Self.ownLeases(of: agent, tx)?.leases ?? MessageLeases()
        own.keep { waiting.contains($0) && all[$0]?.version == $1.version }
        let version = max(tx.cluster.uniqueStamp().time, all.version(of: entries) &+ 1)
        for (message, entry) in zip(messages, entries) {
            var lease = lease
            (lease.version, lease.attempt) = (version, 0)
            lease.count(after: all.lease(of: message, tx))
            own.merge(lease, of: entry)
        }
        try tx.put(DocumentKind.mailbox.name(agent), [.set(field: Self.leaseField(tx)) { own.encode(into: &$0) }])
        index.note(agent)
    }

    private static func leaseField(_ tx: borrowing Transaction) -> String {
        MessageLeases.prefix + tx.cluster.me.description
    }

    /// The leases that this node has written, and the stamp of its last write.
    static func ownLeases(of agent: Name, _ tx: borrowing Transaction) -> (
        leases: MessageLeases, stamp: HybridTimestamp
    )? {
        guard let field = tx.documents.field(leaseField(tx), of: DocumentKind.mailbox.name(agent)) else { return nil }
        var own = MessageLeases()
        try? own.merge(field: field.value.span.bytes)
        return (own, field.stamp)
    }

    mutating func leases(of agent: Name, _ tx: borrowing Transaction) -> MessageLeases {
        index.mailbox(of: agent, tx)?.leases ?? MessageLeases()
    }

    /// The waiting messages whose newest lease passes a test, whether or not it has ended. They are in delivery order.
    mutating func messages(
        of agent: Name, _ tx: borrowing Transaction, under isWanted: (MessageLeases.Lease) -> Bool
    ) -> [Mailbox.Entry] {
        let leases = leases(of: agent, tx)
        guard !leases.isEmpty else { return [] }
        return index.waiting(for: agent, tx).filter { $0.isOffered && leases.lease(of: $0, tx).map(isWanted) == true }
            .sorted { $0.priority > $1.priority }
    }

    /// Runs once for each request, before it waits.
    mutating func begin(_ terms: LeaseTerms, for agent: Name, _ tx: inout Transaction) throws(NodeError) {
        countLostBroadcasts(for: agent, &tx)
        guard let holder = terms.holder else { return }
        remove(messages(of: agent, tx) { $0.holder == holder && $0.id != terms.id }, of: agent, &tx)
    }

    mutating func renew(_ renewal: Renewal, _ tx: inout Transaction) throws(NodeError) -> Renewed {
        let agent = try Self.key(of: renewal.path.agent)
        let (known, held) = (leases(of: agent, tx), messages(of: agent, tx) { $0.isNamed(renewal.lease) })
        let byID = Dictionary(grouping: held) { known.lease(of: $0, tx)?.id ?? "" }.sorted { $0.key < $1.key }
        for (_, messages) in byID {
            guard var lease = known.lease(of: messages[0], tx) else { continue }
            lease.untilMs = tx.nowMs + UInt64(renewal.durationMs)
            try write(lease, of: messages, for: agent, &tx)
        }
        return Renewed(leases: byID.map(\.key), messages: held.count)
    }

    mutating func acknowledge(_ ack: Acknowledgement, _ tx: inout Transaction) throws(NodeError) -> Acknowledged {
        let agent = try Self.key(of: ack.path.agent)
        let held = ack.lease.map { name in messages(of: agent, tx) { $0.isNamed(name) } } ?? []
        var done = held
        if let stamps = ack.stamps.map(Set.init) {
            done = index.waiting(for: agent, tx).filter { stamps.contains(tx.events.stamp(at: $0.position)) }
        }
        let gone = Set(done.flatMap { [$0.position] + tx.events.copies(of: $0.position) })
        let returned = held.filter { !gone.contains($0.position) }
        try write(MessageLeases.Lease(), of: returned, for: agent, &tx)
        remove(done, of: agent, &tx)
        if let seen = ack.droppedTotal, let mailbox = index.mailbox(of: agent, tx),
            case let total = min(seen, mailbox.dropped), total > mailbox.reportedDrops
        {
            let field = Mailbox.reportedPrefix + tx.cluster.me.description
            put(agent, [.set(field: field) { $0.append(varint: UInt64(total)) }], &tx)
        }
        return Acknowledged(acknowledged: done.count, returned: returned.count)
    }

    private mutating func remove(_ messages: [Mailbox.Entry], of agent: Name, _ tx: inout Transaction) {
        guard !messages.isEmpty else { return }
        // The receipts of these messages would also cover the lost ones.
        countLostBroadcasts(for: agent, &tx)
        settle(agent, index.waiting(for: agent, tx), taken: messages, dropped: [], &tx)
    }

    /// Counts the broadcasts as dropped that have left this node before the agent took them. That happens when the agent
    /// next receives, because one lost broadcast would otherwise cause a write for each mailbox.
    private mutating func countLostBroadcasts(for agent: Name, _ tx: inout Transaction) {
        let lost = index.lostBroadcasts(of: agent, tx)
        guard !lost.isEmpty else { return }
        let receipts = Receipts(in: DocumentKind.mailbox.name(agent), prefix: Mailbox.settledPrefix)
        var changes = [Self.countingDrops(lost.count, for: agent, tx)]
        for (log, entries) in Dictionary(grouping: lost, by: \.log).sorted(by: { $0.key < $1.key }) {
            var settled = receipts.own(for: log, tx)
            for entry in entries {
                var one = Settled()
                one.pass(entry.sequence, from: entry.sequence)
                settled.merge(one)
            }
            changes += receipts.changes(storing: settled, for: log, tx)
        }
        put(agent, changes, &tx)
    }
}
