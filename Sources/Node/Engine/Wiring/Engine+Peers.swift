import CRDT
import Gossip
import JSON

/// Peer frames other than log entries: session lists, leases, and messages between instances of a service. They are
/// neither stored nor replicated.
extension Engine {
    /// Handles a new link to a peer, including any further link to the same peer. `nonce` identifies the peer's current
    /// run.
    mutating func linked(_ peer: ReplicaID, nonce: UInt64, _ reaction: inout Reaction) {
        joining.noteLink(to: peer, &kernel, &reaction)
        presence.linked(peer, nonce: nonce, now: reaction.now)
        for body in presence.whole() { kernel.send(.presence, to: peer, &reaction) { $0 += body } }
        for body in heartbeats.whole() { kernel.send(.heartbeats, to: peer, &reaction) { $0 += body } }
        pace.forget(peer)
        peerWaits.noteLinkChange(to: peer)
        live.linked(peer, nonce: nonce)
        lease.request(from: peer, &kernel, &reaction)
        history.restartCopying(linkedTo: peer, kernel)
        history.noteArchive(of: peer, &kernel)
        blobs.noteNewLink(now: reaction.now)
        kernel.notifications.occurrences.append(.linked(peer, nonce: nonce))
    }

    /// Handles the loss of the last link to a peer. The most recent frames may not have arrived.
    mutating func unlinked(_ peer: ReplicaID) {
        presence.unlinked(peer)
        heartbeats.unlinked(peer)
        handover.unlinked(peer)
        live.unlinked(peer)
        peerWaits.noteLinkChange(to: peer)
        pace.forget(peer)
        history.unlinked(peer)
        kernel.notifications.occurrences.append(.unlinked(peer))
    }

    /// Handles a peer's frame, or passes it to the services.
    mutating func receiveFrame(
        _ type: Frame.FrameType, from peer: ReplicaID, _ bytes: RawSpan, _ reaction: inout Reaction
    ) {
        do throws(DecodeError) {
            switch type {
            case .presence:
                defer { if presence.hasChanges { kernel.notifications.occurrences.append(.consumersChanged) } }
                try presence.receiveUpdate(peer, bytes, now: reaction.now)
            case .heartbeats: try heartbeats.receive(bytes, from: peer, nowMs: kernel.nowMs(reaction))
            case .pace: try pace.receive(bytes, from: peer, now: reaction.now)
            case .topicInterests: try live.receive(interests: bytes, from: peer)
            case .liveEvent: try delivery.receive(liveEvent: bytes, from: peer, &sessions, &live, &kernel, &reaction)
            case .systemTime: try systemTime.receive(bytes, from: peer, &kernel, &reaction)
            case .lease: try lease.receive(bytes, from: peer, &kernel, &reaction)
            case .readBarrier: try peerWaits.receiveProbe(bytes, from: peer, &kernel, &reaction)
            case .handover: try handover.receive(bytes, from: peer, now: reaction.now)
            case .history: try history.receiveHistory(bytes, from: peer, retained, &kernel, &reaction)
            case .search: try history.receiveSearch(bytes, from: peer, retained, &kernel, &reaction)
            case .blobCopies: blobs.receive(copyFrame: try CopyFrame(bytes), from: peer, &reaction)
            default: kernel.notifications.occurrences.append(.frame(type, from: peer, bytes.array))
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
            kernel.closeLink(to: peer, "malformed \(name) (\(error))", &reaction)
        }
    }

    /// Whether a peer waits to take over keys from this node.
    package var owesHandover: Bool { handover.hasRequests }
    /// Applies a change of the cluster's roster in a tenant's core.
    package mutating func follow(_ hosts: HostRoster) {
        kernel.settings.hosts = hosts
        peerWaits.recount()
        acks.forgetRoster()
        kernel.notifications.occurrences.append(.membersChanged)
    }
}
