/// Members that may hold a write.
extension Cluster {
    /// This node and all members that may come back with their logs. Excluded are members that left, whose logs are
    /// retired, or that are dead while another process runs at their address.
    public var expected: [Member] {
        let members = membership.members
        return members.filter { member in
            switch member.state {
            case .alive, .suspect: return true
            case .left: return member.replica == membership.me.replica
            case .removed: return false
            case .dead:
                return !log.hasEnded(node: member.replica)
                    && !members.contains { $0.isPresent && $0.gossip == member.gossip }
            }
        }
    }
}
