import CRDT
import Gossip
import JSON

/// Connects `Handover` to the members, the links and the log.
///
/// A frame is a byte, 0 for a request and 1 for a response, and the request's number as a varint. A request continues
/// with the epoch and the counter of the sender's incarnation, and a response with the sender's version vector.
extension Handover {
    /// Call it as soon as the members have changed, before any service can look up a coordinator.
    mutating func followMembers(now: Instant, _ kernel: borrowing Kernel) {
        guard seenMembers != kernel.cluster.memberChanges else { return }
        seenMembers = kernel.cluster.memberChanges
        follow(kernel.cluster.membership.members, me: kernel.cluster.membership.me, now: now)
    }

    mutating func advance(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        let effects = advance(
            now: reaction.now, link: { kernel.cluster.mesh.link(to: $0) }, hasRead: { kernel.cluster.log.hasRead($0) })
        var hasNewKeys = false
        for effect in effects {
            switch effect {
            case .request(let peer, let number):
                let incarnation = kernel.cluster.membership.me.incarnation
                kernel.send(.handover, to: peer, &reaction) { out in
                    out.append(0)
                    out.append(varint: number)
                    out.append(varint: incarnation.epoch)
                    out.append(varint: UInt64(incarnation.counter))
                }
            case .completed: hasNewKeys = true
            case .timedOut(let peer):
                hasNewKeys = true
                reaction.log(.warning, "\(kernel.shownName(peer)) has not handed over in time; coordinating without it")
            }
        }
        if hasNewKeys { kernel.notifications.occurrences.append(.membersChanged) }
    }

    mutating func receive(_ bytes: RawSpan, from peer: ReplicaID, now: Instant) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let (isResponse, number) = (try cursor.u8(bytes) != 0, try cursor.varint(bytes))
        if isResponse {
            receive(response: number, try VersionVector(&cursor, bytes), from: peer, now: now)
        } else {
            let (epoch, counter) = (try cursor.varint(bytes), UInt32(clamping: try cursor.varint(bytes)))
            receive(request: number, Incarnation(epoch: epoch, counter: counter), from: peer)
        }
    }

    /// Responds to the peers that wait to take over. Call it only when all decisions of this node are in its log.
    package mutating func handOver(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        let due = takeDueRequests(me: kernel.cluster.membership.me) { kernel.cluster.membership.member($0) }
        let vector = kernel.cluster.log.vector
        for (peer, number) in due {
            kernel.send(.handover, to: peer, &reaction) { out in
                out.append(1)
                out.append(varint: number)
                vector.encode(into: &out)
            }
        }
    }

    /// Relayed entries need up to one probe interval to be reported and one repair delay to be requested, after the
    /// news of a member has spread.
    init(_ profile: Profile) { self.init(relayMs: 2 * profile.probeIntervalMs + profile.repairDelayMs) }
}
