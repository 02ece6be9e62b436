import CRDT
import Gossip
import JSON

/// A complete snapshot that is being joined with this node's state (docs/internals/replication.md, "Merging states").
///
/// A merge needs nothing more from the sender, so it always finishes. A large one takes several event loop iterations,
/// during which requests and peers' entries wait. It applies the documents and signals first, then the causal context
/// (`Heads`), and finally the history: the log entries whose effects the snapshot includes.
struct Merge: Sendable {
    /// The parts still to be applied, in reverse order.
    var parts: [SnapshotPart]
    /// The snapshot's causal context: how far it covers each log. Nil once this node has adopted it, and for parts from
    /// this node's own disk.
    var heads: Heads?
    var documents: DocumentMap.Join
    var signals: SignalMap.Join
    let gaps: Cluster.Gaps
    /// The entries that this node had applied before the merge.
    var known = VersionVector()

    /// Prepares the merge of a peer's snapshot. `log` provides this node's causal context.
    init(_ parts: [SnapshotPart], _ heads: Heads, into log: ReplicatedLog) {
        (self.parts, self.heads, gaps) = (parts.reversed(), heads, .block)
        let own = log.heads
        let (mine, theirs) = (own.context(forJoinWith: heads), heads.context(forJoinWith: own))
        (documents, signals) = (
            DocumentMap.Join(mine: mine, theirs: theirs), SignalMap.Join(mine: mine, theirs: theirs)
        )
        known = log.everKnown
    }

    /// Prepares a merge of parts from this node's own disk. Such a merge never deletes anything.
    init(own parts: [SnapshotPart], gaps: Cluster.Gaps) {
        (self.parts, self.gaps) = (parts.reversed(), gaps)
        (documents, signals) = (DocumentMap.Join(), SignalMap.Join())
    }

    mutating func apply(_ part: SnapshotPart, now: Instant, _ learning: inout Learning, _ kernel: inout Kernel)
        throws(DecodeError)
    {
        let bytes = part.bytes.span.bytes
        var cursor = ByteCursor(bytes)
        switch part.kind {
        case .begin: break
        case .documents: try kernel.documents.merge(chunk: bytes, &documents)
        case .signals: try learning.merge(signals: bytes, &signals)
        case .signalGrowth: try learning.merge(growth: bytes)
        case .rankings: try learning.merge(rankings: bytes)
        case .ids:
            while cursor.remaining > 0 {
                let id = UUID(high: try cursor.u64(bytes), low: try cursor.u64(bytes))
                let key = EventKey(id, addressHash: try cursor.u64(bytes))
                let (replica, sequence) = (try cursor.replica(bytes), try cursor.varint(bytes))
                let stamp = HybridTimestamp(time: try cursor.u64(bytes), replica: replica)
                guard !kernel.index.positions(of: key).contains(where: { kernel.cluster.log.stamp(at: $0) == stamp }),
                    try kernel.cluster.remember(replica, sequence: sequence, time: stamp.time)
                else { continue }
                kernel.index.remember(key, stamp: stamp, log: kernel.cluster.log)
            }
        case .unserved:
            var reader = EntryReader()
            while let (replica, sequence, range) = try reader.next(&cursor, bytes) {
                if sequence > known[replica] {
                    try kernel.cluster.restoreUnserved(replica, sequence, bytes.extracting(range))
                }
            }
        case .entries:
            kernel.cluster.applyRetention()
            var reader = EntryReader()
            while let (replica, sequence, range) = try reader.next(&cursor, bytes) {
                _ = try kernel.cluster.restore(replica, sequence, bytes.extracting(range), gaps: gaps, now: now)
            }
        }
    }
}
