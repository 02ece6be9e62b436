import Gossip

/// Keeps `Presence` in step with the membership and the peers.
extension Engine {
    /// Applies membership changes. The sessions of a node that is gone stay visible for a grace period.
    mutating func advancePresence(_ reaction: inout Reaction) {
        if presence.wake.map({ $0 <= reaction.now }) ?? false {
            presence.expire(now: reaction.now)
            for agent in presence.takeDeparted() { notifications.occurrences.append(.departed(agent: agent)) }
        }
        presence.reconnections.advance(now: reaction.now, into: &notifications.occurrences)
        // The node's id changes if it detects that it is a clone of another node. No client is connected at that point.
        presence.me = replica
        guard presence.seenMembers != cluster.memberChanges else { return }
        presence.seenMembers = cluster.memberChanges
        notifications.occurrences.append(.membersChanged)
        let members = cluster.membership
        presence.follow(now: reaction.now) { members.member($0)?.isPresent ?? false }
    }

    /// Sends the peers the changes to this node's sessions, and the heartbeats that it has taken.
    mutating func sendPresence(_ reaction: inout Reaction) {
        for body in presence.takeDelta() { broadcast(.presence, body, &reaction) }
        guard heartbeats.hasUnsent else { return }
        for body in heartbeats.takeUnsent() { broadcast(.heartbeats, body, &reaction) }
    }
}
