import CRDT
import Engine
import Gossip
import NodeCore

extension Cluster {
    /// Checks a node of a simulated later release, after each of its inputs.
    func checkVersion(of node: Node) {
        guard let version = node.core?.engine.cluster.version, version.required > Frame.protocols.upperBound else {
            return
        }
        if let stored = node.disk?.requiredVersion, stored < version.required {
            fail(
                "a version is on the disk before it is announced",
                "node \(node.index) has \(version), and stores \(stored)")
        }
        guard version.active == version.required else { return }
        let linked = node.core!.engine.cluster.mesh.linkedPeers
        for other in nodes where other.versions.upperBound < version.active {
            if other.isRunning, linked.contains(other.replica) {
                fail("no earlier release receives new formats", "node \(node.index) is linked to node \(other.index)")
            }
            if other.isMember, other.clusterID == node.clusterID, !removedByOperator.contains(other.replica) {
                fail(
                    "new formats need the support of every member",
                    "node \(node.index) uses them without \(other.index)")
            }
        }
    }
}
