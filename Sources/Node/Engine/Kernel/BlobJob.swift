import CRDT
import Gossip
import JSON

/// The part of a blob file's header that the core needs.
package struct BlobInfo: Equatable, Sendable {
    package let digest: BlobDigest
    package let size: Int
    /// The uploader, whose share the blob counts towards.
    package let owner: Owner

    package init(digest: BlobDigest, size: Int, owner: Owner) {
        (self.digest, self.size, self.owner) = (digest, size, owner)
    }

    /// The size that counts towards limits. A file takes at least one block of the disk.
    package static func chargedBytes(forSize size: Int) -> Int { max(size, 4_096) }
}

/// A complete upload in a synced temporary file. The server discards the file unless the core commits it.
package struct StagedBlob: Equatable, Sendable {
    /// Identifies the file. The server never reuses a number.
    package let number: UInt64
    package let info: BlobInfo

    package init(number: UInt64, info: BlobInfo) { (self.number, self.info) = (number, info) }
}

/// Identifies an operation on blobs that finishes later.
package struct BlobTicket: Hashable, Comparable, Sendable {
    package let rawValue: UInt64
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

/// The conditions under which a transfer from a peer is abandoned.
package struct FetchLimits: Equatable, Sendable {
    package static let windowBytes = 1 << 20

    /// A larger blob fails with `tooLarge`, before its contents are sent.
    package let maximumBytes: Int
    /// How long to wait for each `windowBytes` of the blob. A slower transfer fails with `tooSlow`.
    package let windowMs: UInt64
}

/// Work on blob files, which the server or the simulator does for the core.
///
/// Every job gets a result. `commit`, `write` and `remove` run in the order of their submission; the others may overlap
/// them. The results of jobs that create or remove a blob's file arrive in the order in which they changed the directory,
/// and a new file is reported only once it is durable. A new file replaces an existing one.
package enum BlobJob: Sendable {
    /// List the files. It is the first job of a durable node. A node without a data directory starts without files.
    case list
    case commit(StagedBlob)
    /// Store bytes that the node itself has produced.
    case write([UInt8], Owner, BlobTicket)
    /// Read and check a whole blob. The result is `read`, `damaged` or `keyMissing`.
    case read(BlobDigest)
    /// Copy a blob from the peer with this gossip address, and check its digest. The transfer must fail if it stalls.
    case fetch(BlobDigest, from: Address, FetchLimits)
    /// Check a file. The result is `verified`, `damaged` or `keyMissing`.
    case verify(BlobDigest)
    case remove(BlobDigest)

    /// A removal must wait until the log entry that has removed the last reference is on the disk, and the jobs that are
    /// ordered with removals must not overtake it.
    var waitsForDisk: Bool {
        switch self {
        case .commit, .write, .remove: true
        case .list, .read, .fetch, .verify: false
        }
    }
}

package enum BlobResult: Sendable {
    /// A part of the directory. A file with a damaged header is listed with any size and owner, and then reported as
    /// `damaged`.
    case listed([BlobInfo], isLast: Bool)
    case committed(StagedBlob, BlobFailure?)
    case written(BlobTicket, Result<BlobInfo, BlobFailure>)
    case read(BlobDigest, [UInt8])
    case fetched(BlobDigest, Result<BlobInfo, BlobFailure>)
    case verified(BlobDigest)
    /// The file is corrupt, unreadable or gone. It stays until a job replaces or removes it. A download or a transfer to
    /// a peer reports this too, without a job.
    case damaged(BlobDigest)
    /// Like `damaged`, but the file only needs a cluster key that this node lacks.
    case keyMissing(BlobDigest, ClusterKey.ID)
    case removed(BlobDigest)
}

package enum BlobFailure: Error, Equatable, Sendable {
    /// The peer has no intact copy.
    case notFound
    /// The connection to the peer has failed, or the peer is too busy.
    case unreachable
    /// The transfer has exceeded its `FetchLimits`.
    case tooLarge, tooSlow
    /// A node has the file, but not the cluster key that decrypts it.
    case keyMissing(ClusterKey.ID)
    /// This node's disk has no space.
    case diskFull
    /// Any other failure at this node, with its cause.
    case failed(String)

    /// The response to a request that needed to store a blob.
    package var error: NodeError {
        switch self {
        case .notFound, .unreachable, .tooLarge, .tooSlow:
            .unavailable("no peer has sent the blob; retry later or at another node")
        case .keyMissing(let id):
            .unavailable(
                "the blob is encrypted with the key \(id), which is missing; restart the restored node with the "
                    + "saved file `keys` in --key-file, and without HYPHA_KEY")
        case .diskFull:
            NodeError(.diskFull, "the disk of this node has no space for the blob; free some, or use another node")
        case .failed(let cause): .unavailable("this node cannot store the blob: \(cause); retry at another node")
        }
    }
}

/// A notification about blobs, for services (`Occurrence.blobs`).
package enum BlobNotice: Sendable {
    /// The result of `BlobView.write`. The new blob is garbage unless a reference to it follows within seconds.
    case written(BlobTicket, Result<BlobInfo, BlobFailure>)
    /// Another peer has confirmed a `BlobView.requestCopies`.
    case copied(BlobTicket)
    /// A call that has thrown `NodeError.blobIsSlow` can make progress.
    case ready(BlobDigest)
    /// A blob that had a reference has got another one.
    case referenced(BlobDigest)
    /// A result that refers to a blob was refused (`BlobView.hasRefusedResult`).
    case refused(BlobDigest)
}

extension NodeError {
    /// The request has to wait for a blob. The dispatcher parks it, so a client sees this error only after a timeout.
    package static let blobIsSlow = NodeError(
        .unavailable, "this node is still loading a blob that the request needs; retry in a moment", retrySeconds: 1)

    static func noBlob(_ digest: BlobDigest) -> NodeError {
        .notFound(
            "there is no blob \(digest); it was never uploaded, or has been deleted. Upload it with POST /api/blobs")
    }
}

extension WaitKey {
    package static func blob(_ digest: BlobDigest) -> WaitKey { .condition("blob", Name(digest.hex)) }
}
