import CRDT
import Gossip
import JSON

// For adapters that keep their own table of connections and subscriptions.

extension Connections {
    /// Sends a message for the subscription that the client knows by this number. See `Effect.message`.
    package mutating func send(_ frame: Frame, to session: SessionID, subscription: UInt32) {
        reaction.effects.append(.message(session, subscription: subscription, frame.range))
    }

    /// Closes a connection that is not among `sessions`.
    package mutating func disconnect(_ session: SessionID, code: UInt16, _ reason: String) {
        reaction.effects.append(.close(session, code: code, reason: reason))
    }
}

extension ClusterState {
    /// The bytes that wait to be sent to a peer.
    package func unsentBytes(to peer: ReplicaID) -> Int { engine.cluster.unsentBytes(to: peer) }

    /// Whether the next `announce` of this type has to carry the whole state.
    package func isWholeDue(_ type: Frame.FrameType) -> Bool { engine.cluster.isWholeDue(type) }
}

extension LogReader {
    /// The signals that an event has changed, as the API shows them now, each with the canonical text of its scope.
    package func signals(changedAt position: Int) -> [(scope: [UInt8], json: [UInt8])] {
        engine.readSignals(at: position, atMs: engine.cluster.stampMs(reaction.now))
    }
}
