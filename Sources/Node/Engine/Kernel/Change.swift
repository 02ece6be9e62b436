import CRDT
import JSON
import Gossip
import JSON

/// A change that the engine has applied, in log order. Services follow these changes; the engine never calls a service.
package enum Change: Sendable {
    /// A document was written. `key` identifies it within its kind.
    case document(DocumentKind, key: Name)
    /// An event or a duplicate of it was applied. The same event is reported again if the choice of the canonical copy
    /// among its duplicates (`EventIndex.isCanonical`) may have changed.
    case event(AppliedEvent)
    /// A snapshot has changed the state. This is reported for each part of a snapshot, so a service should only set a
    /// flag and reload when the next request needs the data.
    case everything
}

/// An event in the log, as the engine hands it to services.
package struct AppliedEvent: Sendable {
    /// The entry's position in the log.
    package let position: Int
    /// The byte ranges of the event's JSON fields. Use `LogReader.read` to access the JSON itself.
    package let view: EventView
    /// Whether the event is new: not a duplicate, imported, or part of a restored state. The engine has already delivered
    /// public events to clients; private ones are delivered by their service.
    package let isLive: Bool

    package var kind: EventKind { view.kind }

    package init(position: Int, view: EventView, isLive: Bool) {
        (self.position, self.view, self.isLive) = (position, view, isLive)
    }
}

/// A notification about clients or peers, for services that hold waiting requests or communicate with other nodes.
package enum Occurrence: Sendable {
    /// A waiting request will not be continued, because its client has disconnected or has got an error.
    case abandoned(RequestID)
    /// The client has stopped sending and may be gone. Respond to its long poll now, so that it is not handed an item
    /// that another client could process.
    case closing(RequestID)
    /// A client connected, or identified its agent.
    case opened(SessionID, agent: Name?)
    /// A client's connection is gone.
    case closed(SessionID, agent: Name?)
    /// An agent's node is gone, and the agent has not reconnected to any node.
    case departed(agent: Name)
    /// An agent has connected to some node, or its time to reconnect is over. Nil if any agent's presence may have changed.
    case presenceChanged(agent: Name?)
    /// All output for a session has left this process, as requested with `Effect.notify`.
    case emptied(SessionID)
    /// A session read too slowly, and its pending output was dropped.
    case overran(SessionID)
    /// A subscriber to private events is behind. Send it the missed events (`Connections.nextMissed`).
    case resuming(SessionID)
    /// A link to a peer is established. `nonce` identifies the peer's current run.
    case linked(ReplicaID, nonce: UInt64)
    /// The last link to a peer has closed. The most recent frames may not have arrived.
    case unlinked(ReplicaID)
    /// A member joined, left, was found dead, or is back.
    case membersChanged
    /// The wall clock has stepped. Timers use the monotonic clock, so those for a time of day may be wrong.
    case clockCorrected
    /// A majority has stored a field of this document that a service is waiting for
    /// (`ClusterState.isStored`).
    case stored(DocumentKind, Name)
    /// A majority has stored the creation of a document whose coordinator waits for that
    /// (`ClusterState.leasedMajority(for:)`).
    case creationStored(DocumentKind, Name)
    /// A peer has stored a field or responded to a probe, so the requests that wait for that can continue (`PeerWaits`).
    case peerResponded
    /// The log has a block to evict (`RetentionView.evictableBlock`).
    case evictionDue
    /// A retention policy has deleted events in memory, or there is a new purge or erasure.
    case eventsDeleted
    /// A policy has dropped these pending events at some node.
    case eventsDropped(EntrySet)
    /// The result of `RetentionView.readBacklog`.
    case backlogRead(BacklogPage, for: BacklogReader)
    /// The result of `RetentionView.search`; nil if the archive cannot be read now.
    case archiveSearched(ArchivePage?, ticket: Int)
    /// A round of copying has added events from peers to this node's archive.
    case historyCopied
    /// This node has no archive, and a search of its peers' archives may now find more than before.
    case peerArchivesChanged
    /// The result of `RetentionView.confirmArchived`.
    case archiveConfirmed(EntrySet)
    /// This node's archive has removed purged or erased events from spilled backlogs.
    case backlogsDropped([BacklogDrop])
    /// An operation on blobs has made progress.
    indirect case blobs(BlobNotice)
    /// A cluster key was added or removed.
    case keysChanged
    /// The cluster's version has changed.
    case upgraded
    /// Clients of other nodes started or stopped consuming queue groups (`Presence.takeChanges`).
    case consumersChanged
    /// This node has caught up with its peers and can serve again.
    case caughtUp
    /// The JSON of an event on a live topic, while some service follows bus events. `isOwn` if this node has accepted it.
    indirect case liveEvent([UInt8], id: UUID, isOwn: Bool)
    /// This node has merged a snapshot, whose events no subscriber receives.
    case eventsSkipped
    /// A frame of a type that the engine does not handle. It is addressed to the local instance of the sending service.
    case frame(Frame.FrameType, from: ReplicaID, [UInt8])
    /// A peer no longer waits for the outcome of a request that it has forwarded to this node.
    case withdrawn(by: ReplicaID, number: UInt64)
    /// The operator has requested that this node leave. A service that needs more time calls
    /// `Connections.postponeLeaving`.
    case leaving
    /// This node is leaving or taking a new id. Respond to all waiting clients.
    case stopping(why: String)
}
