import CRDT
import Gossip
import JSON

/// Peer frames other than log entries: session lists, leases, and messages between instances of a service. They are
/// neither stored nor replicated.
extension Engine {
    /// Handles a new link to a peer, including any further link to the same peer. `nonce` identifies the peer's current
    /// run.
    mutating func linked(_ peer: ReplicaID, nonce: UInt64, _ reaction: inout Reaction) {
        noteLinkWhileJoining(to: peer, &reaction)
        presence.linked(peer, nonce: nonce, now: reaction.now)
        for body in presence.whole() { send(.presence, to: peer, &reaction) { $0 += body } }
        for body in heartbeats.whole() { send(.heartbeats, to: peer, &reaction) { $0 += body } }
        pace.forget(peer)
        peerWaits.noteLinkChange(to: peer)
        live.linked(peer, nonce: nonce)
        requestLease(from: peer, &reaction)
        restartCopying(linkedTo: peer)
        noteArchive(of: peer)
        noteLinkForBlobs(now: reaction.now)
        notifications.occurrences.append(.linked(peer, nonce: nonce))
    }

    /// Handles the loss of the last link to a peer. The most recent frames may not have arrived.
    mutating func unlinked(_ peer: ReplicaID) {
        presence.unlinked(peer)
        heartbeats.unlinked(peer)
        handover.unlinked(peer)
        live.unlinked(peer)
        peerWaits.noteLinkChange(to: peer)
        pace.forget(peer)
        history.archive?.copying.unlinked(peer)
        notifications.occurrences.append(.unlinked(peer))
    }

    /// Handles a peer's frame, or passes it to the services.
    mutating func receiveFrame(
        _ type: Frame.FrameType, from peer: ReplicaID, _ bytes: RawSpan, _ reaction: inout Reaction
    ) {
        do throws(DecodeError) {
            switch type {
            case .presence:
                defer { if presence.hasChanges { notifications.occurrences.append(.consumersChanged) } }
                try presence.receiveUpdate(peer, bytes, now: reaction.now)
            case .heartbeats: try heartbeats.receive(bytes, from: peer, nowMs: nowMs(reaction))
            case .pace: try pace.receive(bytes, from: peer, now: reaction.now)
            case .topicInterests: try live.interests.receive(bytes, from: peer)
            case .liveEvent: try receive(liveEvent: bytes, from: peer, &reaction)
            case .systemTime: try receiveSystemTime(bytes, from: peer, &reaction)
            case .lease: try receiveLease(bytes, from: peer, &reaction)
            case .readBarrier: try receiveProbe(bytes, from: peer, &reaction)
            case .handover: try receiveHandover(bytes, from: peer, now: reaction.now)
            case .history: try receiveHistory(bytes, from: peer, &reaction)
            case .search: try receiveSearch(bytes, from: peer, &reaction)
            case .blobCopies: receive(try CopyFrame(bytes), from: peer, &reaction)
            default: notifications.occurrences.append(.frame(type, from: peer, bytes.array))
            }
        } catch {
            let name =
                switch type {
                case .presence: "session list"
                case .heartbeats: "list of heartbeats"
                case .pace, .systemTime: "timing"
                case .topicInterests: "list of topics"
                case .liveEvent: "live event"
                case .history: "history"
                case .handover: "handover"
                case .search: "search"
                case .readBarrier: "name of an entry"
                case .blobCopies: "blob frame"
                default: "lease"
                }
            closeLink(to: peer, "malformed \(name) (\(error))", &reaction)
        }
    }

    /// Sends a frame to all linked peers.
    mutating func broadcast(_ type: Frame.FrameType, _ body: [UInt8], _ reaction: inout Reaction) {
        cluster.pushBurst(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        cluster.broadcast(type, body, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    /// Sends a frame to a peer. Returns false if there is no link to it.
    @discardableResult
    package mutating func send(
        _ type: Frame.FrameType, to peer: ReplicaID, _ reaction: inout Reaction, _ body: (inout [UInt8]) -> Void
    ) -> Bool {
        cluster.pushBurst(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        let isSent = cluster.send(type, to: peer, into: &clusterEffects, &reaction.bytes, body)
        forward(&reaction)
        return isSent
    }

    /// Closes the link to a peer that sent something malformed.
    package mutating func closeLink(to peer: ReplicaID, _ why: String, _ reaction: inout Reaction) {
        guard let link = cluster.mesh.link(to: peer) else { return }
        reaction.log(.warning, "link \(link.rawValue): \(why); closing the link")
        close(link, &reaction)
    }
}
