import CRDT

extension Cluster {
    /// Traps if the parts of this value contradict themselves or each other. That is always a bug here: no input of a
    /// client or peer, however hostile, may cause it.
    ///
    /// Tests and the simulator call it after every input. It visits each member, link and log a few times, with at most
    /// a lookup each, and reads only the oldest and the newest record of a log. It allocates one set.
    package func checkInvariants() {
        membership.checkInvariants()
        mesh.checkInvariants()
        replication.checkInvariants()
        let me = membership.me.replica
        precondition(
            mesh.me == me && replication.node == me,
            "this node is \(me) in membership, \(mesh.me) in the mesh and \(replication.node) in replication")
        precondition(mesh.isFull != replication.isRelaying, "isFull and isRelaying are both \(mesh.isFull)")
        // The cluster can be leaving while its parts are not, because `assume` replaces them in any phase.
        precondition(
            mesh.isLeaving == (membership.phase != .present) && !(mesh.isLeaving && phase == .running),
            "the cluster is in phase \(phase), membership in \(membership.phase), isLeaving is \(mesh.isLeaving)")
        for target in mesh.targets {
            precondition(
                membership.state(of: target.replica) ?? .removed <= .suspect,
                "\(target.replica) should have a link, but is not present")
        }
        // Replication follows the mesh through its effects, which some calls leave for the next input.
        if meshEffects.isEmpty { checkLinks() }
    }

    /// Replication has exactly the established links of the mesh.
    private func checkLinks() {
        var established = 0
        for i in mesh.links.indices {
            guard let peer = mesh.links[i].peer else { continue }
            established += 1
            let id = mesh.links[i].id
            let at = replication.links.indices.partitionPoint { replication.links[$0].id >= id }
            precondition(
                at < replication.links.count && replication.links[at].id == id && replication.links[at].peer == peer,
                "replication lacks link \(id.rawValue) to \(peer)")
        }
        precondition(
            established == replication.links.count,
            "the mesh has \(established) established links, replication has \(replication.links.count)")
    }
}
