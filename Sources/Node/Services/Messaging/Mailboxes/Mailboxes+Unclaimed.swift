import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// A mailbox that a sender has opened is *unclaimed* until its agent connects or asks for messages. It is charged to
/// that sender, who may close it as long as no other caller has used it.
///
/// Closing must not discard another caller's message, even one that is being accepted at another node. So every first
/// use by another caller renews the mailbox, and the sender's close expires only the writes that its node has seen.
extension Mailboxes {
    /// The mark for a mailbox that the caller opens by sending to it. A caller who may act as the agent needs none.
    static func unclaimedMark(of key: Name, _ tx: borrowing Transaction) -> [DocumentMap.Change] {
        let agent = key.bytes
        return tx.caller.may(.act, .agent, agent.span.bytes)
            ? [] : [.set(field: Mailbox.unclaimedField, value: subject(tx))]
    }

    private static func subject(_ tx: borrowing Transaction) -> [UInt8] { Array(tx.caller.rights.subject.utf8) }

    private static func mark(of key: Name, _ tx: borrowing Transaction) -> [UInt8]? {
        tx.documents.value(of: Mailbox.unclaimedField, in: DocumentKind.mailbox.name(key))
    }

    /// Records that an unclaimed mailbox has a second sender.
    mutating func noteSender(to key: Name, _ tx: inout Transaction) {
        guard let first = Self.mark(of: key, tx), !first.isEmpty, first != Self.subject(tx) else { return }
        renew(key, .set(field: Mailbox.unclaimedField, value: []), &tx)
    }

    /// Hands an unclaimed mailbox to its agent. The charge moves too, unless the agent's owner is at its share.
    mutating func claim(_ key: Name, _ tx: inout Transaction) {
        guard Self.mark(of: key, tx) != nil, tx.cluster.allows(.write) else { return }
        renew(key, .unset(field: Mailbox.unclaimedField), for: tx.hasCapacity(Self.limit) ? tx.caller.owner : nil, &tx)
    }

    /// Closes a mailbox that only the caller has used. Returns false for any other.
    mutating func closeAsSender(_ agent: Name, _ tx: inout Transaction) throws(NodeError) -> Bool {
        let key = Name(bytes: agent.canonical)
        guard let sender = Self.mark(of: key, tx), !sender.isEmpty, sender == Self.subject(tx),
            tx.may(.write, .agent, agent)
        else { return false }
        // Another caller may have opened the mailbox at another node, without knowing this opening.
        let (name, own) = (DocumentKind.mailbox.name(key), Mailbox.Entry.hash(tx.caller.rights.sender.key))
        guard tx.documents.fields(of: name, prefix: Mailbox.openedPrefix).allSatisfy({ tx.owns($0.name, in: name) }),
            let mailbox = index.mailbox(of: key, tx),
            mailbox.waiting(mailbox.direct, tx).allSatisfy({ $0.owner == own }),
            let last = tx.documents.fields(of: name).map(\.stamp).max()
        else { return false }
        guard tx.cluster.isOnlyMember || tx.cluster.hasAllWrites(through: last) else {
            throw .unavailable(
                "another node may have accepted messages for \(agent.shown); retry in a moment or, while a member is "
                    + "unreachable, ask an operator to close the mailbox")
        }
        try tx.put(name, [.expireDocument(written: last)])
        index.note(key)
        return true
    }
}
