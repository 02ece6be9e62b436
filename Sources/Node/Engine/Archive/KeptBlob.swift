import CRDT
import Gossip
import JSON

/// A blob, and the owner of one or more events that refer to it.
struct KeptBlob: Hashable, Comparable, Sendable {
    let digest: BlobDigest
    let keeper: Owner

    static func < (a: Self, b: Self) -> Bool { (a.digest, a.keeper) < (b.digest, b.keeper) }
}
