import CRDT

/// The members that this node has heard from lately.
///
/// A majority can declare this node dead about five probe intervals after a partition begins. This node may need much
/// longer to suspect that majority, because it probes one member at a time and slows down after each failure. So at any
/// sign of trouble, only members heard from within three intervals count for strict requests.
struct RecentContacts: Sendable {
    /// In a larger cluster, three intervals bring datagrams from too few members, so only suspicions count there.
    static let maximumMembers = 16
    static let intervals: UInt64 = 3

    var heard: [(replica: ReplicaID, at: Instant)] = []
    /// Datagrams that are read before this time may have waited in the socket during a long stall.
    var staleUntil = Instant(microseconds: 0)
}

extension Membership {
    var contactWindowMs: UInt64 { RecentContacts.intervals * profile.probeIntervalMs }

    mutating func noteContact(with replica: ReplicaID, now: Instant) {
        guard presentCount <= RecentContacts.maximumMembers, now >= contacts.staleUntil else { return }
        let windowMs = contactWindowMs
        contacts.heard.removeAll { $0.replica == replica || now.milliseconds(since: $0.at) >= windowMs }
        contacts.heard.append((replica, now))
    }

    /// Whether this node may be cut off from members that it does not suspect yet.
    public func mayBeCutOff(at now: Instant) -> Bool {
        let isStalled = asked.map { now.milliseconds(since: $0) >= contactWindowMs } ?? false
        return presentCount <= RecentContacts.maximumMembers
            && (!suspicions.isEmpty || localHealth.multiplier > 1 || isStalled)
    }

    /// Whether a member has sent a datagram or answered a probe within the last three probe intervals.
    public func hasHeard(from replica: ReplicaID, at now: Instant) -> Bool {
        contacts.heard.contains { $0.replica == replica && now.milliseconds(since: $0.at) < contactWindowMs }
    }
}
