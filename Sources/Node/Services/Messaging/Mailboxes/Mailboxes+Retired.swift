import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The mailboxes that have a `RetiredMark`.
struct RetiredMailboxes: Sendable {
    var queue = ReconcileQueue(.mailbox)
    private(set) var owners: [Name: Owner] = [:]
    /// The number of all other mailboxes.
    private(set) var activeCount = 0

    mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.mailbox, let key): read(key, tx)
        case .document(.agent, let agent):
            let key = Name(bytes: agent.canonical)
            if owners[key] != nil { queue.recheck(key) }
        case .everything:
            (owners, activeCount) = ([:], 0)
            for key in tx.keys(of: .mailbox) { read(key, tx) }
        case .document, .event: break
        }
    }

    fileprivate mutating func read(_ key: Name, _ tx: borrowing Transaction) {
        let name = DocumentKind.mailbox.name(key)
        owners[key] = RetiredMark.isSet(in: name, tx) ? Owner(tx.documents.owner(of: name)) : nil
        activeCount = tx.documents.usage(ofKind: DocumentKind.mailbox.rawValue).count - owners.count
    }
}

/// The mailbox of a retired agent keeps working, because its messages were acknowledged and the agent may return. It is
/// closed after a week without a new direct message, or earlier if the limit would refuse another mailbox.
extension Mailboxes {
    private static let maximumClosedPerRequest = 16

    /// Marks the mailbox of an agent that retires, if it has one.
    package mutating func retire(_ agent: Name, _ tx: inout Transaction) {
        let key = Name(bytes: agent.canonical)
        if tx.documents.exists(DocumentKind.mailbox.name(key)) { put(key, [RetiredMark.set(true)], &tx) }
    }

    /// Removes the mark of a mailbox whose agent has connected, or has asked for messages.
    mutating func reinstate(_ key: Name, _ tx: inout Transaction) {
        if retired.owners[key] != nil, tx.cluster.allows(.write) { renew(key, RetiredMark.set(false), &tx) }
    }

    mutating func postponeClosing(_ key: Name, _ tx: inout Transaction) {
        if retired.owners[key] != nil { renew(key, RetiredMark.set(true), &tx) }
    }

    mutating func checkRetired(_ key: Name, _ tx: inout Transaction) throws -> NextCheck {
        let name = DocumentKind.mailbox.name(key)
        guard RetiredMark.isSet(in: name, tx), let agent = Name(canonical: key.bytes.span.bytes) else {
            return .onChange
        }
        if tx.cluster.coordinator(of: name, preferred: nil) == tx.cluster.me {
            index.rebuild(tx)
            if tx.agents.exists(agent) {
                // A mailbox is not a container, so removing the mark alone would not survive a concurrent expiry.
                reinstate(key, &tx)
            } else if hasMessageAfterLastWrite(key, tx) {
                postponeClosing(key, &tx)
            }
        }
        return try RetiredMark.reconcile(key, in: &retired.queue, &tx) { !$0.agents.exists(agent) }
    }

    /// Whether a node has accepted a direct message without postponing the closing, because it did not know the mark.
    private mutating func hasMessageAfterLastWrite(_ key: Name, _ tx: borrowing Transaction) -> Bool {
        guard let newest = index.mailbox(of: key, tx)?.direct.last else { return false }
        return tx.documents.fields(of: DocumentKind.mailbox.name(key)).allSatisfy { $0.stamp.time < newest.time }
    }

    /// Closes marked mailboxes, empty ones first, if that lets the caller open another.
    mutating func makeRoom(_ tx: inout Transaction) {
        let (quota, owner, kind) = (Quota(Self.limit.value(tx.settings)), tx.caller.owner, DocumentKind.mailbox)
        for _ in 0..<Self.maximumClosedPerRequest where !retired.owners.isEmpty {
            let total = tx.documents.usage(ofKind: kind.rawValue).count
            let held = owner.stored.map { tx.documents.usage(ofKind: kind.rawValue, by: $0).count } ?? 0
            func fits(withoutOwn own: Int, others: Int) -> Bool {
                quota.refusal(to: owner, held: held - own, total: total - own - others) == nil
            }
            guard !fits(withoutOwn: 0, others: 0) else { return }
            tx.meter.charge(steps: retired.owners.count)
            let own = retired.owners.filter { $0.value == owner }
            let others = retired.owners.count - own.count
            guard fits(withoutOwn: own.count, others: others) else { return }
            let candidates = (fits(withoutOwn: 0, others: others) ? retired.owners : own).keys.sorted()
            let empty = candidates.first { index.mailbox(of: $0, tx)?.direct.isEmpty != false }
            guard let key = empty ?? candidates.first(where: { !Self.mayHideReturn($0, tx) }),
                let last = tx.documents.fields(of: kind.name(key)).map(\.stamp).max()
            else { return }
            put(key, [.expireDocument(written: last)], &tx)
            retired.read(key, tx)
        }
    }

    /// Whether the last write is a renewal, before which the agent may have returned at another node. An expiry up to
    /// that write would delete the other node's renewal too.
    private static func mayHideReturn(_ key: Name, _ tx: borrowing Transaction) -> Bool {
        let fields = tx.documents.fields(of: DocumentKind.mailbox.name(key))
        tx.meter.charge(steps: fields.count)
        guard let last = fields.map(\.stamp).max(), !tx.cluster.hasAllWrites(through: last), !tx.cluster.isOnlyMember
        else { return false }
        return fields.contains { $0.stamp == last && $0.name.hasPrefix(Mailbox.openedPrefix) }
    }

    package func levels(_ settings: NodeSettings) -> [Level] { [Self.limit.level(used: retired.activeCount, settings)] }
}
