import CRDT
import Gossip
import JSON

/// The warnings about this node's place in its cluster.
extension HealthWarning {
    static func addressWarning(_ kernel: borrowing Kernel) -> HealthWarning? {
        guard kernel.cluster.membership.hasLostAddress, kernel.cluster.roster.members.count > 1 else { return nil }
        return HealthWarning(
            .addressLost, tenant: kernel.settings.tenant,
            "this machine no longer has the address \(kernel.cluster.membership.me.gossip.host), and the node has reached no peer "
                + "since; check the network. If the peers have moved too, put their new addresses in --join, and reload or "
                + "restart this node")
    }

    static func peerWarning(_ kernel: borrowing Kernel) -> HealthWarning? {
        let silent = kernel.cluster.membership.silentMembers.filter { kernel.cluster.mesh.link(to: $0.replica) != nil }
        guard let first = silent.first else { return nil }
        return HealthWarning(
            .peerUnreachable, tenant: kernel.settings.tenant,
            "\(first.name) is linked, but does not respond at its advertised address \(first.gossip)"
                + (silent.count > 1 ? ", like \(silent.count - 1) more" : "")
                + ", so its blobs may be unreadable here; correct its --advertise, or open that port for UDP and TCP")
    }

    static func voterWarning(_ kernel: borrowing Kernel) -> HealthWarning? {
        let (roster, me) = (kernel.cluster.roster, kernel.replica)
        guard !kernel.admission.isComplete || !roster.voters.contains(where: { $0.replica == me }) else { return nil }
        let advice =
            if kernel.isIn(.removed) {
                "it was removed; start it with an empty --data directory"
            } else if !kernel.admission.isComplete {
                "it lacks some of the cluster's data; `hypha members` shows the progress"
            } else if roster.electorate.contains(where: { $0.replica == me }) {
                "no majority has admitted it yet; start the absent members, or remove them with `hypha member remove`"
            } else {
                "it has no disk, and other members have one; start it with --data if it should count toward majorities"
            }
        return HealthWarning(.notVoter, tenant: kernel.settings.tenant, "this node is not a voter, because \(advice)")
    }

    static func majorityWarning(_ kernel: borrowing Kernel) -> HealthWarning? {
        guard kernel.admission.hasState, case let votes = kernel.majority, !votes.isHere else { return nil }
        let message =
            "this node reaches only \(votes.reachable) of the \(votes.needed) nodes that a majority needs, so jobs, "
            + "direct messages, votes and strict work wait, and conditional writes and ack=majority fail; start the absent "
            + "members or repair the network (`hypha members` lists them)"
        return HealthWarning(.noMajority, tenant: kernel.settings.tenant, votes.isLost ? Majority.lostAdvice : message)
    }
}
