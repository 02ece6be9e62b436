import CRDT
import JSON
import Gossip
import JSON

/// What the engine has applied, in the order of the log. Services follow these changes; the engine never calls a service.
package enum Change: Sendable {
    /// A document was written. `key` names it among its kind.
    case document(DocumentKind, key: Name)
    /// An event was read, or another copy of its id was: `EventIndex.isCanonical` may have changed since it was last
    /// listed.
    case event(AppliedEvent)
    /// A snapshot has changed the state. Comes for each part of a snapshot: only note it, and read everything
    /// again when the next request needs it.
    case everything
}

/// An event in the log, as the engine hands it to services.
package struct AppliedEvent: Sendable {
    /// The entry's position in the log.
    package let position: Int
    /// Where the parts of its JSON lie; `Engine.readEvent` lends that JSON.
    package let view: EventView
    /// It is new: no second copy of a known event, and not part of a restored state. The engine has shown public events to
    /// clients already; private ones are shown by their service.
    package let isLive: Bool

    package var kind: EventKind { view.kind }

    package init(position: Int, view: EventView, isLive: Bool) {
        (self.position, self.view, self.isLive) = (position, view, isLive)
    }
}

/// What happened to clients and peers, for services that let requests wait or talk to their counterparts at other nodes.
package enum Occurrence: Sendable {
    /// The client of a request that waits is gone.
    case abandoned(RequestID)
    /// It may be: what waits for news is answered now, so that nothing is given to it that others could have.
    case closing(RequestID)
    /// A client connected, or said which agent it is.
    case opened(SessionID, agent: Name?)
    /// A client's connection is gone.
    case closed(SessionID, agent: Name?)
    /// An agent was connected to a node that is gone, and has not come back anywhere.
    case departed(agent: Name)
    /// What was sent to a session has left this process (`Effect.notify` asked for that).
    case emptied(SessionID)
    /// A session read too slowly: what it was owed was dropped.
    case overran(SessionID)
    /// A client that wants private events is behind: show it what it has missed (`Engine.nextMissed`).
    case resuming(SessionID)
    /// A link to a peer stands; `nonce` names the peer's start.
    case linked(ReplicaID, nonce: UInt64)
    /// No link to a peer stands any more; what was sent last may not have arrived.
    case unlinked(ReplicaID)
    /// A member joined, left, was found dead, or is back.
    case membersChanged
    /// A majority has stored a field of this document, for which a service has asked (`Engine.isStoredByMajority`).
    case stored(DocumentKind, Name)
    /// A key of the cluster was added or dropped.
    case keysChanged
    /// Clients of other nodes began or ceased to consume queue groups (`Presence.takeChanges`).
    case consumersChanged
    /// This node has read what its peers have, and can serve again.
    case caughtUp
    /// A peer's frame that the engine does not know: it is for the counterpart of the service that sent it.
    case frame(Frame.FrameType, from: ReplicaID, [UInt8])
    /// A peer no longer waits for the outcome of a request that it has forwarded to this node.
    case withdrawn(by: ReplicaID, number: UInt64)
    /// The operator wants this node to leave. A service that needs more time calls `Connections.postponeLeaving`.
    case leaving
    /// This node leaves now, or takes a new id: answer every client that waits.
    case stopping(why: String)
}
