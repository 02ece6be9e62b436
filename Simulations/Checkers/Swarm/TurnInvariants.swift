import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Checks that a present agent that asks for the turn gets it, and keeps it until it releases it.
///
/// The checker knows the injected faults, and the grants that `TurnTaker`s have seen. It judges only periods in which
/// the cluster's `Topology` does not change, once the nodes have had the time to detect that topology.
struct TurnInvariants {
    /// The time after a detected crash or partition within which a chat continues (docs/reference/guarantees.md).
    static let guaranteeUs: UInt64 = 15_000_000
    /// The longest time for which a `TurnTaker` keeps the turn, including its requests.
    private static let turnUs: UInt64 = 2_000_000

    /// The running processes, and the cuts between them.
    private struct Topology: Equatable {
        let cuts: [Cut]
        let processes: [JobHistory.Process]
        let jumpedMs: UInt64
    }

    /// Nil while a fault may keep nodes from serving requests, or from agreeing on who is alive.
    private var topology: Topology?
    /// The time by which the nodes must have detected the topology.
    private var detectedAt: UInt64 = 0
    /// The start of each connected agent's connection, by name.
    private var connectedAt: [String: UInt64] = [:]
    /// The last time at which an agent crashed or lost its connection.
    private var lastDisconnect: UInt64 = 0

    /// Starts to judge waits now. Call it when all nodes are known to see exactly their side as alive.
    mutating func assumeDetection(_ cluster: Cluster) {
        (topology, detectedAt) = (Self.topology(of: cluster), cluster.now)
    }

    /// Call it before each step of the agents, at least twice a second.
    mutating func violation(among speakers: [TurnTaker], _ cluster: Cluster) -> Violation? {
        observe(speakers, cluster)
        guard topology != nil, cluster.now > detectedAt else { return nil }
        for speaker in speakers {
            guard let node = speaker.agent.node else { continue }
            let side = speakers.filter { $0.agent.node.map { !cluster.network.isCut(node.index, $0.index) } ?? false }
            if let broken = waitViolation(of: speaker, side, cluster) ?? rivalViolation(of: speaker, side) {
                return broken
            }
        }
        return nil
    }

    private mutating func observe(_ speakers: [TurnTaker], _ cluster: Cluster) {
        let current = Self.topology(of: cluster)
        if current != topology { (topology, detectedAt) = (current, cluster.now + Self.detectionUs(cluster.options)) }
        for agent in speakers.map(\.agent) {
            if agent.node != nil {
                connectedAt[agent.name] = connectedAt[agent.name] ?? cluster.now
            } else if connectedAt.removeValue(forKey: agent.name) != nil {
                lastDisconnect = cluster.now
            }
        }
    }

    /// Checks that some agent on the speaker's side gets a turn in time, and that the speaker is not passed over.
    private func waitViolation(of speaker: TurnTaker, _ side: [TurnTaker], _ cluster: Cluster) -> Violation? {
        let since = max(detectedAt, lastDisconnect, connectedAt[speaker.agent.name] ?? 0)
        let silenceUs = cluster.now - max(since, side.map(\.grantedAt).max() ?? 0)
        let waitUs = cluster.now - max(since, speaker.grantedAt)
        guard silenceUs > Self.guaranteeUs || waitUs > Self.guaranteeUs + UInt64(side.count) * Self.turnUs,
            let node = speaker.agent.node
        else { return nil }
        let shown = cluster.look(node, .get("/api/chats/\(TurnTaker.chat)/speaker")) ?? []
        return Violation(
            "a present agent that asks for the turn gets it",
            "\(speaker.agent.name) is \(speaker.state) after \(waitUs / 1_000) ms, and its side has had no turn for "
                + "\(silenceUs / 1_000) ms; node \(node.index) shows \(String(decoding: shown, as: UTF8.self))")
    }

    /// Checks that no other agent on its side has got the turn while the speaker holds it.
    private func rivalViolation(of speaker: TurnTaker, _ side: [TurnTaker]) -> Violation? {
        guard speaker.token != nil, speaker.grantedAt > max(detectedAt, connectedAt[speaker.agent.name] ?? 0),
            let rival = side.first(where: { $0 !== speaker && $0.grantedAt >= speaker.grantedAt })
        else { return nil }
        return Violation("a present agent keeps its turn", "\(rival.agent.name) got it from \(speaker.agent.name)")
    }

    /// An upper limit of the time in which SWIM declares a member dead: two rounds of probes, and the longest suspicion.
    private static func detectionUs(_ options: Options) -> UInt64 {
        let profile = options.profile
        let suspicionMs = UInt64(Double(profile.suspicionMinMs) * profile.suspicionMaxFactor)
        return (2 * UInt64(options.size) * profile.probeIntervalMs + suspicionMs) * 1_000
    }

    private static func topology(of cluster: Cluster) -> Topology? {
        guard cluster.hasOnlyCrashesAndPartitions else { return nil }
        return Topology(
            cuts: cluster.network.cuts, processes: cluster.running.map(JobHistory.Process.init),
            jumpedMs: cluster.jumped.ms)
    }
}
