import Engine
import Glibc
import Gossip
import Transport

/// The failure of an operation on a blob's file. Clients may see its description, so that contains no path.
enum BlobError: Error, Equatable, CustomStringConvertible {
    case missing
    /// The file cannot be used, for this reason. A copy from a peer would repair it.
    case damaged(String)
    /// The file is encrypted with a cluster key that this node lacks.
    case keyMissing(ClusterKey.ID)
    /// The disk has no space beyond the reserve for the log.
    case full
    case failed(String)

    /// The error of the system call that has just failed. `action` completes the phrase "cannot …".
    static func system(_ action: StaticString) -> BlobError {
        let code = SystemCode(number: errno)
        return code.isFull ? .full : .failed("cannot \(action): \(systemMessage(code.number))")
    }

    var description: String {
        switch self {
        case .missing: "the blob's file is missing"
        case .damaged(let reason), .failed(let reason): reason
        case .keyMissing(let id): "it is encrypted with the cluster key \(id), which is missing"
        case .full: "the disk has no space for blobs; retry in a few seconds, or free some space"
        }
    }

    /// The error as the core receives it.
    var failure: BlobFailure { self == .full ? .diskFull : .failed(description) }
}

extension OpenSSL {
    static func forBlobs() throws(BlobError) -> OpenSSL { try shared.mapError { BlobError.failed("\($0)") }.get() }
}
