import CRDT
import Engine
import JSON

/// Which of the agents that hold or await a turn are present, as the chat's coordinator sees it.
///
/// It is `AgentDirectory.isPresent`, except that a request for the turn takes the place of heartbeats, which would count on
/// both sides of a partition. An agent without a connection is as present as the node that took its request
/// (`TurnState.requestNodes`). If no such node is known, as after a moderator's grant, `slot_ms` alone limits its turn.
struct Attendance: Sendable {
    enum Standing: Sendable {
        case connected
        /// It uses no connection, and counts as present.
        case unconnected
        /// Its connection has ended, and it is present for `Presence.reconnectMs`, or while it has a long poll.
        case reconnecting
        /// Its connection has ended, or the node of its request is gone.
        case lost
        /// It has the status `offline`.
        case offline

        var isPresent: Bool {
            switch self {
            case .connected, .unconnected, .reconnecting: true
            case .lost, .offline: false
            }
        }
    }

    /// How certain it is that an agent which seems absent really is.
    enum Certainty: Comparable, Sendable {
        /// Nothing yet: its session may be about to become known (`Presence.isSettled`).
        case unsettled
        /// It is not on this side of a possible partition.
        case onThisSide
        case inWholeCluster
    }

    private var standings: [Name: Standing] = [:]
    private(set) var certainty = Certainty.unsettled
    /// The node that took the current request; nil if there is none, or it must not be recorded.
    private(set) var requestNode: ReplicaID?
    /// When the connections of the agent that the current request names were opened, in milliseconds since the Unix epoch.
    private(set) var connections: ClosedRange<UInt64>?

    /// Every agent counts as present.
    init() {}

    /// `named` is a further agent that the current request names.
    init(of state: TurnState, and named: Name? = nil, _ tx: borrowing Transaction) {
        for agent in state.agents + (named.map { [$0] } ?? []) {
            standings[agent] = Self.standing(of: agent, requestNode: state.requestNodes[agent], tx)
        }
        if let named { connections = Self.connections(of: named, tx) }
        if standings.values.contains(where: { !$0.isPresent }), tx.clients.presence.isSettled {
            certainty = tx.agents.isAbsenceCertain ? .inWholeCluster : .onThisSide
        }
        guard (tx.call.attachment as? JSONValue)?[Self.connectedKey] == nil else { return }
        switch tx.call.client {
        case .none: break
        case .request, .command: requestNode = tx.cluster.me
        case .peer(let node, _): requestNode = node
        }
    }

    private static let connectedKey = "connected"

    /// Tells the coordinator that an agent had a connection when its request arrived. Such a request is no sign of life: it
    /// may be decided after the connection has ended with the agent's crash.
    static func attachment(for input: TurnDecider.Input, _ tx: borrowing Transaction) -> JSONValue? {
        guard case .ask(let agent, _, _) = input, tx.clients.presence.isConnected(agent) else { return nil }
        return .object([(key: connectedKey, value: .bool(true))])
    }

    subscript(agent: Name) -> Standing {
        get { standings[agent] ?? .unconnected }
        set { standings[agent] = newValue }
    }

    private static func connections(of agent: Name, _ tx: borrowing Transaction) -> ClosedRange<UInt64>? {
        let times = tx.clients.presence.sessions(of: agent, now: tx.now).filter { !$0.seat.session.isPoll }.map(
            \.session.sinceMs)
        guard let oldest = times.min(), let newest = times.max() else { return nil }
        return oldest...newest
    }

    private static func standing(of agent: Name, requestNode: ReplicaID?, _ tx: borrowing Transaction) -> Standing {
        let stored = tx.agents.presence(of: agent) ?? PresenceRecord()
        if stored.isOffline { return .offline }
        if tx.clients.presence.isConnected(agent) { return .connected }
        if let node = requestNode {
            return tx.cluster.isPresent(node) || tx.clients.presence.isAttached(node: node) ? .unconnected : .lost
        }
        guard stored.hasConnected else { return .unconnected }
        return tx.agents.isPresent(agent) ? .reconnecting : .lost
    }
}
