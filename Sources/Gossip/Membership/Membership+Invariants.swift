import CRDT

extension Membership {
    /// Traps if the probes, suspicions or rumors contradict the member table (`Cluster.checkInvariants`).
    func checkInvariants() {
        records.checkInvariants(me: me.replica)
        rumors.checkInvariants()
        precondition(me.state == (phase == .present ? .alive : .left), "this node is \(me.state) in phase \(phase)")
        precondition(rumors.count <= records.count + 1, "\(rumors.count) rumors about \(records.count + 1) members")
        let gone = records.count - census.present
        precondition(
            gone <= limits.gone && absent.count <= limits.gone,
            "\(gone) members are gone and \(absent.count) absent, with a limit of \(limits.gone)")
        precondition(
            relays.count <= limits.relays && checks.count <= limits.relays,
            "\(relays.count) relays and \(checks.count) address checks, with a limit of \(limits.relays)")
        for replica in absent.keys { precondition(index(of: replica) == nil, "\(replica) is absent and in the table") }
        checkProbes()
        checkSuspicions()
    }

    /// The state of another member.
    func state(of replica: ReplicaID) -> MemberState? { index(of: replica).map { records[$0].member.state } }

    /// Checks that the probe order (`ring`) contains exactly the alive and suspect members. It compares sums of ids to
    /// avoid building a set.
    private func checkProbes() {
        var difference = ring.order.reduce(0) { $0 &+ $1.rawValue }
        for at in records.indices where records[at].member.isPresent {
            difference &-= records[at].member.replica.rawValue
        }
        precondition(
            ring.order.count == census.present && difference == 0,
            "the \(ring.order.count) members in the probe ring are not the \(census.present) present ones")
        guard let probe else { return }
        precondition(phase == .present, "\(probe.target) is probed in phase \(phase)")
        precondition(state(of: probe.target) ?? .removed <= .suspect, "\(probe.target) is probed, but not present")
        precondition(
            probe.nacks.count <= probe.helperCount, "\(probe.nacks.count) nacks from \(probe.helperCount) members")
    }

    /// Checks that there is exactly one suspicion for each suspect. A leaving node has none.
    private func checkSuspicions() {
        let suspects = census.present - census.alive
        precondition(
            suspicions.count == suspects || phase != .present, "\(suspicions.count) suspicions of \(suspects) suspects")
        for at in suspicions.indices {
            let replica = suspicions[at].replica
            precondition(state(of: replica) == .suspect, "\(replica) has a suspicion, but is no suspect")
            precondition(
                at == 0 || suspicions[at - 1].replica < replica, "suspicion \(at), of \(replica), is out of order")
        }
    }
}
