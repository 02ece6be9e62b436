import CRDT
import Engine
import JSON
import ServiceKit

/// Tells retention which messages have not been taken, and enforces the size of mailboxes. Receivers are canonical text.
extension Mailboxes {
    /// Whether a message still waits in its receiver's mailbox or, for a broadcast, in any mailbox.
    package mutating func awaits(_ position: Int, for receiver: Name, _ tx: borrowing Transaction) -> Bool {
        let entry = Mailbox.Entry(
            position: position, time: tx.events.stamp(at: position).time, sender: 0, receiver: 0, owner: 0,
            type: MessageType(), priority: 0, hasCopies: true)
        guard receiver != MailboxIndex.broadcastName else { return index.awaitsBroadcast(at: position, tx) }
        return index.mailbox(of: receiver, tx)?.waiting([entry], tx).isEmpty == false
    }

    /// Whether a broadcast may wait in a mailbox that this node has not received yet, because a member has opened it
    /// elsewhere. A policy that drops waiting messages does not wait for that.
    package static func mayHaveUnknownReceivers(at position: Int, for receiver: Name, _ tx: borrowing Transaction)
        -> Bool
    {
        receiver == MailboxIndex.broadcastName && !tx.cluster.hasAllWrites(through: tx.events.stamp(at: position))
            && !dropsOldest(receiver, tx)
    }

    /// Whether a receiver's backlog may hold up senders. One abandoned mailbox must not stop all broadcasts.
    package static func mayBlock(_ receiver: Name) -> Bool { receiver != MailboxIndex.broadcastName }

    /// Adds to a mailbox's count of dropped messages.
    package mutating func noteDropped(_ count: Int, for receiver: Name, _ tx: inout Transaction) {
        guard tx.documents.exists(DocumentKind.mailbox.name(receiver)) else { return }
        counters.dropped += count
        put(receiver, [Self.countingDrops(count, for: receiver, tx)], &tx)
    }

    static func countingDrops(_ count: Int, for receiver: Name, _ tx: borrowing Transaction) -> DocumentMap.Change {
        let field = Mailbox.droppedPrefix + tx.cluster.me.description
        let old = tx.documents.value(of: field, in: DocumentKind.mailbox.name(receiver)).flatMap { value -> UInt64? in
            var cursor = ByteCursor(value.span.bytes)
            return try? cursor.varint(value.span.bytes)
        }
        return .set(field: field) { $0.append(varint: (old ?? 0) &+ UInt64(count)) }
    }

    /// Whether the policy of a mailbox drops its oldest messages when it is full.
    static func dropsOldest(_ receiver: Name, _ tx: borrowing Transaction) -> Bool {
        let key = receiver.bytes
        return tx.retention.policy(.message, key.span.bytes).whenFull == .drop
    }

    /// The reason why a mailbox accepts no message from the caller; nil if it does, or if its policy drops the oldest.
    /// Senders share its size under a `Quota`.
    mutating func refusal(by receiver: Name, _ tx: borrowing Transaction) -> String? {
        let (quota, owner) = (Quota(tx.settings.mailboxSize), tx.caller.owner)
        guard let mailbox = index.mailbox(of: receiver, tx),
            quota.refusal(to: owner, held: mailbox.direct.count, total: mailbox.direct.count) != nil,
            !Self.dropsOldest(receiver, tx)
        else { return nil }
        let (waiting, own) = (mailbox.waiting(mailbox.direct, tx).filter(\.isOffered), Mailbox.Entry.hash(owner.key))
        return quota.refusal(to: owner, held: waiting.count { $0.owner == own }, total: waiting.count).map {
            "the mailbox of \(receiver.shown) is full: \(quota.describe($0, to: owner, unit: "messages")); let its agent "
                + "take some or close the mailbox, or have an operator set the retention policy of "
                + "hypha.direct_messages.\(receiver.shown) to drop the oldest"
        }
    }

    /// The waiting messages, without copies, that a full mailbox drops. Unless its policy drops
    /// the oldest, only broadcasts are dropped, because they cannot be refused.
    static func excess(_ waiting: [Mailbox.Entry], of receiver: Name, _ tx: borrowing Transaction) -> [Mailbox.Entry] {
        guard waiting.count > tx.settings.mailboxSize else { return [] }
        let (dropsAny, name) = (dropsOldest(receiver, tx), Mailbox.Entry.hash(receiver))
        return waiting.filter { (dropsAny || $0.receiver != name) && $0.isOffered }
            .surplus(over: tx.settings.mailboxSize)
    }
}
