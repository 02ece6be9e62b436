import Gossip
import JSON

extension Connections {
    /// Refuses new streams while the node leaves. `openStream` does so too; this is for a handler that writes first.
    package func checkOpen() throws(NodeError) { try engine.checkOpen() }

    /// After `Occurrence.leaving`, keeps the clients connected until a time, within the engine's own limit.
    package mutating func postponeLeaving(to due: Instant) { engine.postponeLeaving(to: due, reaction) }
}

extension ClusterState {
    /// When this node last started, or resumed after it was suspended.
    package var awakeSince: Instant { engine.awakeSince }
}

extension EventWriter {
    /// Replaces the schemas that the data of bus events have to fit.
    package mutating func enforce(_ rules: [PayloadRule: PayloadSchema]) { engine.payloadRules = rules }
}
