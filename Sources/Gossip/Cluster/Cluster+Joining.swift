import CRDT

/// Keeps clusters apart, and tells a joining node how far it has come.
///
/// Every link is between nodes with the same `ClusterID`. A datagram changes the member table only if it carries a
/// cookie, and cookies come from links, so the table never has a member of another cluster either.
extension Cluster {
    /// Nil until this node has founded or found its cluster.
    package var id: ClusterID? { mesh.clusterID }

    /// Whether this node may write bookkeeping entries, such as `retirement`, without a request.
    var keepsBooks: Bool { phase == .running && membership.me.admission.hasState }

    /// Handles a peer's hello. A restored node waits for the members that it was told to join, because any other one with
    /// its id may be a survivor of a generation that has been replaced.
    mutating func greet(
        _ hello: Hello, on link: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        let isRestored = !membership.me.admission.hasState && !log.everKnown.entries.isEmpty
        let dialled = mesh.links.first { $0.id == link }?.dialled
        if isRestored, hello.clusterID == id, hello.member.admission.hasState,
            !isExpected(hello.member, dialled: dialled)
        {
            return mesh.close(link, now: now, into: &meshEffects)
        }
        guard agreeOnVersion(with: hello, on: link, now: now, into: &effects, &out) else { return }
        guard checkMemberLimit(with: hello, on: link, now: now) else { return }
        mesh.greeted(link, hello, now: now, into: &meshEffects)
    }

    /// Handles the hello of a peer with another id, whose link the mesh has closed.
    mutating func meetForeign(_ hello: Hello, dialled: Address?, now: Instant, into effects: inout [Effect]) {
        // A peer without an id takes this node's from its hello, and calls again.
        guard let theirs = hello.clusterID, phase == .running else { return }
        let (peer, address) = (hello.member, dialled ?? hello.member.gossip)
        let remedy: String
        if !mayChange(to: theirs, of: peer) {
            remedy = "stop one of them, or correct --join; to move a node, start it with an empty data directory"
        } else if isExpected(peer, dialled: dialled) {
            return effects.append(.clusterFound(theirs, at: address))
        } else {
            remedy = "to join that cluster, add this address to --join"
        }
        effects.append(
            .log(
                foreignLogThrottle.isDue(peer.replica, now: now) ? .warning : .debug,
                "\(peer.name) at \(address) is refused, because it belongs to the cluster \(theirs) and this node to "
                    + "\(id?.description ?? "none yet"); \(remedy)"))
    }

    /// A node without an id may take any. A joining node may follow its cluster into a later generation.
    private func mayChange(to theirs: ClusterID, of peer: Member) -> Bool {
        guard let id else { return true }
        return id.origin == theirs.origin && id.generation < theirs.generation && !membership.me.admission.hasState
            && peer.admission.hasState
    }

    /// Whether the operator means this node to join that peer. Another cluster may call because it has once used this
    /// node's address, and it has the same key if it was founded from a backup.
    private func isExpected(_ peer: Member, dialled: Address?) -> Bool {
        !joins || membership.isSeed(peer, dialled: dialled) || membership.member(peer.replica) != nil
    }

    /// Connects to the nodes at these addresses, without waiting for gossip.
    package mutating func call(_ addresses: [Address], now: Instant, into effects: inout [Effect], _ out: inout [UInt8])
    {
        for address in addresses where address.isSpecific { meet(address, now: now) }
        flush(now: now, into: &effects, &out)
    }

    /// The hellos of the linked peers that were not joining, and whose member table this node has. The table of a
    /// joining peer may list only the two of them.
    private var hellosOfMembers: [Hello] {
        replication.links.filter { $0.hello.member.admission.hasState && tableSenders.contains($0.peer) }.map(\.hello)
    }

    /// Whether this node has the member table of a peer that was not joining.
    package var hasTableOfMember: Bool { !hellosOfMembers.isEmpty }

    /// Whether this node also has all entries that such a peer had when its link opened. A recovering peer does not count.
    package var hasMergedWithMember: Bool { hellosOfMembers.contains { !$0.isRecovering && log.hasRead($0.vector) } }

    /// Returns the links that the caller must close, because a joining peer needs a new hello with the complete vector.
    package mutating func endRecovery() -> [LinkID] {
        isRecovering = false
        return mesh.linkIDs.filter { mesh.peer(on: $0).flatMap { membership.member($0) }?.admission.hasState != true }
    }

    /// Whether a linked peer already had the cluster's state when its link opened.
    package var isLinkedToMember: Bool { replication.links.contains { $0.hello.member.admission.hasState } }

    /// A link to a peer that was joining when the link opened, and has the state now. Only a new handshake gives
    /// the version vector of that state.
    package var linkToNewMember: LinkID? {
        replication.links.first {
            !$0.hello.member.admission.hasState && membership.member($0.peer)?.admission.hasState == true
        }?.id
    }

    /// Whether every alive member has recorded this node over a link.
    package var hasMetAlive: Bool {
        membership.members.allSatisfy {
            $0.state != .alive || $0.replica == membership.me.replica || tableSenders.contains($0.replica)
        }
    }

    /// Whether this node is the one to found the cluster: all present members are ready to, and it is the first of them,
    /// by disk and then by id. Each must also have recorded this node, so that no other one considers itself the first. A
    /// member that goes before it may have founded one just before it went down, so it counts although it is absent.
    package var isChosenFounder: Bool {
        let me = membership.me
        func rank(_ member: Member) -> (Int, ReplicaID) { (member.isDurable ? 0 : 1, member.replica) }
        return me.admission == .founding
            && roster.members.allSatisfy { other in
                guard other.replica != me.replica else { return true }
                return rank(me) < rank(other)
                    && (!other.isPresent || other.admission == .founding && tableSenders.contains(other.replica))
            }
    }
}
