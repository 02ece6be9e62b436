import CRDT

/// Protocol version negotiation for datagrams.
///
/// A member may have no version in common with this node, while other members support both. This node then neither
/// pings nor dials it. `ClusterVersion` keeps such nodes from exchanging entries through the others.
extension Membership {
    /// The version for datagrams to an address: the highest common one, or this node's lowest for an unknown peer. Nil
    /// if there is no common version.
    func version(for address: Address) -> UInt8? {
        let mine = me.protocols
        if let responding, responding.from == address { return mine.highestCommon(with: responding.protocols) }
        // Fast path: all members support the same single version.
        guard census.foreign > 0 || mine.count > 1 else { return mine.lowerBound }
        let there = records.all(at: address).map(\.member)
        guard let member = there.first(where: \.isPresent) ?? there.last else { return mine.lowerBound }
        return mine.highestCommon(with: member.protocols)
    }

    /// Handles a datagram in an unsupported version. If there is a common version, the sender remembers a later
    /// release here, so this node introduces itself. Otherwise it logs a warning and responds once per warning,
    /// so that the sender logs one too.
    mutating func handleUnsupportedVersion(
        _ sender: ReplicaID, _ theirs: Versions, at address: Address, now: Instant, into effects: inout Effects
    ) {
        guard sender != me.replica else { return }
        if me.protocols.overlaps(theirs) {
            introduce(to: address, now: now, into: &effects)
        } else if warnIfIncompatible(sender, theirs, at: address, now: now, into: &effects) {
            // The peer cannot decode this datagram, but it can read the range of versions, which has the same offset in
            // every version.
            responding?.protocols = me.protocols
            announce(to: address, now: now, into: &effects)
        }
    }

    /// Logs a rate-limited warning if this node and a peer have no protocol version in common. Returns whether it
    /// logged one.
    @discardableResult
    mutating func warnIfIncompatible(
        _ replica: ReplicaID, _ theirs: Versions, at address: Address, now: Instant, into effects: inout Effects
    ) -> Bool {
        guard !me.protocols.overlaps(theirs), logThrottle.isDue(replica, now: now) else { return false }
        effects.list.append(
            .log(
                .warning,
                "\(replica) at \(address) speaks protocol \(theirs), this node \(me.protocols); "
                    + "they have no version in common, so upgrade the older one"))
        return true
    }
}
