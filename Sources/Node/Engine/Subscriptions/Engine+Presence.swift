import CRDT
import JSON
import Gossip

/// Who is connected: between peers, and for clients.
extension Engine {
    /// Follows the members: the sessions of a node that is gone are shown for a while, and then no more.
    mutating func advancePresence(_ reaction: inout Reaction) {
        if presence.wake.map({ $0 <= reaction.now }) ?? false {
            presence.expire(now: reaction.now)
            for agent in presence.takeDeparted() { news.occurrences.append(.departed(agent: agent)) }
        }
        // The id changes if the node turns out to be a copy. No client is connected then.
        presence.me = replica
        guard presence.seenMembers != cluster.memberChanges else { return }
        presence.seenMembers = cluster.memberChanges
        news.occurrences.append(.membersChanged)
        let members = cluster.membership
        presence.follow(now: reaction.now) { members.member($0)?.isPresent ?? false }
    }

    /// Tells the peers what changed of this node's sessions.
    mutating func sendPresence(_ reaction: inout Reaction) {
        let isWhole = cluster.isWholeDue(.presence)
        let changes = presence.takeDelta()
        announce(.presence, isWhole ? presence.whole() : changes, isWhole: isWhole, &reaction)
    }
}
