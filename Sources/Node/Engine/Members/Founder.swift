import CRDT
import Gossip
import JSON

/// The rules by which a node founds a cluster (`Founding`).
enum Founder {
    static func newestCommonVersion(_ kernel: borrowing Kernel) -> ClusterVersion? {
        kernel.cluster.roster.members.filter(\.isPresent).map(\.protocols.upperBound).min().map {
            ClusterVersion(active: $0)
        }
    }

    /// Whether this node's roster can show that no member has an entry. A joining node, such as a restored one, learns
    /// the roster only from a peer that has the state, unless it is about to found the cluster.
    static func knowsRoster(at now: Instant, _ kernel: borrowing Kernel) -> Bool {
        kernel.admission != .joining || kernel.cluster.hasTableOfMember || isReadyToFound(at: now, kernel)
    }

    /// Whether this joining node would found a cluster with the nodes that it has met (`Founding`).
    ///
    /// A node that has an id may have lost all members from which it could join. It then founds again only if the whole
    /// roster is joining, and its own disk has nothing that only an operator may declare the latest state.
    static func isReadyToFound(at now: Instant, _ kernel: borrowing Kernel) -> Bool {
        if let hosts = kernel.settings.hosts { return isTenantLost(among: hosts, at: now, kernel) }
        // The cluster exists, although several nodes that it has refused see only each other.
        guard !kernel.cluster.isRefusedAsNew else { return false }
        let membership = kernel.cluster.membership
        let hasMetSeeds = membership.hasMetSeeds && !(kernel.settings.joins && kernel.settings.seeds.isEmpty)
        let isEnough =
            kernel.settings.clusterSize > 1
            ? membership.aliveCount >= kernel.settings.clusterSize && (hasMetSeeds || now >= kernel.settledAt)
            : kernel.settings.founding != .onRequest && hasMetSeeds
        guard isEnough, !kernel.settings.isDurable || kernel.cluster.log.everKnown.entries.isEmpty else { return false }
        guard kernel.cluster.id != nil else { return true }
        // A node that has just taken an id knows no member yet.
        let members = kernel.cluster.roster.members
        return members.count > 1 && members.allSatisfy { $0.isPresent && !$0.admission.hasState }
    }

    /// Whether no member of the cluster has this tenant's state, for example because the tenant is newer than the backup from
    /// which the cluster was founded again. The cluster's roster is the evidence, so restored cores need no operator.
    private static func isTenantLost(among hosts: HostRoster, at now: Instant, _ kernel: borrowing Kernel) -> Bool {
        let cores = kernel.cluster.roster.members
        guard cores.allSatisfy({ $0.isPresent && !$0.admission.hasState }) else { return false }
        // A nonvoter that is down has no disk, and so no state.
        let electorate = Set(hosts.roster.electorate.map(\.replica))
        return now >= kernel.settledAt
            && !hosts.members(without: cores).contains { $0.isPresent || electorate.contains($0.replica) }
    }

    /// Throws 409 if an operator may not found a cluster with this node.
    static func checkMayFound(_ kernel: borrowing Kernel) throws(NodeError) {
        if let id = kernel.cluster.id {
            throw .conflict(
                kernel.admission.hasState
                    ? "this node already belongs to the cluster \(id), which needs no further init"
                    : "this node is joining the cluster \(id); start one of its members, or, if all are lost, restore a "
                        + "backup with `hypha data restore --new-cluster`")
        }
        guard !kernel.cluster.roster.members.allSatisfy({ $0.isPresent && $0.admission == .founding }) else {
            throw .conflict("as many nodes as --cluster-size have met, and are founding a cluster without init")
        }
        guard !kernel.isLeaving else { throw .unavailable(HealthProblem.leaving.reason) }
    }

    /// Whether this node has no cluster, and is the one to found it now.
    static func foundsCluster(at now: Instant, _ kernel: borrowing Kernel) -> Bool {
        kernel.cluster.id == nil && kernel.cluster.isChosenFounder && isReadyToFound(at: now, kernel)
    }
}
