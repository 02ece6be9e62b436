import CRDT

extension Cluster {
    /// Traps if the cluster's state is inconsistent. A failure is always a bug in this module: no input from a client
    /// or peer, however hostile, may cause one.
    ///
    /// Tests and the simulator call this after every input, so it must stay cheap. It takes time roughly linear in the
    /// number of members, links and logs, and reads only the oldest and newest record of each log.
    package func checkInvariants() {
        membership.checkInvariants()
        mesh.checkInvariants()
        replication.checkInvariants()
        let me = membership.me.replica
        precondition(
            mesh.me == me && replication.node == me,
            "this node is \(me) in membership, \(mesh.me) in the mesh and \(replication.node) in replication")
        // Membership and the mesh leave together, and only if the cluster is leaving. The converse does not hold,
        // because a change of identity (`assume`) re-creates both, even during a leave.
        precondition(
            mesh.isLeaving == (membership.phase != .present) && !(mesh.isLeaving && phase == .running),
            "the cluster is in phase \(phase), membership in \(membership.phase), isLeaving is \(mesh.isLeaving)")
        for target in mesh.targets {
            precondition(
                membership.state(of: target.replica) ?? .removed <= .suspect,
                "\(target.replica) should have a link, but is not present")
        }
        // Replication learns of link changes from the mesh's effects, so the two agree only once those are processed.
        if meshEffects.isEmpty { checkLinks() }
    }

    /// Checks that replication has exactly the links that the mesh has established.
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
