import CRDT
import Engine
import Gossip
import JSON

/// Decides like `AgentDirectory.isPresent` during one search, but from the index, which must be up to date.
///
/// A search may skip a million absent agents. This is a class so that its closures copy no large value for each one.
final class Liveness {
    private enum Lookup {
        /// Agents are looked up by id, until that has cost about as much as listing all that have any soft state.
        case byID(remaining: Int)
        case byNumber(withSoftState: Set<UInt32>)
    }

    private let index: AgentIndex, presence: Presence, heartbeats: Heartbeats, nowMs: UInt64, hasGateway: Bool
    private var lookup: Lookup

    init(_ index: AgentIndex, _ tx: borrowing Transaction) {
        (self.index, presence, heartbeats, nowMs) = (index, tx.clients.presence, tx.agents.heartbeats, tx.nowMs)
        hasGateway = index.promptCount > 0 && tx.agents.isGatewayPresent
        let sessions = presence.peers.values.reduce(presence.mine.count) { $0 + $1.sessions.count }
        lookup = .byID(remaining: 2 * (sessions + heartbeats.count))
    }

    /// `number` is the agent's number in the index.
    func isPresent(_ number: UInt32) -> Bool {
        let (record, id) = record(number)
        return record.isPresent(nowMs: nowMs, isAttached: id.map(presence.isAttached) ?? false, hasGateway: hasGateway)
    }

    /// An agent's record with its latest heartbeat. `id` is nil only if the agent is not attached.
    func record(_ number: UInt32) -> (record: PresenceRecord, id: Name?) {
        let id = mayHaveSoftState(number) ? index.id(number) : nil
        var record = index.presence(number)
        record.add(heartbeatMs: id.flatMap { heartbeats.latest(of: $0, nowMs: nowMs) }, of: heartbeats)
        return (record, id)
    }

    private func mayHaveSoftState(_ number: UInt32) -> Bool {
        switch lookup {
        case .byNumber(let numbers): return numbers.contains(number)
        case .byID(0):
            lookup = .byNumber(
                withSoftState: Set(presence.attachedAgents.union(heartbeats.agents).compactMap(index.number)))
        case .byID(let remaining): lookup = .byID(remaining: remaining - 1)
        }
        return true
    }
}
