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
        let linked = cluster.mesh.linkedPeers
        live.keepSenders { members.member($0) != nil || linked.contains($0) }
    }

    /// Sends the peers the changes to this node's sessions, and the heartbeats that they may lack.
    mutating func sendPresence(_ reaction: inout Reaction) {
        for body in presence.takeDelta() { broadcast(.presence, body, &reaction) }
        guard heartbeats.hasUnsent else { return }
        for body in heartbeats.takeUnsent() { broadcast(.heartbeats, body, &reaction) }
    }

    /// Sends the peers the changes to the topic patterns of this node's subscribers, and all patterns to new peers.
    mutating func sendInterests(_ reaction: inout Reaction) {
        let changes = sessions.topicInterests.hasChanges ? sessions.topicInterests.takeChanges() : []
        for body in changes { broadcast(.topicInterests, body, &reaction) }
        guard !live.uninformedPeers.isEmpty else { return }
        let whole = sessions.topicInterests.whole()
        for peer in exchange(&live.uninformedPeers, with: []).sorted() {
            for body in whole { send(.topicInterests, to: peer, &reaction) { $0 += body } }
        }
    }
}
