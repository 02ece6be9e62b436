import CRDT
import Engine
import Glibc
import Gossip
import Transport

/// Reads a blob's file one chunk at a time, and returns only bytes that it has checked. It keeps working if the file is
/// removed or replaced. All methods block. Use it from only one thread at a time.
final class BlobReader: @unchecked Sendable {
    let layout: BlobLayout
    private let file: FileDescriptor
    private let ring: KeyRing?
    private let onDamage: (BlobError) -> Void
    private lazy var key = try? layout.key(in: ring)
    private let buffer: UnsafeMutableRawBufferPointer
    /// The chunk whose contents are at the start of `buffer`.
    private var loaded: Int?

    var header: BlobHeader { layout.header }
    var lacksKey: Bool { layout.keyID != nil && key == nil }

    /// Opens a file, and checks its header and length. `onDamage` receives the errors of later reads.
    init(
        path: String, digest: BlobDigest, ring: KeyRing?, onDamage: @escaping (BlobError) -> Void = { _ in }
    ) throws(BlobError) {
        let descriptor = open(path, O_RDONLY | O_CLOEXEC)
        guard descriptor >= 0 else { throw errno == ENOENT ? .missing : .system("open the blob's file") }
        let file = FileDescriptor(adopting: descriptor)
        let layout = try Self.layout(of: file, digest)
        self.file = file
        (self.layout, self.ring, self.onDamage) = (layout, ring, onDamage)
        buffer = .allocate(byteCount: layout.range(ofChunk: 0).count, alignment: 16)
    }

    deinit { buffer.deallocate() }

    private static func layout(of file: borrowing FileDescriptor, _ digest: BlobDigest) throws(BlobError) -> BlobLayout
    {
        var bytes = [UInt8](repeating: 0, count: BlobHeader.maximumBytes)
        guard pread(file.raw, &bytes, BlobHeader.maximumBytes, 0) >= 0,
            let layout = try? BlobLayout(decoding: bytes.span.bytes)
        else { throw .damaged("its header cannot be read") }
        guard layout.header.info.digest == digest else { throw .damaged("it contains another blob") }
        let length = Int(lseek(file.raw, 0, SEEK_END))
        guard length == layout.fileBytes else { throw .damaged("it has \(length) bytes, not \(layout.fileBytes)") }
        return layout
    }

    /// Returns the first bytes of a range of the contents, up to the end of their chunk. They are valid until the next
    /// call.
    func read(_ range: Range<Int>) throws(BlobError) -> UnsafeRawBufferPointer {
        precondition(range.upperBound <= header.info.size, "\(range) exceeds a blob of \(header.info.size) bytes")
        guard !range.isEmpty else { return UnsafeRawBufferPointer(start: nil, count: 0) }
        let (index, offset) = range.lowerBound.quotientAndRemainder(dividingBy: BlobLayout.chunkBytes)
        do {
            if loaded != index { try load(index) }
        } catch {
            onDamage(error)
            throw error
        }
        return UnsafeRawBufferPointer(rebasing: buffer[offset..<min(offset + range.count, BlobLayout.chunkBytes)])
    }

    /// The contents of a chunk. They are valid until the next call.
    func chunk(_ index: Int) throws(BlobError) -> UnsafeRawBufferPointer {
        try read(index * BlobLayout.chunkBytes..<header.info.size)
    }

    func readAll() throws(BlobError) -> [UInt8] {
        var contents: [UInt8] = []
        contents.reserveCapacity(header.info.size)
        for index in 0..<layout.chunkCount { contents += try chunk(index) }
        return contents
    }

    /// Checks the contents against the digest. Without the file's key, it checks only the checksums.
    func audit() throws(BlobError) {
        guard !lacksKey else {
            for index in 0..<layout.chunkCount { _ = try loadStored(index) }
            return
        }
        let hash = SHA256(try OpenSSL.forBlobs())
        for index in 0..<layout.chunkCount {
            let contents = try chunk(index)
            hash.update(contents.bytes)
        }
        guard hash.finish() == header.info.digest.bytes else { throw .damaged("its contents have another digest") }
    }

    private func load(_ index: Int) throws(BlobError) {
        let stored = try loadStored(index)
        if let id = layout.keyID {
            guard let key else { throw .keyMissing(id) }
            guard let contents = key.open(stored.bytes, headBytes: 0, counter: UInt64(index)) else {
                throw .damaged("its chunk \(index) cannot be decrypted")
            }
            contents.withUnsafeBytes { buffer.copyMemory(from: $0) }
        }
        loaded = index
    }

    /// Reads a chunk into the buffer, and returns the bytes that its checksum covers.
    private func loadStored(_ index: Int) throws(BlobError) -> UnsafeRawBufferPointer {
        loaded = nil
        let range = layout.range(ofChunk: index)
        let stored = UnsafeRawBufferPointer(rebasing: buffer[..<(range.count - BlobLayout.checksumBytes)])
        guard pread(file.raw, buffer.baseAddress, range.count, off_t(range.lowerBound)) == range.count,
            UInt64(littleEndian: buffer.loadUnaligned(fromByteOffset: stored.count, as: UInt64.self))
                == layout.checksum(ofChunk: index, stored.bytes)
        else { throw .damaged("\(range.count) bytes at offset \(range.lowerBound) are corrupt") }
        return stored
    }
}
