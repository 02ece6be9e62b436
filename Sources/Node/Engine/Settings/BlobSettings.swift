import CRDT
import Gossip
import JSON

/// The limits for blobs.
package struct BlobSettings: Sendable {
    /// The size limit of one upload (`--blob-size`).
    package var maximumBytes = 1 << 30
    /// The limit for all blobs together (`--blob-bytes`).
    package var totalBytes = 16 << 30
    /// How long an upload is kept until something refers to it (`--blob-grace`).
    package var graceMs: UInt64 = 3_600_000

    package init() {}

    /// How long a blob outlives its last reference, so that a client that has just read the reference can follow it.
    package var lingerMs: UInt64 { min(graceMs, 600_000) }
}
