import CRDT

/// Identifies a cluster, as opposed to its name, which many clusters may share. Only nodes with the same id link.
package struct ClusterID: Hashable, Sendable, CustomStringConvertible {
    /// Chosen when the cluster is founded; never zero.
    package let origin: UInt64
    /// Zero at first. A cluster that is founded from a backup gets a higher one, because the original may still run.
    package let generation: UInt64

    /// The lowest bit of `origin` is ignored, so any random number or hash will do.
    package init(origin: UInt64, generation: UInt64 = 0) { (self.origin, self.generation) = (origin | 1, generation) }

    /// The id of a cluster that is founded from a backup of this one. Its generation is the time in milliseconds since the
    /// Unix epoch, followed by 20 random bits.
    package func successor(nowMs: UInt64, random: UInt64) -> ClusterID {
        ClusterID(origin: origin, generation: max(nowMs, generation >> 20 + 1) << 20 | random >> 44)
    }

    /// The origin as 16 hexadecimal digits. A generation follows in the same form, after a hyphen.
    package var description: String { "\(ReplicaID(origin))" + (generation == 0 ? "" : "-\(ReplicaID(generation))") }

    /// Appends 16 bytes: the origin and the generation, or zeros for none.
    package static func encode(_ id: ClusterID?, into out: inout [UInt8]) {
        out.append(littleEndian: id?.origin ?? 0)
        out.append(littleEndian: id?.generation ?? 0)
    }

    /// Decodes the output of `encode`. Throws if it is truncated.
    package static func decode(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> ClusterID? {
        let (origin, generation) = (try cursor.u64(bytes), try cursor.u64(bytes))
        return origin == 0 ? nil : ClusterID(origin: origin, generation: generation)
    }
}
