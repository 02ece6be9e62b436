import CRDT
import Gossip

extension ClusterState {
    /// The nodes that can coordinate work.
    package struct Availability {
        /// Reachable nodes that are neither impaired nor leaving.
        package let available: Set<ReplicaID>
        package let roster: Set<ReplicaID>
        /// Whether the reachable nodes, impaired or not, are a majority.
        package let hasMajority: Bool
    }

    package var availability: Availability {
        // A new link to a member that was found dead comes before the news that it is alive.
        let (linked, members) = (Set(engine.cluster.mesh.linkedPeers), engine.cluster.membership.members)
        let reachable = Set(
            members.filter { $0.isPresent || $0.state == .dead && linked.contains($0.replica) }.map(\.replica) + [me])
        let unfit = members.filter(\.isImpaired).map(\.replica) + (engine.isLeaving ? [me] : [])
        return Availability(
            available: reachable.subtracting(unfit), roster: Set(engine.cluster.roster.members.map(\.replica)),
            hasMajority: engine.majority { reachable.contains($0.replica) }.isHere)
    }

    /// Increases whenever a member changes.
    package var memberChangeCount: Int { engine.cluster.memberChanges }

    /// The name of a member; nil for an unknown node.
    package func memberName(_ node: ReplicaID) -> String? { engine.cluster.membership.member(node)?.name }

    package var memberTally: (alive: Int, all: Int) {
        (engine.cluster.membership.aliveCount, engine.cluster.membership.members.count)
    }

    /// Whether a member is suspect or dead.
    package var isMemberMissing: Bool {
        engine.cluster.membership.members.contains { $0.state != .alive && $0.state != .left }
    }

    /// When this process started.
    package var nodeStartedAt: Instant { engine.startedAt }

    /// Whether the disk is so far behind that optional writes should wait.
    package var isDiskBehind: Bool { engine.journal?.takesMore == false }
}
