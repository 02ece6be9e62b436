import CRDT

/// The entries that a node's version vector covers, but that the node may never have received, because a snapshot made
/// its logs skip them. Their effects are in its state, but it has no copy of their events.
///
/// The encoding is one byte for `hasArchive`, followed by the `EntrySet`.
package struct SkippedEntries: Equatable, Sendable {
    /// Includes logs that have ended. A skip adds all earlier entries of its log too.
    package internal(set) var entries = EntrySet()
    /// Whether the node has an archive. If so, an entry stops being skipped once the archive has it.
    package internal(set) var hasArchive = false

    init() {}

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        hasArchive = try cursor.u8(bytes) & 1 == 1
        entries = try EntrySet(&cursor, bytes)
    }

    func encode(into out: inout [UInt8]) {
        out.append(hasArchive ? 1 : 0)
        entries.encode(into: &out)
    }
}
