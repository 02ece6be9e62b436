import CRDT
import Gossip
import JSON

extension LogReader {
    /// The sequence number of a log's first entry from a packed time on.
    package func firstSequence(of log: ReplicaID, from time: UInt64) -> UInt64 {
        engine.cluster.log.first(of: log, from: time)
    }

    /// For each log of which this node has dropped entries, the last of them.
    package var lastDropped: [EntryName] {
        (0..<engine.cluster.log.slotCount).filter { engine.cluster.log.floor(of: $0) > 1 }.map {
            EntryName(log: engine.cluster.log.replica(in: $0), sequence: engine.cluster.log.floor(of: $0) - 1)
        }
    }
}

extension EventWriter {
    /// Throws if `post` would, and writes nothing.
    package mutating func check(_ draft: some EventDraft, _ json: RawSpan) throws(NodeError) {
        engine.beginRehearsal()
        defer { engine.endRehearsal() }
        _ = try post(draft, json)
    }
}
