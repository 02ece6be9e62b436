import CRDT

/// The entries that a node's version vector covers, but that the node may never have received, because a snapshot made
/// its logs skip them. Their effects are in its state, but it has no copy of their events.
///
/// The encoding is one byte for `hasArchive`, a varint count, and for each log its id and a varint sequence number.
package struct SkippedEntries: Equatable, Sendable {
    /// The last such entry of each log, including logs that have ended. All earlier entries count as skipped too.
    package internal(set) var through = VersionVector()
    /// Whether the node has an archive. If so, an entry stops being skipped once the archive has it.
    package internal(set) var hasArchive = false

    init() {}

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        hasArchive = try cursor.u8(bytes) & 1 == 1
        // There can be more logs than a decoded `VersionVector` may have.
        var ends: [ReplicaID: UInt64] = [:]
        for _ in 0..<(try cursor.count(bytes, limit: bytes.byteCount)) {
            let (log, sequence) = (try cursor.replica(bytes), try cursor.varint(bytes))
            ends[log] = sequence
        }
        through = VersionVector(ends)
    }

    func encode(into out: inout [UInt8]) {
        out.append(hasArchive ? 1 : 0)
        out.append(varint: UInt64(through.entries.count))
        for entry in through.entries {
            out.append(replica: entry.replica)
            out.append(varint: entry.sequence)
        }
    }
}
