import CRDT
import Gossip

/// A subscription as it is announced to peers: a subject pattern and a queue group, which is empty for none.
struct Interest: Hashable, Sendable {
    let pattern: [UInt8]
    let queue: [UInt8]
    /// The subscriber (`InboxOwners.owner`) if the pattern names an inbox, otherwise empty.
    var owner: [UInt8] = []
}

/// The peer frame for transient (unstored) messages. Its first byte selects one of two layouts.
///
/// 0, interests: 1 for the full state or 0 for a delta; the sender's address for NATS clients; a list of changes. Each
/// change is 1 (added) or 0 (removed), followed by pattern, queue and owner.
///
/// 1, message: a flags byte; a list of the queue groups that the receiving node must deliver to; subject, reply and
/// headers; and the payload, which extends to the end of the frame. The flags are 1 (also deliver to subscriptions
/// without a queue group), 2 (already relayed once) and 4 (dead letter).
///
/// Strings are prefixed with their length and lists with their count, both as varints.
enum SubjectFrame {
    /// Per frame. Longer lists are split across frames.
    static let maximumChanges = 1_000

    struct Change: Sendable {
        let isNew: Bool
        let interest: Interest
    }

    static func encode(isComplete: Bool, address: String, _ changes: ArraySlice<Change>, into out: inout [UInt8]) {
        out += [0, isComplete ? 1 : 0]
        append(Array(address.utf8), to: &out)
        out.append(varint: UInt64(changes.count))
        for change in changes {
            out.append(change.isNew ? 1 : 0)
            append(change.interest.pattern, to: &out)
            append(change.interest.queue, to: &out)
            append(change.interest.owner, to: &out)
        }
    }

    static func append(_ bytes: [UInt8], to out: inout [UInt8]) {
        out.append(varint: UInt64(bytes.count))
        out += bytes
    }
}
