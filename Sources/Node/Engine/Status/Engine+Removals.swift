import CRDT
import Gossip
import JSON

/// A node that an operator has removed. It has another id in each tenant, so tenants find it by name and address.
package struct RemovedNode: Equatable, Sendable {
    package let name: String
    package let address: Address
    /// Whether the node was still on the roster when it was removed. If not, a member on the roster with the same name
    /// and address is its replacement, and must not be removed.
    let wasOnRoster: Bool
    /// Whether the removal had no majority in the cluster.
    let isForced: Bool
}

/// The removals that this node has applied, and their effect here.
struct RemovalState: Sendable {
    var removals = Removals()
    /// The forced removals whose veto this node has yet to write. They already have no effect here.
    var opposed: [Removal] = []
    /// The members that are off the roster only because of forced removals.
    var forcedOut: Set<ReplicaID> = []
    /// The value of `Cluster.memberChanges` for which the above was computed.
    var seenMembers = 0
}

/// Takes members off the roster. `Removals` has the rules, and docs/internals/replication.md the reasons.
extension Engine {
    private static let removalsDocument = DocumentKind.roster.name("removed")

    /// Whether an operator has removed this node from the roster.
    var isRemoved: Bool {
        !cluster.removed.isEmpty && cluster.removed.contains(replica) || settings.hosts?.isRemoved == true
    }

    /// Removes a dead member from the roster, by its name or id. With `force` and without a majority, the name or id of
    /// a running successor means the member that it has replaced. Returns the name of that successor, which stays.
    package mutating func remove(
        member name: String, force: Bool, _ reaction: inout Reaction
    ) throws(NodeError) -> String? {
        if let tenant = settings.tenant {
            throw .forbidden(
                "the members of tenant \(tenant) are the cluster's; ask the cluster's operator to remove one")
        }
        try checkWritable()
        if force, !majority.isHere, let successor = runningSuccessor(named: name) {
            cluster.giveUpPredecessors(of: successor, into: &clusterEffects, &reaction.bytes)
            forward(&reaction)
            reaction.log(.warning, "an operator has given up the earlier disk of \(successor.name)")
            return successor.name
        }
        let named = others(named: name)
        let gone = named.filter { !$0.isPresent }
        let isMe = name == settings.name || name == replica.description
        if gone.isEmpty, isMe || !named.isEmpty, majority.isLost {
            throw .conflict("\(name.shown) is running and cannot be removed; \(Majority.lostAdvice)")
        }
        guard name != settings.name || !named.isEmpty else {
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
        // Gossip cannot be taken back, so a removal that may be cancelled leaves the member table alone.
        guard try !removeFromRoster(member, force: force, &reaction).isForced else { return nil }
        receive(.remove(member.replica), RawSpan(), &reaction)
        return nil
    }

    /// The running member with this name or id that waits for a vacant seat.
    private func runningSuccessor(named name: String) -> Member? {
        let roster = cluster.roster
        return roster.members.first { member in
            member.isPresent && roster.successors.contains(member.replica)
                && (member.name == name || member.replica.description == name)
        }
    }

    /// Writes an entry that removes a node from the roster at all nodes, and in all tenants. Throws 409 if this node
    /// has no majority, unless `force` is set.
    @discardableResult
    mutating func removeFromRoster(
        _ member: Member, force: Bool, _ reaction: inout Reaction
    ) throws(NodeError) -> Removal {
        try checkMayRemove(member.name, force: force)
        let wasOnRoster = cluster.roster.contains(member.replica)
        let removal = try write(removalOf: member, isForced: !majority.isHere, &reaction)
        reaction.effects.append(
            .removed(
                RemovedNode(
                    name: member.name, address: member.gossip, wasOnRoster: wasOnRoster, isForced: removal.isForced)))
        return removal
    }

    /// Throws 409 if this node has no majority, unless `force` is set.
    mutating func checkMayRemove(_ name: String, force: Bool) throws(NodeError) {
        try checkWritable()
        let majority = majority
        guard force || majority.isHere else {
            throw .conflict(
                "this node reaches \(majority.reachable) of the \(majority.needed) nodes that a majority needs, so "
                    + "\(name.shown) may be running on the other side of a partition; use a node on that side, "
                    + "or, if the unreachable members have stopped for good, add --force (force=true)")
        }
    }

    /// The other nodes with this name or id that an operator has removed.
    func removedMembers(named name: String) -> [ReplicaID] {
        let named = removalState.removals.counting.filter {
            $0.member.description == name || $0.place.dropping(prefix: name + " ")?.contains(" " as Character) == false
        }
        return Set(named.map(\.member)).subtracting([replica]).sorted()
    }

    /// Removes the members that a removed node ran in this tenant.
    package mutating func removeMembers(of node: RemovedNode, _ reaction: inout Reaction) {
        let roster = cluster.roster
        for member in others(named: node.name) where member.gossip == node.address {
            if !node.wasOnRoster, roster.contains(member.replica) { continue }
            do throws(NodeError) {
                try checkWritable()
                _ = try write(removalOf: member, isForced: node.isForced, &reaction)
            } catch {
                reaction.log(.error, "\(member.name) stays on the roster of this tenant: \(error.message)")
            }
        }
    }

    /// The nodes that were removed at `host` and are still on this tenant's roster, because the node that removed them did not
    /// serve the tenant then. Only one core of the tenant returns them.
    package func missedRemovals(at host: borrowing Engine) -> [RemovedNode] {
        guard !host.cluster.removed.isEmpty, let hosts = settings.hosts, allows(.decide) else { return [] }
        return cluster.awayMembers.compactMap { core in
            guard hosts.host(of: core) == nil, !removalState.removals.mentions(core.replica),
                coordinator(of: Array(Self.removalsDocument.utf8), preferred: nil) == replica
            else { return nil }
            let removal = host.removalState.removals.counting.first {
                host.cluster.removed.contains($0.member) && $0.place == core.place
            }
            return removal.map {
                RemovedNode(name: core.name, address: core.gossip, wasOnRoster: true, isForced: $0.isForced)
            }
        }
    }

    /// A majority that exists only because of earlier forced removals gives no mandate either. Otherwise a minority
    /// could force out some members, and then remove the others for good.
    private mutating func write(
        removalOf member: Member, isForced: Bool, _ reaction: inout Reaction
    ) throws(NodeError) -> Removal {
        let (roster, me) = (cluster.roster(without: removalState.removals.agreed), replica)
        func isReached(_ other: Member) -> Bool { other.state == .alive || other.replica == me }
        let (reachable, needed) = roster.votes(where: isReached)
        let forced = Removal.Mandate.forced(
            side: Set(roster.members.filter(isReached).map(\.replica)).subtracting([member.replica]),
            absent: Set(roster.electorate.filter { !isReached($0) }.map(\.replica)), votes: reachable)
        var removal = removalState.removals.next(
            of: member.replica, by: me, isForced || reachable < needed ? forced : .majority)
        removal.place = member.place
        try putOrCreate(Self.removalsDocument, [.set(field: removal.field, value: removal.json.encoded())], &reaction)
        return removal
    }

    /// Reloads the removals from their document.
    mutating func readRemovals() {
        removalState.removals = Removals(fields: documents.fields(of: Self.removalsDocument))
        applyRemovals()
    }

    /// Sets `Cluster.removed`. A removal that this node must veto is left out at once, so that a majority does not
    /// refuse a single write while the veto is on its way.
    private mutating func applyRemovals() {
        let (counting, agreed) = (removalState.removals.counting, removalState.removals.agreed)
        var opposed: [Removal] = []
        if counting.contains(where: \.isForced), !agreed.contains(replica) {
            let members = cluster.roster(without: agreed).members
            let running = Set(members.filter { $0.state == .alive && !$0.isPending }.map(\.replica))
            let down = Set(members.map(\.replica)).subtracting(running)
            opposed = counting.filter { $0.mayVeto(at: replica, running: running, down: down) }
        }
        cluster.removed = Set(counting.filter { !opposed.contains($0) }.map(\.member))
        removalState.opposed = opposed
        removalState.forcedOut = cluster.removed.subtracting(agreed)
        removalState.seenMembers = cluster.memberChanges
    }

    /// Vetoes the forced removals that a running majority has not agreed to.
    mutating func vetoRemovals(_ reaction: inout Reaction) {
        guard !removalState.forcedOut.isEmpty || !removalState.opposed.isEmpty else { return }
        if removalState.seenMembers != cluster.memberChanges { applyRemovals() }
        let opposed = removalState.opposed
        guard !opposed.isEmpty, allows(.write) else { return }
        let author = JSONValue.string(settings.name).encoded()
        for removal in opposed {
            let veto = DocumentMap.Change.set(field: removal.vetoField, value: author)
            // After a failure, the removal stays opposed, and the next call tries again.
            guard (try? putOrCreate(Self.removalsDocument, [veto], &reaction)) != nil else { return }
            let name = listedMembers.first { $0.replica == removal.member }?.name ?? removal.member.description
            reaction.log(
                .warning, "the forced removal of \(name) is cancelled, because a majority was not asked and is running")
        }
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
