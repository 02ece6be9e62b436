import CRDT
import Engine
import Gossip

/// Checks the reports of lost entries: the header `Hypha-Clock-Lost`, and a gap without an end.
///
/// Such a report ends a guarantee, so the other checkers accept a stale read or a missing event after it. It is
/// therefore allowed only if the faults have destroyed every copy of the entry. A copy on a machine that is stopped or
/// cut off counts, however long that lasts, provided that the reporting node can know of that machine.
extension Cluster {
    /// Checks the `Hypha-Clock-Lost` header of a response that a node sends now.
    func checkLostClock(_ reply: Reply, _ bytes: [UInt8], at node: Node) {
        let lost = (try? CompactVector(text: bytes.span.bytes.extracting(reply.tokens.lost))) ?? CompactVector()
        for entry in lost.entries {
            guard let holder = holder(awaitedBy: node, where: entry.isRead) else { continue }
            return fail(
                "a write is reported as lost only if every copy is destroyed",
                "\(entry) at node \(node.index); node \(holder.index) has it")
        }
    }

    /// Records whether the log of a gap without an end is on a machine of which the reporting node cannot know.
    func noteUnknownHolder(of gap: Client.Gap, at node: Node) {
        let discoverable = discoverableMachines(from: node)
        if nodes.contains(where: { gap.isReached(by: $0.read) && !discoverable.contains($0.index) }) {
            hadUnknownHolder = true
        }
    }

    /// Checks a gap without an end. It begins after the last entry that the client's cursor names.
    func lostLogViolation(_ gap: Client.Gap, at node: Node) -> Violation? {
        holder(awaitedBy: node, where: gap.isReached).map {
            Violation(
                "a log is reported as lost only if every copy is destroyed",
                "\(gap) at node \(node.index); node \($0.index) has it")
        }
    }

    /// A machine for which a node has to wait, and whose entries satisfy `hasCopy`.
    private func holder(awaitedBy node: Node, where hasCopy: (VersionVector) -> Bool) -> Node? {
        // The other machines may have received their copies from it since the poll.
        if nodes.contains(where: { hasCopy($0.read) && wasOffRosterAtPoll($0, by: node) }) { return nil }
        let discoverable = discoverableMachines(from: node)
        return nodes.first { hasCopy($0.read) && !isOffRoster($0) && discoverable.contains($0.index) }
    }
}

extension Client.Gap {
    /// Whether the next entry that `read` lacks of this log lies in the gap.
    fileprivate func isReached(by read: VersionVector) -> Bool {
        read.entries.contains { covers(EntryName(replica: $0.replica.rawValue, sequence: $0.sequence + 1)) }
    }
}
