import CRDT
import Gossip

/// Counts the nodes that have received a write. Only members on the roster count.
///
/// Building the roster takes far longer than counting, so the engine keeps its tally until the members change.
final class CopyTally: Sendable {
    /// The numbers against which a level is resolved.
    struct Sizes: Equatable, Sendable {
        let members: Int
        let electorate: Int
        /// The members, and those with a disk. In a tenant, they include the cores that this one has not met yet: every
        /// host runs one, so a write can wait for them.
        let nodes: Int, durableNodes: Int
    }

    /// `Cluster.memberChanges` when the tally was created.
    let memberChanges: Int
    let sizes: Sizes
    private let me: (replica: ReplicaID, isDurable: Bool)
    /// The members of the roster, in ascending order.
    private let expected: [ReplicaID]
    /// The roster, if a durable member is still waiting to be admitted; otherwise nil.
    private let growing: Roster?
    /// In a tenant, both rosters if the host of some core is no voter; otherwise nil.
    private let differingRosters: (cores: Roster, hosts: HostRoster)?

    init(_ cluster: Cluster, _ hosts: HostRoster?) {
        let (roster, hostMembers) = (cluster.roster, hosts?.roster.members ?? [])
        memberChanges = cluster.memberChanges
        sizes = Sizes(
            members: roster.members.count, electorate: roster.electorate.count,
            nodes: max(roster.members.count, hostMembers.count),
            durableNodes: max(roster.members.count(where: \.isDurable), hostMembers.count(where: \.isDurable)))
        me = (cluster.membership.me.replica, cluster.membership.me.isDurable)
        expected = roster.members.map(\.replica).sorted()
        growing = roster.members.contains { $0.isPending && $0.isDurable } ? roster : nil
        differingRosters = hosts.flatMap { hosts in
            roster.electorate.allSatisfy { hosts.host(of: $0)?.isPending == false } ? nil : (roster, hosts)
        }
    }

    /// Traps if the roster has changed although `Cluster.memberChanges` has not.
    func checkInvariants(_ cluster: Cluster, _ hosts: HostRoster?) {
        guard memberChanges == cluster.memberChanges else { return }
        let fresh = CopyTally(cluster, hosts)
        precondition(
            sizes == fresh.sizes && me == fresh.me && expected == fresh.expected
                && growing?.voters.map(\.replica) == fresh.growing?.voters.map(\.replica)
                && growing?.successors == fresh.growing?.successors && countsEveryCopy == fresh.countsEveryCopy,
            "the roster has changed unnoticed, from \(expected) to \(fresh.expected)")
    }

    /// Whether a copy at any member counts towards a majority.
    private var countsEveryCopy: Bool { growing == nil && differingRosters == nil }

    /// The nodes that have the entries: this node first if it counts, then the peers by ascending id. `eligible` are the
    /// nodes that have the write's blobs; nil if it has none.
    func nodes(
        _ entries: VersionVector, _ events: RequiredEvents, _ goal: AckWaits.Goal, among eligible: Set<ReplicaID>?,
        in replication: Replication
    ) -> [ReplicaID] {
        var holders: [ReplicaID] = []
        eachHolder(entries, events, goal, among: eligible, in: replication) { holders.append($0) }
        holders = holders.filter { $0 == me.replica } + holders.filter { $0 != me.replica }.sorted()
        guard goal.level == .majority else { return holders }
        let counted = growing?.countedCopies(at: holders) ?? holders
        guard let (cores, hosts) = differingRosters else { return counted }
        return counted.filter(hosts.countedCopies(at: cores.members.filter { counted.contains($0.replica) }).contains)
    }

    /// The number of `nodes`, and whether a node has applied the entries but may have skipped one of the events.
    func count(
        _ entries: VersionVector, _ events: RequiredEvents, _ goal: AckWaits.Goal, among eligible: Set<ReplicaID>?,
        in replication: Replication
    ) -> (nodes: Int, maySkip: Bool) {
        var count = 0
        let maySkip = eachHolder(entries, events, goal, among: eligible, in: replication) { _ in count += 1 }
        guard goal.level == .majority, !countsEveryCopy else { return (count, maySkip) }
        return (nodes(entries, events, goal, among: eligible, in: replication).count, maySkip)
    }

    /// Calls `body` with each member that has the write. Returns whether one was left out because it has skipped entries.
    @discardableResult private func eachHolder(
        _ entries: VersionVector, _ events: RequiredEvents, _ goal: AckWaits.Goal, among eligible: Set<ReplicaID>?,
        in replication: Replication, _ body: (ReplicaID) -> Void
    ) -> Bool {
        func isEligible(_ node: ReplicaID, isDurable: Bool) -> Bool {
            (isDurable || !goal.countsDisks) && (eligible?.contains(node) ?? true)
        }
        var maySkip = false
        if isEligible(me.replica, isDurable: me.isDurable) {
            if events.isAffected(by: replication.log.skipped, entries) { maySkip = true } else { body(me.replica) }
        }
        replication.eachReader(of: entries) { reader in
            guard isExpected(reader.peer), isEligible(reader.peer, isDurable: reader.isDurable) else { return }
            if events.isAffected(by: reader.skipped, entries) { maySkip = true } else { body(reader.peer) }
        }
        return maySkip
    }

    private func isExpected(_ node: ReplicaID) -> Bool {
        let at = expected.partitionPoint { $0 >= node }
        return at < expected.count && expected[at] == node
    }
}
