import CRDT
import Engine
import Gossip
import JSON

/// The blob files of a virtual disk, or the temporary ones of a node without a disk.
///
/// A new file appears atomically, and syncs the folder. A removal is not synced, so a power loss may undo it.
struct BlobFolder: Sendable {
    struct File: Sendable {
        let info: BlobInfo
        fileprivate(set) var bytes: [UInt8]

        init(_ bytes: [UInt8], owner: Owner) {
            self.bytes = bytes
            info = BlobInfo(digest: Self.digest(of: bytes), size: bytes.count, owner: owner)
        }

        var isIntact: Bool { Self.digest(of: bytes) == info.digest }

        /// The core never computes a digest, so a cheaper hash can replace SHA-256.
        private static func digest(of bytes: [UInt8]) -> BlobDigest {
            var digest: [UInt8] = []
            for seed in 0..<UInt64(4) { digest.append(littleEndian: XXH64.hash(bytes.span.bytes, seed: seed)) }
            return BlobDigest(bytes: digest)
        }
    }

    private(set) var files: [BlobDigest: File] = [:]
    /// The files whose removal is not synced yet, oldest first.
    private var removed: [File] = []

    var digests: [BlobDigest] { files.keys.sorted() }
    var usedBytes: Int { files.values.reduce(0) { $0 + $1.bytes.count } }

    func intactFile(_ digest: BlobDigest) -> File? { files[digest].flatMap { $0.isIntact ? $0 : nil } }

    mutating func store(_ file: File) { (files[file.info.digest], removed) = (file, []) }

    mutating func remove(_ digest: BlobDigest) {
        if let file = files.removeValue(forKey: digest) { removed.append(file) }
    }

    /// Undoes the later half of the unsynced removals.
    mutating func losePower() {
        for file in removed[(removed.count / 2)...] { files[file.info.digest] = file }
        removed = []
    }

    /// - Precondition: The file is not empty.
    mutating func corrupt(_ digest: BlobDigest) { files[digest]?.bytes[0] &+= 1 }

    mutating func lose(_ digest: BlobDigest) { files[digest] = nil }
}
