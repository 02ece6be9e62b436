import CRDT
import Gossip

/// The cluster's roster, as a tenant's core gets it from the node that runs it (its *host*).
///
/// A tenant's own roster has only the cores that it has met, so it lacks the members that have been away since the tenant was
/// created. Every conclusion about a majority or about all members must therefore hold for their hosts too. A core has an id
/// of its own, so its host is found by name and address.
package struct HostRoster: Sendable {
    /// `Cluster.memberChanges` at the host.
    package let version: Int
    /// Whether an operator has removed the host of this core.
    package let isRemoved: Bool
    /// `ClusterVersion.active` at the host.
    package let clusterVersion: UInt8
    let roster: Roster
    private let byName: [String: [Member]]

    init(
        _ roster: Roster, isRemoved: Bool = false, version: Int = 0, clusterVersion: UInt8 = Frame.protocols.lowerBound
    ) {
        self.clusterVersion = clusterVersion
        (self.roster, self.isRemoved, self.version) = (roster, isRemoved, version)
        byName = Dictionary(grouping: roster.members, by: \.name)
    }

    /// Nil if the host is not on the roster. The cores of a machine with several interfaces may advertise different
    /// addresses, so the address only distinguishes members with the same name.
    func host(of core: Member) -> Member? {
        let named = byName[core.name, default: []].filter { $0.isDurable == core.isDurable }
        return named.count == 1 ? named[0] : named.first { $0.gossip == core.gossip }
    }

    private func hosts(of cores: [Member]) -> Set<ReplicaID> { Set(cores.compactMap { host(of: $0)?.replica }) }

    /// The votes that the hosts of these cores have in the cluster.
    func majority(of cores: [Member]) -> Majority {
        let hosts = hosts(of: cores)
        let (reachable, needed) = roster.votes { hosts.contains($0.replica) }
        return Majority(reachable: reachable, needed: needed)
    }

    /// The members of the cluster that run none of these cores.
    func members(without cores: [Member]) -> [Member] {
        let hosts = hosts(of: cores)
        return roster.members.filter { !hosts.contains($0.replica) }
    }

    /// The cores whose copies of a write count towards `ack=majority` (`Roster.countedCopies`).
    func countedCopies(at cores: [Member]) -> Set<ReplicaID> {
        let counted = Set(roster.countedCopies(at: Array(hosts(of: cores))))
        return Set(cores.filter { core in host(of: core).map { counted.contains($0.replica) } ?? false }.map(\.replica))
    }
}
