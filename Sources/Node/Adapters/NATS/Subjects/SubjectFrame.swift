import CRDT
import Gossip

/// What the clients of a node want to hear: a pattern, and the name of a queue if only one of its members gets each message.
struct Interest: Hashable, Sendable {
    let pattern: [UInt8]
    let queue: [UInt8]
    /// The subscriber (`InboxOwners.owner`) if the pattern names an inbox, otherwise empty.
    var owner: [UInt8] = []
}

/// What nodes send each other about messages that are not stored.
///
/// | frame | bytes |
/// |---|---|
/// | 0 interests | 1 for all, 0 for changes; the sender's address for NATS clients; then for each 1 for new or 0 for gone, pattern, queue, owner |
/// | 1 message | the sum of 1 if it is for everybody, not for queues alone, 2 if another node had it first, and 4 for a dead letter; the names of queues that choose a member there; subject, reply, headers; the payload |
///
/// Texts have their length before them as a varint, lists their count.
enum SubjectFrame {
    static let type = Frame.FrameType(rawValue: 24)

    /// How many changes one frame holds. The rest follow in others.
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
