import CRDT
import Gossip
import JSON

/// The replication progress of the peers, used to decide whether an entry is lost.
struct PeerKnowledge {
    /// The logs of present members.
    fileprivate let present: [ReplicaID]
    /// The merged version vector of the peers.
    fileprivate let read: VersionVector
    /// Whether `read` includes the entries of all present members.
    let haveAllReported: Bool
    /// Whether this node knows the roster, and all members on it are present.
    fileprivate let isRosterPresent: Bool
    /// Whether a member that has left the roster may still be handing entries to some node.
    fileprivate let isDraining: Bool

    /// Whether peers are ahead of this node. Their vectors may then omit logs that only they know to be retired.
    let isBehind: Bool

    /// Whether it is certain that no member has written or received any entry of this entry's log.
    func isUnknownEverywhere(of entry: CompactVector.Entry) -> Bool { haveLost(entry) && !entry.isNamed(in: read) }

    func haveLost(_ entry: CompactVector.Entry) -> Bool {
        let isSure = isRosterPresent && !isDraining && haveAllReported
        return isSure && !isBehind && !mayHave(entry)
    }

    /// Whether an entry that was found to be lost still is. `own` is this node's version vector. Unlike `haveLost`,
    /// this holds while peers are ahead in other logs, as they mostly are under load.
    func stillLack(_ entry: CompactVector.Entry, own: VersionVector) -> Bool {
        haveAllReported && !mayHave(entry)
            && !read.entries.contains { entry.matches($0.replica) && $0.sequence > own[$0.replica] }
    }

    /// Whether a present member has the entry, or may still write it.
    fileprivate func mayHave(_ entry: CompactVector.Entry) -> Bool {
        present.contains(where: entry.matches) || entry.isReadSomewhere(in: read)
    }

    /// Polls the linked peers for entries that seem lost, and returns whether all have answered a poll from `since` or
    /// later. An answer does not count if a leaving member may have handed entries over after it.
    static func confirmLoss(since: Instant, _ kernel: inout Kernel, _ reaction: inout Reaction) -> Bool {
        let since = max(since, kernel.cluster.drainingUntil ?? since)
        return kernel.cluster.poll(since: since, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
    }

    /// Summarizes the latest reports of the present peers.
    static func current(now: Instant, _ kernel: borrowing Kernel) -> PeerKnowledge {
        var read = VersionVector()
        let present = kernel.cluster.membership.members.filter(\.isPresent)
        var (others, linked) = (0, 0)
        for member in present where member.replica != kernel.settings.replica {
            // A removed node that still runs is impaired for good, so it would never count as having reported.
            if kernel.cluster.removed.contains(member.replica) {
                if let vector = kernel.cluster.replication.vector(of: member.replica) { read.merge(vector) }
                continue
            }
            others += 1
            // Merge the version vectors of all members, even unhealthy (impaired) ones: an entry that such a member has
            // is not lost. But it may be behind, so it does not count as having reported.
            let vector = kernel.cluster.replication.vector(of: member.replica)
            if let vector { read.merge(vector) }
            if !member.isImpaired, vector != nil { linked += 1 }
        }
        // A member that has left stays linked while it hands over its last entries, so those may still arrive.
        for member in kernel.cluster.membership.members where member.state == .left {
            if let vector = kernel.cluster.replication.vector(of: member.replica) { read.merge(vector) }
        }
        return PeerKnowledge(
            present: kernel.cluster.replication.logs(of: present), read: read,
            haveAllReported: others == linked,
            isRosterPresent: !kernel.isAwaitingJoin && kernel.awayMembers.isEmpty,
            isDraining: kernel.cluster.drainingUntil.map { now < $0 } ?? false,
            isBehind: !kernel.cluster.log.hasRead(read))
    }
}
