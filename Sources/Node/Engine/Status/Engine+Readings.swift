import CRDT
import Gossip

extension Engine {
    /// The measurements for warnings, given the levels of the quotas and the services.
    package func readings(levels: [Level]) -> Readings {
        var readings = Readings()
        (readings.tenant, readings.levels) = (settings.tenant, levels)
        (readings.nearShare, readings.atShare) = (quotas.nearShare, quotas.atShare)
        if let level = wal?.level { readings.levels.append(level) }
        readings.disk = store.budget.map { ($0.space.freeBytes, $0.space.capacity) }
        guard !isLeaving else { return readings }
        readings.conditions = [voterWarning, majorityWarning, historyWarning, addressWarning, peerWarning, timeWarning]
            .compactMap { $0 }
        return readings
    }

    private var addressWarning: HealthWarning? {
        guard cluster.membership.hasLostAddress, cluster.roster.members.count > 1 else { return nil }
        return HealthWarning(
            .addressLost, tenant: settings.tenant,
            "this machine no longer has the address \(cluster.membership.me.gossip.host), and the node has reached no peer "
                + "since; check the network. If the peers have moved too, put their new addresses in --join, and reload or "
                + "restart this node")
    }

    private var peerWarning: HealthWarning? {
        let silent = cluster.membership.silentMembers.filter { cluster.mesh.link(to: $0.replica) != nil }
        guard let first = silent.first else { return nil }
        return HealthWarning(
            .peerUnreachable, tenant: settings.tenant,
            "\(first.name) is linked, but does not respond at its advertised address \(first.gossip)"
                + (silent.count > 1 ? ", like \(silent.count - 1) more" : "")
                + ", so its blobs may be unreadable here; correct its --advertise, or open that port for UDP and TCP")
    }

    private var voterWarning: HealthWarning? {
        let (roster, me) = (cluster.roster, replica)
        guard !admission.isComplete || !roster.voters.contains(where: { $0.replica == me }) else { return nil }
        let advice =
            if isIn(.removed) {
                "it was removed; start it with an empty --data directory"
            } else if !admission.isComplete {
                "it lacks some of the cluster's data; `hypha members` shows the progress"
            } else if roster.electorate.contains(where: { $0.replica == me }) {
                "no majority has admitted it yet; start the absent members, or remove them with `hypha member remove`"
            } else {
                "it has no disk, and other members have one; start it with --data if it should count toward majorities"
            }
        return HealthWarning(.notVoter, tenant: settings.tenant, "this node is not a voter, because \(advice)")
    }

    private var majorityWarning: HealthWarning? {
        guard admission.hasState, case let votes = majority, !votes.isHere else { return nil }
        let message =
            "this node reaches only \(votes.reachable) of the \(votes.needed) nodes that a majority needs, so strict "
            + "requests and ack=majority fail; start the absent members or repair the network (`hypha members` lists them)"
        return HealthWarning(.noMajority, tenant: settings.tenant, votes.isLost ? Majority.lostAdvice : message)
    }
}
