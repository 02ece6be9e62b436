import CRDT
import Engine
import Gossip
import JSON

/// Decides like `AgentDirectory.isPresent` during one search, but from the index, which must be up to date.
///
/// A search may skip a million absent agents. This is a class so that its closures copy no large value for each one.
final class Liveness {
    private enum Lookup {
        /// Agents are looked up by id, until that has cost about as much as listing all attached ones.
        case byID(remaining: Int)
        case byNumber(attached: Set<UInt32>)
    }

    private let index: AgentIndex, presence: Presence, nowMs: UInt64, hasGateway: Bool
    private var lookup: Lookup

    init(_ index: AgentIndex, _ tx: borrowing Transaction) {
        (self.index, presence, nowMs) = (index, tx.clients.presence, tx.nowMs)
        hasGateway = index.promptCount > 0 && tx.agents.isGatewayPresent
        lookup = .byID(remaining: 2 * presence.peers.values.reduce(presence.mine.count) { $0 + $1.sessions.count })
    }

    /// `number` is the agent's number in the index.
    func isPresent(_ number: UInt32) -> Bool {
        index.presence(number).isPresent(nowMs: nowMs, isAttached: isAttached(number), hasGateway: hasGateway)
    }

    private func isAttached(_ number: UInt32) -> Bool {
        switch lookup {
        case .byNumber(let attached): return attached.contains(number)
        case .byID(0): lookup = .byNumber(attached: Set(presence.attachedAgents.compactMap(index.number)))
        case .byID(let remaining): lookup = .byID(remaining: remaining - 1)
        }
        return presence.isAttached(index.id(number))
    }
}
