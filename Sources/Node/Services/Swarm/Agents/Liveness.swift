import CRDT
import Engine
import Gossip
import JSON
import Tasks

/// Decides like `Agents.isOffline` during one search, but from the index, which must be up to date.
///
/// A search may skip a million offline agents. This is a class so that its closures copy no large value for each one.
final class Liveness {
    private enum Lookup {
        /// Agents are looked up by id, until that has cost about as much as listing all sessions.
        case byID(remaining: Int)
        case byNumber(online: Set<UInt32>)
    }

    private let index: AgentIndex, presence: Presence, now: Instant, nowMs: UInt64, hasGateway: Bool
    /// The number of the search term for the status `offline`.
    private let offline: UInt32?
    private var lookup: Lookup

    /// Reads `Tasks`, so the caller must not hold that service.
    init(_ index: AgentIndex, _ tx: borrowing Transaction) {
        (self.index, presence, now, nowMs) = (index, tx.clients.presence, tx.now, tx.nowMs)
        hasGateway = tx.reading(Tasks.self) { $0.workers.hasGateway }
        offline = index.term(.status, "offline")
        lookup = .byID(remaining: 2 * presence.peers.values.reduce(presence.mine.count) { $0 + $1.sessions.count })
    }

    /// `number` is the agent's number in the index.
    func isOffline(_ number: UInt32) -> Bool {
        let isSilent = nowMs > index.aliveMs(number) + Agents.offlineAfterMs && !isOnline(number)
        return isSilent && !(hasGateway && index.hasPrompt(number)) || index.has(number, offline)
    }

    private func isOnline(_ number: UInt32) -> Bool {
        switch lookup {
        case .byNumber(let online): return online.contains(number)
        case .byID(let remaining):
            lookup = remaining > 0 ? .byID(remaining: remaining - 1) : .byNumber(online: onlineAgents())
            return presence.isOnline(index.id(number), now: now)
        }
    }

    /// The numbers of the agents that are connected to any node.
    func onlineAgents() -> Set<UInt32> {
        Set(presence.sessions(now: now).compactMap { $0.session.agent.flatMap(index.number) })
    }
}
