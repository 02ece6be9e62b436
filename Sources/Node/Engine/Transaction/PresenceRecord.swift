import CRDT
import JSON

/// The names of the fields of an agent's document that decide whether it is present.
package enum PresenceField {
    package static let status: StaticString = "status"
    package static let registered: StaticString = "registered"
    package static let heartbeat: StaticString = "heartbeat"
    package static let connected: StaticString = "connected"
    /// The time from which the agent's heartbeats are not written (`Heartbeats`). It is removed when they have ended.
    package static let beating: StaticString = "beating"
}

/// The one definition of "present", for searches, turns and the console (docs/reference/agents.md).
///
/// This value is the replicated half, from the agent's document. The other half is soft state: the agent's connections
/// (`Presence`) and `Heartbeats`. Two sides of a partition therefore disagree about who is present, and neither writes its opinion.
package struct PresenceRecord: Sendable {
    /// How long a registration or a heartbeat keeps an agent present, in milliseconds.
    package static let heartbeatTimeoutMs: UInt64 = Heartbeats.timeoutMs
    package static let offlineStatus = "offline"

    /// Whether its status is `offlineStatus`.
    package var isOffline = false
    /// Whether it is a prompt agent, whose work a gateway does.
    package var hasPrompt = false
    /// Whether it has had a connection since its last registration or heartbeat, which then no longer counts.
    package var hasConnected = false
    /// The latest of its creation, registration and heartbeat, in milliseconds since the Unix epoch.
    package var aliveMs: UInt64 = 0
    /// Whether it has sent heartbeats that were not written.
    package var isBeating = false

    package init() {}

    /// Raises `aliveMs` to the agent's latest heartbeat. If that was lost in a restart of all nodes, it may have been sent
    /// just before.
    package mutating func add(heartbeatMs: UInt64?, of table: borrowing Heartbeats) {
        aliveMs = max(aliveMs, heartbeatMs ?? (isBeating ? table.completeSinceMs : 0))
    }

    /// `isAttached` is `Presence.isAttached` for the agent, and `hasGateway` is `AgentDirectory.isGatewayPresent`.
    package func isPresent(nowMs: UInt64, isAttached: @autoclosure () -> Bool, hasGateway: Bool) -> Bool {
        guard !isOffline else { return false }
        let isHeardFrom = !hasConnected && nowMs <= aliveMs + Self.heartbeatTimeoutMs
        return (hasPrompt ? hasGateway : isHeardFrom) || isAttached()
    }
}

extension AgentDirectory {
    /// Whether an agent is registered and present, as seen from this node.
    package func isPresent(_ agent: Name) -> Bool {
        guard let stored = presence(of: agent) else { return false }
        let hasGateway = stored.hasPrompt && isGatewayPresent
        return isPresent(agent, stored, hasGateway: hasGateway)
    }

    /// Whether a model gateway is present, and with it the prompt agents.
    package var isGatewayPresent: Bool {
        for gateway in gateways {
            if let stored = presence(of: gateway), isPresent(gateway, stored, hasGateway: false) { return true }
        }
        return false
    }

    /// Whether this node knows the connections of the whole cluster, so that an absent agent cannot be present elsewhere.
    package var isAbsenceCertain: Bool {
        let cluster = ClusterState(scope: scope)
        guard engine.presence.isSettled, cluster.isWholeRosterAlive else { return false }
        return cluster.presentNodes.isSubset(of: cluster.linkedPeers + [cluster.me])
    }

    /// The agent's record with its latest heartbeat; nil if it is not registered.
    package func presence(of agent: Name) -> PresenceRecord? {
        let name = DocumentKind.agent.name(agent)
        guard let created = engine.kernel.documents.created(name) else { return nil }
        engine.kernel.meter.charge(steps: 12)
        func value(_ field: StaticString) -> [UInt8]? { engine.kernel.documents.value(of: "\(field)", in: name) }
        let beating = value(PresenceField.beating)
        let times = [value(PresenceField.registered), value(PresenceField.heartbeat), beating]
        var stored = PresenceRecord()
        stored.isOffline = value(PresenceField.status) == JSONValue.string(PresenceRecord.offlineStatus).encoded()
        stored.hasPrompt = engine.kernel.documents.exists(DocumentKind.prompt.name(agent))
        stored.hasConnected = value(PresenceField.connected) != nil
        stored.aliveMs = times.compactMap { $0.flatMap { $0.span.bytes.jsonNumber } }
            .reduce(engine.kernel.wallMs(of: created), max)
        stored.isBeating = beating != nil
        let heartbeatMs = engine.heartbeats.latest(of: agent, nowMs: engine.kernel.nowMs(reaction))
        stored.add(heartbeatMs: heartbeatMs, of: engine.heartbeats)
        return stored
    }

    private func isPresent(_ agent: Name, _ stored: PresenceRecord, hasGateway: Bool) -> Bool {
        let isAttached = engine.presence.isAttached(agent)
        return stored.isPresent(nowMs: engine.kernel.nowMs(reaction), isAttached: isAttached, hasGateway: hasGateway)
    }
}
