import CRDT
import Gossip

@testable import Engine

/// The blob files of one node, in memory, and the jobs that wait for them.
struct BlobFiles {
    typealias File = (info: BlobInfo, bytes: [UInt8])

    var files: [BlobDigest: File] = [:]
    var jobs: [BlobJob] = []
    /// While this is set, no job runs.
    var isStalled = false
    private var uploads: [File] = []

    /// The core never computes a digest, so any hash function will do.
    static func file(_ bytes: [UInt8], for owner: Owner) -> File {
        var digest: [UInt8] = []
        for seed in UInt64(0)..<4 { digest.append(littleEndian: XXH64.hash(bytes.span.bytes, seed: seed)) }
        return (BlobInfo(digest: BlobDigest(bytes: digest), size: bytes.count, owner: owner), bytes)
    }

    /// Receives an upload, as the server does before it passes the request to the core.
    mutating func stage(_ bytes: [UInt8], for owner: Owner = .operator) -> StagedBlob {
        let file = Self.file(bytes, for: owner)
        uploads.append(file)
        return StagedBlob(number: UInt64(uploads.count - 1), info: file.info)
    }

    /// Runs the oldest job. `peer` returns the files of the node at an address, or nil if that is unreachable.
    mutating func runNext(isFull: Bool = false, peer: (Address) -> [BlobDigest: File]? = { _ in nil }) -> BlobResult? {
        guard !isStalled, !jobs.isEmpty else { return nil }
        func store(_ file: File) -> Result<BlobInfo, BlobFailure> {
            guard !isFull else { return .failure(.diskFull) }
            files[file.info.digest] = file
            return .success(file.info)
        }
        switch jobs.removeFirst() {
        case .list: return .listed(files.values.map(\.info).sorted { $0.digest < $1.digest }, isLast: true)
        case .commit(let staged):
            guard case .failure(let failure) = store(uploads[Int(staged.number)]) else {
                return .committed(staged, nil)
            }
            return .committed(staged, failure)
        case .write(let bytes, let owner, let ticket): return .written(ticket, store(Self.file(bytes, for: owner)))
        case .read(let digest): return files[digest].map { .read(digest, $0.bytes) } ?? .damaged(digest)
        case .fetch(let digest, let address, _):
            guard let theirs = peer(address) else { return .fetched(digest, .failure(.unreachable)) }
            return .fetched(digest, theirs[digest].map(store) ?? .failure(.notFound))
        case .verify(let digest): return files[digest] == nil ? .damaged(digest) : .verified(digest)
        case .remove(let digest):
            files[digest] = nil
            return .removed(digest)
        }
    }
}
