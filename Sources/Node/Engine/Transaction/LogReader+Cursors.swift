import CRDT
import Gossip

/// Cursors with which a client continues reading events at any node.
extension LogReader {
    /// The cursor that follows these entries, or for nil all that this node has read.
    package func cursor(after entries: VersionVector?) -> String {
        var text: [UInt8] = []
        if let entries { CompactVector(entries).encode(into: &text) } else { text = engine.readingText() }
        return String(decoding: text, as: UTF8.self)
    }

    /// The entries before a cursor, as far as their logs are known here.
    package func vector(ofCursor cursor: String) throws(DecodeError) -> VersionVector {
        engine.cluster.log.known(of: try CompactVector(text: Array(cursor.utf8).span.bytes))
    }
}
