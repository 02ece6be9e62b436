import CRDT
import Gossip
import JSON

/// The removals that this node has applied, and their effect here.
package struct RemovalState: Sendable {
    private var removals = Removals()
    /// The forced removals whose veto this node has yet to write. They already have no effect here.
    private var opposed: [Removal] = []
    /// The members that are off the roster only because of forced removals.
    private var forcedOut: Set<ReplicaID> = []
    /// The value of `Cluster.memberChanges` for which the above was computed.
    private var seenMembers = 0
    /// Whether a put has changed their document since it was read.
    private(set) var hasChanged = false

    mutating func noteChange() { hasChanged = true }

    static let document = DocumentKind.roster.name("removed")

    /// The running member with this name or id that waits for a vacant seat.
    private func runningSuccessor(named name: String, _ kernel: borrowing Kernel) -> Member? {
        let roster = kernel.cluster.roster
        return roster.members.first { member in
            member.isPresent && roster.successors.contains(member.replica)
                && (member.name == name || member.replica.description == name)
        }
    }

    /// Throws 409 if this node has no majority, unless `force` is set.
    func checkMayRemove(_ name: String, force: Bool, _ kernel: borrowing Kernel) throws(NodeError) {
        try kernel.checkWritable()
        let majority = kernel.majority
        guard force || majority.isHere else {
            throw .conflict(
                "this node reaches \(majority.reachable) of the \(majority.needed) nodes that a majority needs, so "
                    + "\(name.shown) may be running on the other side of a partition; use a node on that side, "
                    + "or, if the unreachable members have stopped for good, add --force (force=true)")
        }
    }

    /// The other nodes with this name or id that an operator has removed.
    func removedMembers(named name: String, _ kernel: borrowing Kernel) -> [ReplicaID] {
        let named = removals.counting.filter {
            $0.member.description == name || $0.place.dropping(prefix: name + " ")?.contains(" " as Character) == false
        }
        return Set(named.map(\.member)).subtracting([kernel.replica]).sorted()
    }

    /// The nodes that were removed at `host` and are still on this tenant's roster, because the node that removed them did not
    /// serve the tenant then. Only one core of the tenant returns them. `removed` is the host's `Cluster.removed`.
    package func missedRemovals(
        at host: RemovalState, removed: Set<ReplicaID>, _ handover: Handover, _ kernel: borrowing Kernel
    ) -> [RemovedNode] {
        guard !removed.isEmpty, let hosts = kernel.settings.hosts, kernel.allows(.decide) else { return [] }
        return kernel.cluster.awayMembers.compactMap { core in
            guard hosts.host(of: core) == nil, !removals.mentions(core.replica),
                handover.coordinator(of: Array(Self.document.utf8), preferred: nil, kernel) == kernel.replica
            else { return nil }
            let removal = host.removals.counting.first {
                removed.contains($0.member) && $0.place == core.place
            }
            return removal.map {
                RemovedNode(name: core.name, address: core.gossip, wasOnRoster: true, isForced: $0.isForced)
            }
        }
    }

    /// Reloads the removals from their document.
    mutating func read(_ kernel: inout Kernel) {
        hasChanged = false
        removals = Removals(fields: kernel.documents.fields(of: Self.document))
        apply(&kernel)
    }

    /// Sets `Cluster.removed`. A removal that this node must veto is left out at once, so that a majority does not
    /// refuse a single write while the veto is on its way.
    private mutating func apply(_ kernel: inout Kernel) {
        let (counting, agreed) = (removals.counting, removals.agreed)
        var opposed: [Removal] = []
        if counting.contains(where: \.isForced), !agreed.contains(kernel.replica) {
            let members = kernel.cluster.roster(without: agreed).members
            let running = Set(members.filter { $0.state == .alive && !$0.isPending }.map(\.replica))
            let down = Set(members.map(\.replica)).subtracting(running)
            opposed = counting.filter { $0.mayVeto(at: kernel.replica, running: running, down: down) }
        }
        kernel.cluster.removed = Set(counting.filter { !opposed.contains($0) }.map(\.member))
        self.opposed = opposed
        forcedOut = kernel.cluster.removed.subtracting(agreed)
        seenMembers = kernel.cluster.memberChanges
    }

    /// Begins the removal of a member. Returns the name of a running successor, if `force` has given up its predecessor
    /// instead.
    func beginRemoval(of name: String, force: Bool, _ kernel: inout Kernel, _ reaction: inout Reaction)
        throws(NodeError) -> String?
    {
        if let tenant = kernel.settings.tenant {
            throw .forbidden(
                "the members of tenant \(tenant) are the cluster's; ask the cluster's operator to remove one")
        }
        try kernel.checkWritable()
        if force, !kernel.majority.isHere, let successor = runningSuccessor(named: name, kernel) {
            kernel.cluster.giveUpPredecessors(of: successor, into: &kernel.clusterEffects, &reaction.bytes)
            kernel.forward(&reaction)
            reaction.log(.warning, "an operator has given up the earlier disk of \(successor.name)")
            return successor.name
        }
        return nil
    }

    /// The one member with this name or id that is not running.
    func deadMember(named name: String, _ kernel: borrowing Kernel) throws(NodeError) -> Member {
        let named = others(named: name, kernel)
        let gone = named.filter { !$0.isPresent }
        let isMe = name == kernel.settings.name || name == kernel.replica.description
        if gone.isEmpty, isMe || !named.isEmpty, kernel.majority.isLost {
            throw .conflict("\(name.shown) is running and cannot be removed; \(Majority.lostAdvice)")
        }
        guard name != kernel.settings.name || !named.isEmpty else {
            throw .conflict("\(name.shown) is the node that received this request, and it is alive")
        }
        guard !named.isEmpty else {
            throw .notFound("no member is named \(name.shown); GET /api/cluster lists the members")
        }
        guard let member = gone.first else {
            throw .conflict("\(name.shown) is \(named[0].state), and only dead members can be removed; stop it first")
        }
        guard gone.count == 1 else {
            throw .conflict(
                "\(gone.count) dead members are named \(name.shown); use one of the replica ids: "
                    + gone.map(\.replica.description).joined(separator: ", "))
        }
        return member
    }

    /// A majority that exists only because of earlier forced removals gives no mandate either. Otherwise a minority
    /// could force out some members, and then remove the others for good.
    func removal(of member: Member, isForced: Bool, _ kernel: borrowing Kernel) -> Removal {
        let (roster, me) = (kernel.cluster.roster(without: removals.agreed), kernel.replica)
        func isReached(_ other: Member) -> Bool { other.state == .alive || other.replica == me }
        let (reachable, needed) = roster.votes(where: isReached)
        let forced = Removal.Mandate.forced(
            side: Set(roster.members.filter(isReached).map(\.replica)).subtracting([member.replica]),
            absent: Set(roster.electorate.filter { !isReached($0) }.map(\.replica)), votes: reachable)
        var removal = removals.next(
            of: member.replica, by: me, isForced || reachable < needed ? forced : .majority)
        removal.place = member.place
        return removal
    }

    /// The members that a removed node ran in this tenant.
    func members(of node: RemovedNode, _ kernel: borrowing Kernel) -> [Member] {
        let roster = kernel.cluster.roster
        let cores = others(named: node.name, kernel).filter { $0.gossip == node.address }
        return node.wasOnRoster ? cores : cores.filter { !roster.contains($0.replica) }
    }

    /// The forced removals that a running majority has not agreed to, if this node can write their vetoes.
    mutating func dueVetoes(_ kernel: inout Kernel) -> [Removal] {
        guard !forcedOut.isEmpty || !opposed.isEmpty else { return [] }
        if seenMembers != kernel.cluster.memberChanges { apply(&kernel) }
        return kernel.allows(.write) ? opposed : []
    }

    /// The other members with this name or id; several may have one name.
    func others(named name: String, _ kernel: borrowing Kernel) -> [Member] {
        listedMembers(kernel).filter {
            $0.replica != kernel.replica && ($0.name == name || $0.replica.description == name)
        }
    }

    /// The members that `/api/cluster` lists, sorted by replica id: the membership table and the absent members,
    /// except those that are down and were removed.
    func listedMembers(_ kernel: borrowing Kernel) -> [Member] {
        let absent = kernel.cluster.membership.absentMembers.filter { !kernel.cluster.removed.contains($0.replica) }
        let known = kernel.cluster.membership.members.filter { $0.isPresent || !forcedOut.contains($0.replica) }
        return (known + absent).sorted { $0.replica < $1.replica }
    }
}

extension Member {
    /// Identifies a machine in the cluster and in all tenants.
    fileprivate var place: String { "\(name) \(gossip)" }
}

extension DocumentKind {
    /// Documents that record changes to the roster, the list of members that count towards a majority.
    package static let roster = DocumentKind(rawValue: "roster")
}
