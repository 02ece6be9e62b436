import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// A machine that is new, wiped or restored, with the members from which it may have got the cluster's state.
final class Newcomer {
    /// A node with the state, at the moment from which its packets could reach the newcomer.
    fileprivate struct Source {
        let node: Int
        let life: Int
        /// The highest sequence number that its subscribers had received from each log.
        let delivered: [UInt64: UInt64]
        /// The place of the last posted event among those.
        let lastEvent: Int?
    }

    /// Whether the operator has asked this node to found a cluster, or has restored the backup of a lone node.
    var mayFound: Bool
    fileprivate var sources: [Source] = []

    init(mayFound: Bool = false) { self.mayFound = mayFound }
}

/// The invariants of founding and joining. A node that starts without the state serves no read until it has the events
/// that some member had delivered when the node could first reach it. And no second cluster is founded while a machine
/// has the state of the first.
extension Cluster {
    /// Records the members that each newcomer can reach now. Call it whenever that may have changed.
    func noteSources() {
        for node in running {
            guard let newcomer = node.newcomer else { continue }
            for other in running where other.newcomer == nil && !network.isCut(other.index, node.index) {
                guard let observer = other.sessions.first,
                    !newcomer.sources.contains(where: { $0.node == other.index && $0.life == other.life })
                else { continue }
                // A log that was retired long ago is in no version vector.
                let read = other.read
                let delivered = observer.lastSequence.filter { read[ReplicaID($0.key)] >= $0.value }
                let lastEvent = observer.shown.last { !writeHistory.traits(of: $0).isAnnouncement }
                newcomer.sources.append(
                    .init(node: other.index, life: other.life, delivered: delivered, lastEvent: lastEvent))
            }
        }
    }

    /// Checks a node that is not known to be a member, after each of its inputs.
    func checkJoining(_ node: Node) {
        let id = node.core!.engine.kernel.cluster.id
        node.clusterID = id ?? node.clusterID
        let hasState = node.core!.engine.kernel.admission.hasState
        guard hasState || node.newcomer != nil && status(of: "/api/graph/nodes?limit=1", at: node) == 200 else {
            return
        }
        let member = nodes.first { $0.isMember }
        if let newcomer = node.newcomer, !newcomer.sources.contains(where: { has($0, node) }) {
            guard newcomer.mayFound || operatorState.clusterSize > 1 && member == nil else {
                return newcomer.sources.isEmpty
                    ? fail("a node without data serves nothing until it reaches a member", "node \(node.index)")
                    : fail(
                        "a node that has joined has the events of a member",
                        "node \(node.index) could reach the nodes \(newcomer.sources.map(\.node))")
            }
            operatorState.foundings += 1
        }
        if id != operatorState.clusterID, let member, operatorState.isAutomatic {
            return fail(
                "no second cluster is founded while a member of the first exists",
                "node \(node.index) is in \(id?.description ?? "none"), and node \(member.index) is not")
        }
        trace.line(at: now, "n\(node.index) is a member of \(id?.description ?? "no cluster")")
        operatorState.clusterID = id
        (node.standing, node.commitsAtJoin) = (.member, node.commitsRequested)
        (node.hasEverJoined, node.joinedAt) = (true, now)
        if isOffRoster(node) { node.readmittedAt = now }
        noteSources()
    }

    private func has(_ source: Newcomer.Source, _ node: Node) -> Bool {
        let read = node.read
        guard source.delivered.allSatisfy({ read[ReplicaID($0.key)] >= $0.value }) else { return false }
        guard let place = source.lastEvent, options.keptEntries == 0, !hadHoles, !deliveries.deletable.contains(place)
        else { return true }
        return status(of: "/api/events/\(writeHistory[place].key.text)", at: node) != 404
    }

    private func status(of path: URLText, at node: Node) -> UInt16 {
        node.look(.get(path), at: now).status
    }

    /// Waits until every running node is healthy, and all of them list the eligible ones as voters.
    func awaitVoters(withinMs bound: UInt64) throws(Violation) {
        let hasDisks = running.contains { $0.disk != nil }
        try eventually("every node becomes healthy, and a voter if it is eligible", withinMs: bound) {
            (cluster) throws(Violation) in
            for node in cluster.running {
                let (status, health) = try cluster.response(.get("/health"), at: node.index)
                guard status == 200 else { return "node \(node.index): \(health)" }
                let members = try cluster.response(.get("/api/cluster"), at: node.index).1["members"]?.array ?? []
                for other in cluster.running {
                    let role = members.first { $0["replica"]?.text == other.replica.description }?["roster"]?.text
                    guard role != (hasDisks && other.disk == nil ? "nonvoter" : "voter") else { continue }
                    return "node \(node.index) lists node \(other.index) as \(role ?? "unknown")"
                }
            }
            return nil
        }
    }
}
