import CRDT

/// The roster of a cluster that admits no further member (`Membership.Limits.roster`).
///
/// A node with such a roster sends it in its hello, so that a newcomer comes to the same verdict and closes the link
/// too. If the newcomer accepted the hello, it could use the cookie to enter the member table through gossip.
///
/// Each node applies the limit to the members that it knows. A cluster can therefore exceed it, if nodes join at the
/// same moment or on both sides of a partition. All of them remain members.
struct FullRoster: Sendable {
    /// Keeps the encoding below 24 KiB, because a hello has at most 64 KiB. Only a roster with twice as many members as
    /// its limit loses some, those that have been away longest.
    static let maximumListed = 256

    /// Only the fields that `Member.replaces` compares are sent.
    private let members: [Member]

    init(_ members: [Member]) {
        let ranked = members.sorted { ($0.isPresent ? 1 : 0, $0.since) > ($1.isPresent ? 1 : 0, $1.since) }
        self.members = Array(ranked.prefix(Self.maximumListed))
    }

    /// Whether a node would be a further member. One that has the cluster's state was admitted somewhere, and one that
    /// replaces a member takes its place.
    func refuses(_ node: Member) -> Bool {
        guard !node.admission.hasState else { return false }
        let isNameShared = members.count { $0.name == node.name } > 1
        return !members.contains { $0.replica == node.replica || node.replaces($0, isNameShared: isNameShared) }
    }

    func encode(into out: inout [UInt8]) {
        out.append(varint: UInt64(members.count))
        for member in members {
            out.append(replica: member.replica)
            out.append(text: member.name)
            member.gossip.encode(into: &out)
            out.append(member.isDurable ? 1 : 0)
        }
    }

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        var members: [Member] = []
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumListed)) {
            let (replica, name) = (try cursor.replica(bytes), try cursor.text(bytes, limit: Member.nameLimit))
            let (address, isDurable) = (try Address(&cursor, bytes), try cursor.u8(bytes) != 0)
            members.append(
                Member(
                    replica: replica, name: name, gossip: address, incarnation: Incarnation(epoch: 0),
                    isDurable: isDurable))
        }
        self.members = members
    }
}

extension Cluster {
    package static let fullAdvice =
        "the cluster has reached its limit of \(Membership.Limits().roster) members; remove former members with "
        + "`hypha member remove`, or start a second cluster and connect the two with `hypha bridge`"

    /// Nil while the cluster has room for another member, or has yet to be founded.
    var fullRoster: FullRoster? {
        let members = roster.members
        return id != nil && members.count >= membership.limits.roster ? FullRoster(members) : nil
    }

    /// Closes the link and returns false if one end is new, and the roster in the other end's hello is full.
    mutating func checkMemberLimit(with hello: Hello, on link: LinkID, now: Instant) -> Bool {
        guard hello.clusterID == id, let sent = mesh.links.first(where: { $0.id == link })?.sent else { return true }
        if hello.member.admission.hasState { isRefusedAsNew = false }
        for (node, peer) in [(sent, hello), (hello, sent)] {
            guard peer.fullRoster?.refuses(node.member) == true else { continue }
            if node.member.replica == membership.me.replica { isRefusedAsNew = true }
            let reason = "\(node.member.name) cannot join, because \(Self.fullAdvice)"
            mesh.refuse(hello.member.replica, on: link, reason, now: now, into: &meshEffects)
            return false
        }
        return true
    }
}
