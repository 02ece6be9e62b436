import CRDT
import Engine
import Glibc
import Gossip
import Transport

/// A temporary file. It is deleted with this object, unless it has been renamed, so no failure can leave it behind.
final class BlobDraft: Sendable {
    static let suffix = ".tmp"

    let path: String

    init(path: String) { self.path = path }

    deinit { unlink(path) }
}

/// Streams a blob into a draft, with one chunk in memory. All methods block. Use it from only one thread at a time, and
/// drop it after an error.
final class BlobWriter: @unchecked Sendable {
    /// The file is written back in windows of this size, at most two at a time. A sync of the log would otherwise wait
    /// for all the dirty pages of a large blob.
    private static let windowBytes = 512 << 10

    let draft: BlobDraft
    /// The number of bytes appended.
    private(set) var size = 0
    private let directory: BlobDirectory
    private let file: FileDescriptor
    private let hash: SHA256
    private let key: MessageKey?
    private var layout: BlobLayout
    private var chunk: [UInt8] = []
    private var chunkCount = 0
    /// The end of the file, and of the part whose write-back has started.
    private var end: Int, writtenBack = 0

    init(in directory: BlobDirectory, owner: Owner, mediaType: String) throws(BlobError) {
        let secrets = directory.secrets
        let unknown = BlobInfo(digest: BlobDigest(bytes: Array(repeating: 0, count: 32)), size: 0, owner: owner)
        let layout = BlobLayout(BlobHeader(info: unknown, mediaType: mediaType), keyID: secrets?.storageKey)
        guard layout.start <= BlobHeader.maximumBytes else { throw .failed("the uploader's name is too long") }
        let (hash, key) = (SHA256(try OpenSSL.forBlobs()), try layout.key(in: secrets?.ring))
        guard key != nil || secrets == nil else { throw .failed("the cluster's current key is missing") }
        let (draft, descriptor) = try directory.makeDraft()
        file = FileDescriptor(adopting: descriptor)
        (self.directory, self.draft, self.hash, self.key) = (directory, draft, hash, key)
        (self.layout, end) = (layout, layout.start)
    }

    func append(_ bytes: RawSpan) throws(BlobError) {
        hash.update(bytes)
        size += bytes.byteCount
        var offset = 0
        while offset < bytes.byteCount {
            let count = min(bytes.byteCount - offset, BlobLayout.chunkBytes - chunk.count)
            chunk.append(copying: bytes.extracting(offset..<offset + count))
            offset += count
            if chunk.count == BlobLayout.chunkBytes { try writeChunk() }
        }
    }

    /// Completes the file, and starts its write-back. Only `sync` may follow. Finishing several files before syncing
    /// them lets the file system commit them together.
    func finish() throws(BlobError) -> BlobInfo {
        if !chunk.isEmpty { try writeChunk() }
        let info = BlobInfo(digest: BlobDigest(bytes: hash.finish()), size: size, owner: layout.header.info.owner)
        layout.header.info = info
        try write(layout.encoded(), at: 0)
        try writeBack(writtenBack..<end)
        return info
    }

    func sync() throws(BlobError) {
        if directory.isDurable, fdatasync(file.raw) != 0 { throw .system("sync the blob's file") }
    }

    private func writeChunk() throws(BlobError) {
        key?.seal(&chunk, head: 0, text: 0, counter: UInt64(chunkCount))
        let checksum = chunk.withUnsafeBytes { layout.checksum(ofChunk: chunkCount, $0.bytes) }
        chunk.append(littleEndian: checksum)
        try write(chunk, at: end)
        (end, chunkCount) = (end + chunk.count, chunkCount + 1)
        chunk.removeAll(keepingCapacity: true)
        guard end - writtenBack >= Self.windowBytes else { return }
        try writeBack(writtenBack..<writtenBack + Self.windowBytes)
        // Other writers use the disk too, so the check at the start is not enough.
        try directory.requireSpace(for: 0)
    }

    private func writeBack(_ range: Range<Int>) throws(BlobError) {
        writtenBack = range.upperBound
        if directory.isDurable, !file.writeBack(range) { throw .system("write the blob's file") }
    }

    private func write(_ bytes: [UInt8], at offset: Int) throws(BlobError) {
        guard lseek(file.raw, off_t(offset), SEEK_SET) >= 0, writeFile(bytes, to: file.raw) else {
            throw .system("write the blob's file")
        }
    }
}
