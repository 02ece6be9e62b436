import CRDT
import Gossip
import JSON

/// The engine's part of the response to `/health`.
package struct EngineHealth: JSONView {
    let problem: HealthProblem?
    let mode: NodeMode
    let settings: NodeSettings
    let cluster: Cluster
    let nowMs: UInt64, uptimeMs: UInt64, hasJoined: Bool, unsyncedBytes: Int?
    let events: Int, signals: Int, sessions: Int, remoteSessions: Int
    let quarantined: [String]

    /// `problem` is a problem that only the server can detect.
    package init(_ engine: borrowing Engine, now: Instant, problem: HealthProblem?) {
        (self.problem, settings, cluster) = (engine.problem ?? problem, engine.kernel.settings, engine.kernel.cluster)
        (nowMs, uptimeMs) = (cluster.nowMs(now), now.milliseconds(since: engine.kernel.startedAt))
        (mode, hasJoined, unsyncedBytes) = (
            engine.kernel.mode, engine.kernel.hasJoined, engine.kernel.wal?.unsyncedBytes
        )
        (events, signals, quarantined) = (
            engine.kernel.index.eventCount, engine.learning.signals.map.count, engine.kernel.quarantinedNames
        )
        (sessions, remoteSessions) = (engine.sessions.count, engine.presence.remoteCount)
    }

    package var isHealthy: Bool { problem == nil }

    private var peersAlive: Int {
        cluster.membership.members.count { $0.state == .alive && $0.replica != settings.replica }
    }

    private struct Skew: JSONView {
        let skew: ClockSkew

        static let fields: [JSONField<Self>] = [
            .computed("name", \.skew.name, .text), .computed("replica", \.skew.peer, .replica),
            .computed("ahead_ms", \.skew.aheadMs, .integer), .computed("message", \.skew.description, .text),
        ]
    }

    package static let fields: [JSONField<Self>] = [
        .computed(
            "status", { $0.problem?.status ?? "ok" }, .text,
            "`ok`, `joining`, `copying`, `read-only`, `catching up`, `far behind`, `removed`, `leaving`, …"),
        .computed("reason", \.problem?.reason, .optional(.text), "The problem and how to fix it.").omittingNull,
        .computed("mode", \.mode, .choice, "The state that decides what the node may do; usually `active`."),
        .computed("version", \.settings.release, .text), .computed("name", \.settings.name, .text),
        .computed("replica", \.settings.replica, .replica), .computed("cluster", \.settings.cluster, .text),
        .computed(
            "cluster_id", \.cluster.id?.description, .optional(.text),
            "Absent until the node has founded or found its cluster."
        ).omittingNull,
        .computed(
            "cluster_version", { Int($0.cluster.version.active) }, .count,
            "The version of the formats that the node writes."),
        .computed("uptime_ms", \.uptimeMs, .count),
        .computed(
            "joined", \.hasJoined, .bool, "Whether the node has reached the cluster that it is configured to join."),
        .computed(
            "insecure", \.settings.isInsecure, .bool,
            "Whether other machines can reach the node without authentication."),
        .computed(
            "sealed", { $0.cluster.secrets?.isOptional == false }, .bool, "Whether peers need a cluster key."),
        .computed("peers_alive", \.peersAlive, .count),
        .computed("peers_seen", { $0.cluster.membership.members.count - 1 }, .count),
        .computed("peers_linked", \.cluster.mesh.linkedPeers.count, .count),
        .computed("repairing", \.cluster.replication.isRepairing, .bool),
        .computed("durable", { $0.unsyncedBytes != nil }, .bool),
        .computed("unsynced_bytes", \.unsyncedBytes, .optional(.count)).omittingNull,
        .computed("events", \.events, .count), .computed("log_bytes", \.cluster.log.heldBytes, .count),
        .computed("waiting_bytes", \.cluster.replication.waitingBytes, .count), .computed("signals", \.signals, .count),
        .computed("sessions", \.sessions, .count), .computed("sessions_elsewhere", \.remoteSessions, .count),
        .computed("local_health", \.cluster.membership.localHealth.multiplier, .count),
        .computed("clock_behind_peers_ms", \.cluster.clock.medianAheadMs, .integer),
        .computed("clock_corrections", \.cluster.clock.corrections, .count),
        .computed(
            "clock_skews", { $0.cluster.skews.map(Skew.init) }, JSONType<[Skew]>.record,
            "Linked peers whose clocks differ by more than `--max-skew`."),
        .computed("checked_at", \.nowMs, .time, "The time on this node's clock."),
        .computed(
            "safe_mode", \.settings.isSafeMode, .bool,
            "Whether the node runs with `--safe-mode`, and so makes no decisions."),
        .computed(
            "quarantined", \.quarantined, .list(of: .text), "Documents that are quarantined because they crashed nodes."
        ),
    ]
}

/// The members of the cluster, as this node sees them.
package struct MemberList: JSONView {
    private let settings: NodeSettings
    private let id: ClusterID?
    private let members: [Entry]
    private let reachable: Int

    private struct Entry: JSONView {
        enum Role: String, CaseIterable { case voter, pending, copying, joining, nonvoter, none }

        let member: Member
        let role: Role
        let finding: String?
        let read: [(key: Name, value: UInt64)]

        var copiedPercent: Int? { if case .copying(let percent) = member.admission { Int(percent) } else { nil } }

        static let schemaName: String? = "Member"
        static let fields: [JSONField<Self>] = [
            .computed("name", \.member.name, .text), .computed("replica", \.member.replica, .replica),
            .computed("state", { "\($0.member.state)" }, .oneOf(["alive", "suspect", "dead", "left"])),
            .computed(
                "roster", \.role, .choice,
                "Whether the member counts toward majorities. A new node is `joining` until it has the state, `copying` "
                    + "until it has the history, and `pending` until it has met a majority. A "
                    + "node without a disk is a `nonvoter` if another node has one. A node that was removed or "
                    + "replaced has `none`."),
            .computed(
                "copied_percent", \.copiedPercent, .optional(.count), "How much of the history a `copying` member has."
            ).omittingNull,
            .computed(
                "impaired", { $0.member.isImpaired && $0.member.isPresent && $0.member.admission.isComplete }, .bool,
                "The member cannot write or is far behind, so it is not a coordinator."
            ).omitting(json: "false"),
            .computed("url", \.member.url, .optional(.text), "The member's URL for clients on other machines.")
                .omittingNull,
            .computed("version", \.member.release, .text, "The release of Hypha that the member runs."),
            .computed(
                "cluster_version", { Int($0.member.version.active) }, .count,
                "The version of the formats that it writes."),
            .computed("gossip", \.member.gossip.description, .text),
            .computed("incarnation", \.member.incarnation.description, .text),
            .computed(
                "found", \.finding, .optional(.oneOf(["join", "discovery", "itself", "gossip", "memory"])),
                "How this node learned of the member: by `--join`, by multicast, because the member contacted it, from "
                    + "another member, or from an earlier run."
            ).omittingNull,
            .computed(
                "read", \.read, .entries(of: .count),
                "The member's last reported version vector: how far it has read each log."),
        ]
    }

    package static let fields: [JSONField<Self>] = [
        .computed("name", \.settings.name, .text), .computed("replica", \.settings.replica, .replica),
        .computed("members", \.members, .record),
        .computed("reachable", \.reachable, .count, "Members that are alive."),
        .computed("cluster", \.settings.cluster, .text),
        .computed(
            "cluster_id", \.id?.description, .optional(.text), "Absent until the node has founded or found its cluster."
        ).omittingNull,
    ]

    package init(_ engine: borrowing Engine) {
        let (cluster, me) = (engine.kernel.cluster, engine.kernel.replica)
        let roster = cluster.roster
        var roles: [ReplicaID: Entry.Role] = [:]
        for member in roster.members { roles[member.replica] = .nonvoter }
        for member in roster.electorate { roles[member.replica] = .pending }
        for member in roster.voters { roles[member.replica] = .voter }
        for member in roster.members where !member.admission.isComplete {
            roles[member.replica] = member.admission.hasState ? .copying : .joining
        }
        members = engine.removalState.listedMembers(engine.kernel).map { member in
            let read = member.replica == me ? cluster.log.vector : cluster.replication.vector(of: member.replica)
            return Entry(
                member: member, role: roles[member.replica] ?? Entry.Role.none,
                finding: cluster.membership.finding(member.replica)?.rawValue,
                read: read?.entries.map { (Name($0.replica.description), $0.sequence) } ?? [])
        }
        (settings, id, reachable) = (engine.kernel.settings, cluster.id, cluster.membership.aliveCount)
    }
}

/// An agent that is connected, and its sessions at all nodes.
package struct AgentPresence: JSONView {
    private struct Session: JSONView {
        let node: String, consumer: ConsumerID, session: Presence.Session, isGone: Bool

        static let schemaName: String? = "Session"
        static let fields: [JSONField<Self>] = [
            .computed("node", \.node, .text), .computed("replica", \.consumer.node, .replica),
            // The id of a long poll has the top bit set, which a client's signed 64-bit integer cannot hold.
            .computed("session", { $0.consumer.session.rawValue & UInt64(Int64.max) }, .count),
            .computed("form", { $0.session.isStream ? "stream" : "websocket" }, .oneOf(["websocket", "stream"])),
            .computed("connected_at", \.session.sinceMs, .time),
            .computed(
                "node_gone", \.isGone, .bool,
                "The session's node is dead or has left. Such sessions stay listed for a while."),
            .computed("groups", { $0.session.groups.keys.map { "\($0)" }.sorted() }, .list(of: .text)),
        ]
    }

    package let agent: Name
    private let sessions: [Session]

    package static let schemaName: String? = "Presence"
    package static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent, .anyName), .computed("sessions", \.sessions, .record),
    ]

    /// Nil if the agent is not connected.
    package init?(_ agent: Name, _ engine: borrowing Engine, now: Instant) {
        var sessions: [Session] = []
        for (consumer, session, isGone) in engine.presence.sessions(of: agent, now: now) {
            let node = engine.kernel.cluster.membership.member(consumer.node)?.name ?? ""
            sessions.append(Session(node: node, consumer: consumer, session: session, isGone: isGone))
        }
        guard !sessions.isEmpty else { return nil }
        engine.kernel.meter.charge(steps: 40 * sessions.count)
        (self.agent, self.sessions) = (agent, sessions)
    }

    /// The first connected agents after a name that the caller may read, sorted.
    package static func names(after start: Name?, atMost most: Int, _ engine: borrowing Engine, now: Instant) -> [Name]
    {
        let caller = engine.kernel.currentRequest.caller
        return engine.presence.onlineAgents(after: start, atMost: most, now: now) { caller.may(.read, .agent, $0) }
    }
}
