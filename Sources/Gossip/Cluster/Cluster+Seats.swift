import CRDT

/// Keeps the seat of a replaced voter *vacant* until its successor votes.
///
/// A replaced member leaves the roster at once, but its disk may hold decisions of a majority that no running node
/// knows. Without the vacancies, the last voter of three would be a majority as soon as two empty nodes had started.
extension Cluster {
    /// The members whose vacant seat this pending member is about to take.
    func predecessors(of member: Member, without removed: Set<ReplicaID>) -> [ReplicaID] {
        guard keepsSeats, member.isDurable, member.isPending else { return [] }
        // Gossip may bring the successor before a link brings the record of the replacement.
        let unrecorded: [Member] = membership.records.all(at: member.gossip).map(\.member).filter { old in
            old.isDurable && member.replaces(old, isNameShared: false) && !replaced.contains(old)
        }
        let all: [ReplicaID] = replaced.vacancies(at: member) + unrecorded.map(\.replica)
        return all.filter { !removed.contains($0) }
    }

    /// The number of vacant seats whose successor is unknown, because the rumor of the replacement has overtaken it.
    func unclaimedSeats(without removed: Set<ReplicaID>) -> Int {
        guard keepsSeats, membership.census.present < membership.records.count else { return 0 }
        var seats: Set<Address> = []
        for record in membership.records where record.member.state == .removed && record.member.isDurable {
            let old = record.member
            if replaced.isSettled(old) || membership.me.replaces(old, isNameShared: false) { continue }
            let holders: [Member] = membership.records.all(at: old.gossip).map(\.member).filter {
                $0.isDurable && $0.name == old.name
            }
            if holders.allSatisfy({ $0.state == .removed && !removed.contains($0.replica) }) {
                seats.insert(old.gossip)
            }
        }
        return seats.count
    }

    /// Ends the vacancies whose successors have become voters.
    mutating func fillSeats() {
        guard replaced.hasVacancies else { return }
        for member in membership.members where member.isDurable && member.isPresent && !member.isPending {
            guard !replaced.contains(member) else { continue }
            for old in replaced.vacancies(at: member) {
                replaced.settle(old, for: member)
                memberChanges += 1
            }
        }
    }

    /// Gives up the disks that this pending member replaces, at an operator's request, and tells the peers.
    package mutating func giveUpPredecessors(of member: Member, into effects: inout [Effect], _ out: inout [UInt8]) {
        for old in predecessors(of: member, without: removed) { replaced.settle(old, for: member) }
        memberChanges += 1
        for link in replication.links { sendReplaced(on: link.id, into: &effects, &out) }
    }
}
