import CRDT

/// Peers of other releases: which version this node uses for each, and what it does if there is none.
///
/// A member may share no version with this node, while others speak to both. This node then neither pings nor dials it.
/// Probes and entries go through the other members.
extension Membership {
    /// The version for datagrams to an address: the highest that both speak, or this node's lowest for an unknown peer.
    /// Nil if they have none in common.
    func version(for address: Address) -> UInt8? {
        let mine = me.protocols
        if let answering, answering.from == address { return mine.highestCommon(with: answering.protocols) }
        // All members speak one version, so there is nothing to look up.
        guard census.foreign > 0 || mine.count > 1 else { return mine.lowerBound }
        let there = records.all(at: address).map(\.member)
        guard let member = there.first(where: \.isPresent) ?? there.last else { return mine.lowerBound }
        return mine.highestCommon(with: member.protocols)
    }

    /// Answers a datagram in a foreign version. If the two nodes have a version in common, the sender does not know
    /// this node yet, and this node introduces itself in that version. If they have none, both nodes log it, with the
    /// same limit on repetitions.
    mutating func answerForeign(
        _ sender: ReplicaID, _ theirs: Versions, at address: Address, now: Instant, into effects: inout Effects
    ) {
        guard sender != me.replica else { return }
        if me.protocols.overlaps(theirs) {
            introduce(to: address, now: now, into: &effects)
        } else if complain(sender, theirs, at: address, now: now, into: &effects) {
            // The peer reads none of this node's versions. But it can read the range of versions, which stands at the
            // same offset in every version.
            answering?.protocols = me.protocols
            announce(to: address, now: now, into: &effects)
        }
    }

    /// Logs that this node and a peer have no version in common, unless it did so lately. Returns whether it did.
    @discardableResult
    mutating func complain(
        _ replica: ReplicaID, _ theirs: Versions, at address: Address, now: Instant, into effects: inout Effects
    ) -> Bool {
        guard !me.protocols.overlaps(theirs), complaints.isDue(replica, now: now) else { return false }
        effects.list.append(
            .log(
                .warning,
                "\(replica) at \(address) speaks protocol \(theirs), this node \(me.protocols); "
                    + "they cannot talk: upgrade the older one"))
        return true
    }
}
